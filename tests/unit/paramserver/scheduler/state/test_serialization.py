"""The serializer for replica snapshots and checkpoints."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.errors import BadCheckpoint, BadMessage, InvalidDocument
from paramserver.rpc.wire import registry
from paramserver.scheduler.machine.events import EvalStatsReceived
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import StepProgress
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import A, apply_event, report, spec, start_run


def test_snapshot_preserves_bytes_infinities_and_peer_ids() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A, PeerId("odd#name,1", 1 << 62))
    apply_event(run, EvalStatsReceived(1, bytes(range(256))), 0.1)
    run.request_snapshot(1)
    sums = {"loss": math.inf, "bleu": -math.inf, "tiny": 5e-324}
    done = [(step, index, 4, sums, None) for step in (0, 1) for index in range(4)]
    apply_event(run, report(A, microbatches=done, progress=StepProgress(2, 2, None)), 0.3)
    assert run.snapshot is not None
    assert loads(TableRun, dumps(run), run.spec) == run


def test_checkpoint_omits_non_finite_metrics_and_rejects_a_non_finite_loss() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A)
    sums = {"loss": 1.0, "bleu": math.nan}
    done = [(0, index, 4, sums, None) for index in range(4)]
    apply_event(run, report(A, microbatches=done, progress=StepProgress(1, 1, None)), 0.0)
    state = json.loads(json.dumps(run.progress(0.0), allow_nan=False))
    resumed = TableRun(run.spec, 0.0)
    resumed.restore(state, 1, 0.0)
    assert resumed.step.epoch_sums.by_name == {"loss": 4.0}
    state["epoch_sums"]["by_name"]["loss"] = math.nan
    with pytest.raises(BadCheckpoint, match="finite"):
        TableRun(run.spec, 0.0).restore(state, 1, 0.0)


@pytest.mark.parametrize(
    "change",
    [
        {"revision": "1"},
        {"phase": "other"},
        {"idle": {"a": None}},
        {"initializer": []},
        {"workers": None},
        {"checkpoints": {"other": 1}},
        {"x\n" * 1000: 1},
    ],
)
def test_invalid_snapshot_is_rejected_in_one_short_line(change: dict[str, Any]) -> None:
    state = json.loads(dumps(TableRun(spec(), 0.0))) | change
    with pytest.raises(InvalidDocument, match=r"^.{1,300}$"):
        loads(TableRun, json.dumps(state), spec())


@pytest.mark.parametrize("change", [{"kinds": [b"bytes"]}, {"steps": -1}, {"workers": {}}])
def test_invalid_checkpoint_leaves_the_run_unchanged(change: dict[str, Any]) -> None:
    run = TableRun(spec(), 0.0)
    with pytest.raises(BadCheckpoint, match="corrupt"):
        run.restore(run.progress(0.0) | change, 0, 0.0)
    assert run == TableRun(spec(), 0.0)


@pytest.mark.parametrize(
    "fields",
    [
        {"pushes": (-1, 0, 0)},
        {"repeated": 1 << 60},
        {"progress": (-1, 0, None, None)},
        {"progress": (0, 1 << 60, None, None)},
        {"progress": (0, 0, None, math.nan)},
        {"speed": (math.inf, 0.0, 0.0)},
        {"speed": (0.0, -1.0, 0.0)},
        {"speed": (0.0, 0.0, math.nan)},
    ],
)
def test_report_cannot_make_the_state_unserializable(fields: dict[str, Any]) -> None:
    with pytest.raises(BadMessage):
        registry.decode(*registry.encode(report(A, **fields)))
