"""A run on several hosts, which replays steps and overlaps transfers, survives the loss of a host."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.harness.process import SEPARATE_HOSTS, Hold, Running, run
from tests.harness.standalone import NUMPY, status

RECIPE = """
[model]
layers = [
  { units = 64 }, { type = "batch_norm" }, { type = "dropout", rate = 0.2 },
  { units = 64, frozen = true }, { units = 64 }, { units = 10 },
]

[data]
source = "digits"

[train]
epochs = 20
batch_size = 240
microbatches = 4
optimizer = "adam"
clip_norm = 0.5

[cluster]
min_slice_bytes = 8192
"""
TRAIN = ("paramserver", "train", "recipe.toml", "--json")


@pytest.mark.long  # test_hosts.py in cluster/ and simulation/ loses a shard at each stage of a step
def test_a_killed_host_does_not_change_the_model(tmp_path: Path) -> None:
    (tmp_path / "recipe.toml").write_text(RECIPE)
    alone = run(*TRAIN, "--peers", "1", "--output", "alone", cwd=tmp_path, **NUMPY)
    assert alone.returncode == 0, alone.stderr
    hold = Hold(tmp_path, gradients=12)
    env = NUMPY | SEPARATE_HOSTS | hold.env
    options = ("--peers", "3", "--output", "hosts", "--set", "train.max_restarts=0")
    with Running(*TRAIN, *options, cwd=tmp_path, **env) as running:
        running.wait_until(lambda: "epoch 1/" in running.stderr)
        members = status(running, "/status")[1]["members"]
        hosts = {members[name]["address"].rpartition(":")[0] for name in running.children()}
        assert len(hosts) == 3
        os.kill(running.children()["peer-1"], signal.SIGKILL)
        running.wait_until(lambda: "peer-1 recovered" in running.stderr)
        hold.release()
        code, result = running.finish()
    assert (code, result["status"], result["replaced_peers"]) == (0, "done", 1), running.stderr
    models = [(tmp_path / name / "model.safetensors").read_bytes() for name in ("alone", "hosts")]
    assert models[0] == models[1]
