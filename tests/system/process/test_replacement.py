"""Training continues when peers are killed, and produces a bit-identical model."""

import hashlib
import json
import os
import random
import re
import signal
from pathlib import Path

import pytest

from tests.harness.faults.training import Training, run_trial
from tests.harness.process import THROTTLED_ENV, Hold, Running, run, signal_all

EPOCHS = 3
TRAIN = ("train", "digits", "--json", "--epochs", str(EPOCHS), "--set", "train.microbatches=4")


def digest(directory: Path) -> str:
    return hashlib.sha256((directory / "model.safetensors").read_bytes()).hexdigest()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The SHA-256 of the model from a run without faults."""
    directory = tmp_path_factory.mktemp("undisturbed")
    alone = ("--peers", "1", "--device", "numpy", "--output", "out")
    done = run("paramserver", *TRAIN, *alone, cwd=directory)
    assert done.returncode == 0, done.stderr
    return digest(directory / "out")


@pytest.mark.long  # test_digits_survive_a_kill also replaces a peer and compares the model
def test_killed_peer_is_replaced(tmp_path: Path, undisturbed: str) -> None:
    arguments = [*TRAIN, "--peers", "3", "--set", "cluster.replicas=2", "--output", "out"]
    hold = Hold(tmp_path, gradients=50)
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV, **hold.env) as running:
        running.wait_until(lambda: "training on 3 workers" in running.stderr)
        victim = running.children()["peer-1"]
        os.kill(victim, signal.SIGKILL)
        running.wait_until(lambda: "peer-1 recovered" in running.stderr)
        assert running.children()["peer-1"] != victim
        hold.release()
        code, result = running.finish()
        said = running.stderr
    assert (code, result["status"], result["replaced_peers"]) == (0, "done", 1), said
    assert "peer-1 was killed by signal 9: restarting it\n" in said
    assert (result["examples"], result["repeated_examples"]) == (EPOCHS * 1438, 0)
    assert json.loads((tmp_path / "out" / "result.json").read_text())["replaced_peers"] == 1
    assert digest(tmp_path / "out") == undisturbed


@pytest.mark.long
def test_run_restarts_from_its_checkpoint_if_all_peers_die(
    tmp_path: Path, undisturbed: str
) -> None:
    arguments = [*TRAIN, "--peers", "2", "--set", "checkpoint.every=0.3", "--output", "out"]
    hold = Hold(tmp_path, gradients=100)
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV, **hold.env) as running:
        running.wait_until(lambda: any((tmp_path / "out/checkpoints").glob("log/*.ack")))
        signal_all(running.children().values(), signal.SIGKILL)
        hold.release()
        code, result = running.finish()
        said = running.stderr
    assert (code, result["status"]) == (0, "done"), said
    assert "no other replica exists; resuming from out/checkpoints/" in said
    assert (result["restarts"], result["replaced_peers"]) == (1, 2)
    assert result["history"]["epoch"] == [*range(1, EPOCHS + 1)]
    assert (result["examples"], result["repeated_examples"]) == (EPOCHS * 1438, 0)
    assert digest(tmp_path / "out") == undisturbed


@pytest.mark.long
@pytest.mark.parametrize("by_command", [False, True])
def test_restart_excludes_a_drained_peer(tmp_path: Path, by_command: bool) -> None:
    arguments = ["train", "digits", "--json", "--epochs", "100000", "--peers", "2"]
    checkpoints = ("--set", "checkpoint.every=0.3", "--output", "out")
    with Running("paramserver", *arguments, *checkpoints, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: any((tmp_path / "out/checkpoints").glob("log/*.ack")))
        peers = running.children()
        if by_command:
            (name,) = set(re.findall(r"run (digits-[\w-]+):", running.stderr))
            drained = run("paramserver", "drain", "peer-1", "--run", name, cwd=tmp_path)
            assert drained.stdout.endswith("it is safe to stop\n"), drained.stderr
        else:
            os.kill(peers["peer-1"], signal.SIGTERM)
            running.wait_until(lambda: not Path(f"/proc/{peers['peer-1']}").exists())
        os.kill(peers["peer-0"], signal.SIGKILL)
        running.wait_until(lambda: "epoch " in running.stderr.partition("(restart 1/3)")[2])
        running.process.send_signal(signal.SIGINT)
        _, result = running.finish()
    assert (result["status"], result["restarts"], result["replaced_peers"]) == ("stopped", 1, 1)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("consistency", ["bsp", "ssp", "asp"])
async def test_peers_killed_every_few_seconds(tmp_path: Path, consistency: str, seed: int) -> None:
    training = Training("digits", epochs=60, peers=3, consistency=consistency)
    async for outcome in run_trial(training, 2.0, 3, random.Random(seed), tmp_path):
        assert not outcome.failures, outcome
