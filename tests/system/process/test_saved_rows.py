"""Commands that start from saved rows: resuming after a full shard, and warm starts."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.models.file import MODEL_FILE
from paramserver.checkpoint.rows import MappedRows, add_rows
from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.config.spec.rows import coalesce
from tests.harness.process import Hold, run
from tests.harness.row_runs import sha256
from tests.system.process.test_detach import standing
from tests.system.process.test_sparse_models import write_clicks

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.long]

TRAIN = (
    *("train", "deepfm", "--data", "clicks.csv", "--epochs", "1", "--set=device.select=numpy"),
    *("--set=train.microbatches=2", "--set=train.row_slices=4", "--set=train.batch_size=512"),
)


def test_a_run_that_fills_its_shard_resumes_with_more_memory(tmp_path: Path) -> None:
    def command(*arguments: str) -> tuple[int, str, dict[str, object]]:
        done = run("paramserver", *arguments, "--peers", "1", "--json", cwd=tmp_path, seconds=400)
        return done.returncode, done.stderr, json.loads(done.stdout)

    write_clicks(tmp_path / "clicks.csv")
    code, output, expected = command(*TRAIN, "--output", "roomy")
    assert code == 0, output
    code, output, result = command(*TRAIN, "--output", "full", "--set=cluster.shard_memory=350k")
    assert (code, result["status"]) == (3, "failed"), output
    assert result["checkpoint"] is not None
    assert "has no room for new rows" in output
    assert "--resume full" in str(result["resume"])
    assert "Traceback" not in output
    code, output, result = command("train", "--resume", "full", "--set=cluster.shard_memory=1G")
    assert (code, result["examples"]) == (0, expected["examples"]), output
    assert sha256(tmp_path / "full" / MODEL_FILE) == sha256(tmp_path / "roomy" / MODEL_FILE)


def test_a_detached_warm_start_begins_with_the_submitters_rows(
    tmp_path: Path, zookeeper: str
) -> None:
    home = tmp_path / "user"
    hold = Hold(tmp_path, gradients=0)
    home.mkdir()
    write_clicks(home / "clicks.csv")
    hold.release()
    with standing(tmp_path, zookeeper, hold, shards=1) as cluster:
        cluster.command("user", *TRAIN, "--output", "cold")
        ids = np.arange(5)
        cold = home / "cold" / MODEL_FILE
        values = np.ones((5, MappedRows.open(TensorFile(cold))["fields"].dim), np.float32)
        add_rows(cold, {"fields": coalesce(ids, values)})
        warm = (*TRAIN, f"--set=model.weights=cold/{MODEL_FILE}")
        cluster.command("user", *warm, "--output", "attached", "--resume=auto")
        name = cluster.command("user", *warm, "--detach").stdout.strip()
        cluster.command("user", "runs", "attach", name, "--output", "detached")
    assert sha256(home / "detached" / MODEL_FILE) == sha256(home / "attached" / MODEL_FILE)
    assert np.array_equal(
        MappedRows.open(TensorFile(home / "detached" / MODEL_FILE))["fields"].lookup(ids), values
    )
