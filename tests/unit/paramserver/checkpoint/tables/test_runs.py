"""Garbage collection of a run's stored slices."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.checkpoint.tables.runs import CheckpointId, RunSlices
from paramserver.shard.pinning import SliceSnapshot


def test_collect_spares_later_tenures_later_steps_what_is_needed_and_other_runs(
    tmp_path: Path,
) -> None:
    snapshot = SliceSnapshot(0, 0, {"weights": np.zeros(4, np.float32)})
    run, other = (RunSlices(LocalDirectory(tmp_path), name) for name in ("run", "run.2"))
    garbage = [CheckpointId(0, 1, 99, "a-1"), CheckpointId(2, 3, 50, "b-1")]
    spared = [
        CheckpointId(3, 1, 10, "c-1"),
        CheckpointId(0, 1, 100, "a-2"),
        CheckpointId(2, 2, 50, "b-2"),
    ]
    for one in (*garbage, *spared):
        run.write_slice(str(one), 0, snapshot)
    file = other.write_slice(str(garbage[0]), 0, snapshot)
    run.collect(tenure=2, step=100, keep={(2, 50)})
    left = {CheckpointId.parse(path.name) for path in (tmp_path / "runs/run/slices").iterdir()}
    assert left == {*spared}
    assert other.is_complete(str(garbage[0]), [file])
