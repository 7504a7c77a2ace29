"""Local runs that choose their number of peers."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

import paramserver
from nodes.builtin.driver import session
from nodes.builtin.models.file import read_model
from nodes.builtin.recipe.loading import load_recipe
from tests.harness.cluster import train_reference
from tests.harness.process import CHOSEN_PEERS, SLOW_WORKERS, Hold, Running, run

pytestmark = pytest.mark.usefixtures("no_orphans")


def test_sole_peer_is_replaced_and_a_resumed_run_keeps_it_alone(tmp_path: Path) -> None:
    hold = Hold(tmp_path, gradients=50)
    command = "paramserver", "train", "digits", "--json", "--output", "run", "--resume", "auto"
    env = {**CHOSEN_PEERS, **SLOW_WORKERS, **hold.env}
    with Running(*command, "--epochs", "3", cwd=tmp_path, **env) as running:
        running.wait_until(lambda: "step" in running.stderr)
        (peer,) = running.children().values()
        os.kill(peer, signal.SIGKILL)
        hold.release()
        code, result = running.finish()
    assert (code, result["restarts"]) == (0, 1), running.stderr

    # In this environment, a new run would get two peers, and with them two microbatches.
    done = run(*command, "--epochs", "4", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["peers"] == 1
    expected = train_reference(load_recipe("digits", flags={"train.epochs": 4}).config, 1)
    weights = read_model(tmp_path / "run" / "model.safetensors").weights
    assert weights.tobytes() == expected.tobytes()


def test_model_that_pays_for_more_peers_gets_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(*CHOSEN_PEERS)
    monkeypatch.setattr(session, "choose_peers", lambda *_: 2)
    paramserver.train("digits", epochs=1, device="numpy", output=tmp_path / "run")
    result = json.loads((tmp_path / "run" / "result.json").read_text())
    assert (result["status"], result["peers"], result["replaced_peers"]) == ("done", 2, 0)
    assert result["pushes"]["applied"] == 2 * result["steps"]
    assert result["settings"]["cluster"]["peers"] == 2
