"""Multi-process clusters coordinated by a real ZooKeeper."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from nodes.builtin.recipe.loading import load_recipe
from tests.end_to_end.test_zookeeper import (
    only_lacks_a_second_shard,
)
from tests.harness.cluster import final_weights, train_reference
from tests.harness.process import ROOT, SLOW_WORKERS, THROTTLED_ENV, Hold, Running, run
from tests.harness.standalone import (
    DEVICE,
    leader,
    members,
    peer,
    peers,
    status,
    steps_of,
    train,
)
from tests.harness.zookeeper.server import LocalEnsemble

pytestmark = pytest.mark.usefixtures("zookeeper", "no_orphans")

LONG_SESSIONS = ("--set", "cluster.session_timeout=1000", "--set", "cluster.timeout=1000")


@pytest.fixture
def patient_zookeeper(tmp_path: Path, no_orphans: None) -> Iterator[str]:
    """A server that allows `LONG_SESSIONS`, so that a test hangs if it depends on an expiry."""
    with LocalEnsemble(
        tmp_path / "zookeeper", 1, tick=200, more=["maxSessionTimeout=1000000"]
    ) as ensemble:
        yield ensemble.address


def train_single_process(epochs: int) -> bytes:
    """Return the reference digits weights after ``epochs``, with two microbatches per minibatch."""
    recipe = load_recipe("digits", flags={"train.epochs": epochs}).config
    return train_reference(recipe, 2).tobytes()


def is_fully_replicated(peer: Running) -> bool:
    """Return True if the peer is serving and reports two replicas of each slice."""
    if "listening on" not in peer.stderr:
        return False
    tables = status(peer, "/status")[1]["map"]["tables"].values()
    return bool(tables) and all(one["replicas"] == 2 for one in tables)


def test_run_with_lost_slices_restarts_with_the_peers_that_are_left(
    tmp_path: Path, patient_zookeeper: str
) -> None:
    address = f"{patient_zookeeper}/{tmp_path.name}"
    length = ("--epochs", "8", "--set", "train.microbatches=2")
    folder = tmp_path / "run"
    often = ("--set", "checkpoint.every=0.1")
    names = ("shard-1", "shard-2", "worker-1", "worker-2")
    hold = Hold(tmp_path, gradients=50)
    one_copy = {**DEVICE, **SLOW_WORKERS, **hold.env, "PARAMSERVER_CLUSTER__REPLICAS": "1"}
    with peers(tmp_path, address, *names, options=LONG_SESSIONS, **one_copy) as started:
        where = ("--output", str(folder), *often)
        with train(address, *length, *where, cwd=tmp_path) as training:
            training.wait_until(lambda: any(folder.glob("checkpoints/log/*.ack")))
            for name in ("worker-2", "shard-2"):  # the run has asked for two workers
                os.kill(started[name].process.pid, signal.SIGKILL)
            hold.release()
            code, result = training.finish()
    assert (code, result["status"], result["restarts"]) == (0, "done", 1), training.stderr
    assert re.search(r"lost shard-2 at [\d.:]+ \(\d of \d slices.*; resuming", training.stderr)
    assert final_weights(folder).tobytes() == train_single_process(8)


@pytest.mark.long
def test_run_survives_the_failure_of_each_shard(tmp_path: Path, patient_zookeeper: str) -> None:
    # The first shard is both leader and scheduler. It restarts before the next one is killed.
    address = f"{patient_zookeeper}/{tmp_path.name}"
    names = ("shard-1", "shard-2", "worker-1", "worker-2")
    length = ("--epochs", "30", "--set", "train.microbatches=2", "--output", "out")
    with (
        contextlib.ExitStack() as stack,
        peers(
            tmp_path, address, *names, options=LONG_SESSIONS, **DEVICE, **SLOW_WORKERS
        ) as started,
        train(address, *length, cwd=tmp_path) as training,
    ):
        training.wait_until(lambda: "step" in training.stderr)
        os.kill(started["shard-1"].process.pid, signal.SIGKILL)
        # Deposed by the failure detector, before its session expires.
        other = started["shard-2"]
        other.wait_until(lambda: leader(other) not in (None, "shard-1"))
        again = stack.enter_context(peer(tmp_path, address, "shard-1", **DEVICE))
        again.wait_until(lambda: is_fully_replicated(again))
        os.kill(started["shard-2"].process.pid, signal.SIGKILL)
        code, result = training.finish()
    assert (code, result["status"]) == (0, "done"), training.stderr
    assert (result["examples"], result["repeated_examples"]) == (30 * 1438, 0)
    assert final_weights(tmp_path / "out").tobytes() == train_single_process(30)


def test_restarted_peer_replaces_its_dead_incarnation_immediately(
    tmp_path: Path, patient_zookeeper: str
) -> None:
    address = f"{patient_zookeeper}/{tmp_path.name}"
    with peers(tmp_path, address, "shard", "worker-1", options=LONG_SESSIONS) as started:
        shard = started["shard"]
        worker = started["worker-1"]
        shard.wait_until(lambda: "monitoring worker-1" in shard.stderr)

        def incarnation() -> int | None:
            found = status(shard, "/status")[1]["members"].get("worker-1")
            return None if found is None else int(found["incarnation"])

        before = incarnation()
        assert before is not None
        os.kill(worker.process.pid, signal.SIGKILL)
        with peer(tmp_path, address, "worker-1") as again:
            # The next incarnation may replace it between two polls.
            shard.wait_until(lambda: incarnation() != before)
            again.wait_until(lambda: "listening on" in again.stderr)
            shard.wait_until(lambda: incarnation() not in (None, before))


@pytest.mark.long
def test_operator_commands_work_through_zookeeper(tmp_path: Path, zookeeper: str) -> None:
    address = f"{zookeeper}/{tmp_path.name}"
    there = ("--zookeeper", address)

    def ask(*words: str) -> CompletedProcess[str]:
        return run("paramserver", *words, *there, cwd=tmp_path)

    for words in [("runs", "checkpoint"), ("config", "get")]:
        none = ask(*words)
        assert none.returncode == 3
        assert none.stderr.startswith("paramserver: there is no cluster 'local' of generation 1 at")
    with peers(tmp_path, address, "shard-1", "worker-1", "worker-2", **THROTTLED_ENV):
        none = ask("runs", "checkpoint")
        assert none.returncode == 3
        assert none.stderr == "paramserver: cluster local has no run in progress\n"
        assert ask("config", "get").stdout == ""
        with train(address, "--epochs", "100000", "--output", "out", cwd=tmp_path) as training:
            training.wait_until(lambda: "step" in training.stderr)
            (name,) = ask("config", "get").stdout.split()
            spec = json.loads(ask("config", "get", name).stdout)
            assert spec["recipe"]["data"]["source"] == "digits"
            wrong = ask("config", "get", "mine")
            assert (wrong.returncode, wrong.stdout) == (2, "")
            assert wrong.stderr.endswith(f"has no run 'mine'; available: {name}\n")
            made = ask("runs", "checkpoint")
            assert made.returncode == 0, made.stderr
            assert Path(made.stdout.strip()).parent == tmp_path / "out" / "checkpoints"
            assert ask("runs", "set", "train.batch_size=64").returncode == 0
            training.signal(signal.SIGTERM)
            _, result = training.finish()
        training.wait_until(lambda: f"last run {name}, " in ask("status").stdout)
        assert json.loads(ask("status", "--json").stdout)["overview"]["name"] == name
    assert result["status"] == "stopped"


def test_an_address_that_others_cannot_reach_is_warned_of(tmp_path: Path, zookeeper: str) -> None:
    afar = zookeeper.replace("127.0.0.1", "0.0.0.0")
    for address, warned in [(zookeeper, False), (afar, True)]:
        with peers(tmp_path, f"{address}/{tmp_path.name}-{warned}", "shard") as started:
            shard = started["shard"]
            assert ("peers on other machines cannot reach 127.0.0.1" in shard.stderr) == warned


@pytest.mark.parametrize(
    "command",
    [("paramserver", "start"), pytest.param(("paramserver", "worker"), marks=pytest.mark.long)],
)
def test_unreachable_zookeeper_gives_a_one_line_error(
    tmp_path: Path, command: tuple[str, str]
) -> None:
    quick = ("--set", "cluster.timeout=1", "--set", "cluster.recovery_timeout=1")
    arguments = ("--zookeeper", "127.0.0.1:1", *quick)
    numpy = ("--set", "device.select=numpy")
    done = run(*command, *arguments, *numpy, cwd=tmp_path)
    assert done.returncode == 3
    assert "ZooKeeper 127.0.0.1:1" in done.stderr.splitlines()[-1]


def secret(folder: Path, name: str) -> tuple[str, str]:
    path = folder / name
    path.write_text(name * 8)
    path.chmod(0o600)
    return "--secret-file", str(path)


def test_peer_with_a_different_secret_is_not_a_member(tmp_path: Path, zookeeper: str) -> None:
    address = f"{zookeeper}/{tmp_path.name}"
    there = ("--zookeeper", address, "--set", "cluster.timeout=3600")
    with peer(tmp_path, address, "shard", *secret(tmp_path, "right")) as shard:
        shard.wait_until(lambda: "listening on" in shard.stderr)
        flag, wrong = secret(tmp_path, "wrong")
        for command in [
            ("paramserver", "start", flag, wrong),
            ("paramserver", "worker", flag, wrong, "--set", "device.select=numpy"),
            ("paramserver", "train", "digits", "--set", f"cluster.secret_file={wrong}"),
        ]:
            done = run(*command, *there, cwd=tmp_path)  # fails if it waits for the timeout
            assert done.returncode == 3, (command, done.stderr)
            assert "hold different secrets" in done.stderr.splitlines()[-1]
        assert members(shard) == ["shard"]
        assert shard.process.poll() is None


def delete_atomically(client: KazooClient, top: str) -> None:
    """Delete a subtree in one transaction; deleting only a run's configuration would cancel it."""
    for _ in range(50):
        nodes = [top]
        with contextlib.suppress(NoNodeError):
            for node in nodes:  # it grows meanwhile
                nodes += [f"{node}/{name}" for name in client.get_children(node)]
            whole = client.transaction()
            for node in reversed(nodes):
                whole.delete(node)
            if not any(isinstance(one, Exception) for one in whole.commit()):
                return
    raise AssertionError(f"{top} changes too fast to be deleted")


@pytest.mark.long
def test_peers_survive_deletion_of_the_cluster_znodes(tmp_path: Path, zookeeper: str) -> None:
    chroot = f"/{tmp_path.name}"
    with (
        peers(
            tmp_path, f"{zookeeper}{chroot}", "shard", "worker-1", "worker-2", **THROTTLED_ENV
        ) as started,
        train(f"{zookeeper}{chroot}", "--epochs", "100000", cwd=tmp_path) as training,
    ):
        shard = started["shard"]
        training.wait_until(lambda: "step" in training.stderr)
        client = KazooClient(zookeeper)
        client.start(10)
        try:
            delete_atomically(client, chroot)
        finally:
            client.stop()
            client.close()
        shard.wait_until(lambda: "was it wiped?" in shard.stderr)
        shard.wait_until(lambda: {"shard", "worker-1", "worker-2"} <= set(members(shard)))
        shard.wait_until(lambda: only_lacks_a_second_shard(shard))  # the znodes were recreated
        steps = steps_of(training)
        training.wait_until(lambda: steps_of(training) > steps + 100)
        training.signal(signal.SIGTERM)
        _, result = training.finish()
        assert result["status"] == "stopped"
        assert {one.process.poll() for one in started.values()} == {None}


def test_local_server_rejects_a_port_in_use(tmp_path: Path, zookeeper: str) -> None:
    taken = zookeeper.rpartition(":")[2]
    path = f"{ROOT}:{ROOT / 'scripts'}"
    done = run("tests.harness.zookeeper", "--port", taken, cwd=tmp_path, PYTHONPATH=path)
    assert (done.returncode, done.stdout) == (3, "")
    assert done.stderr == f"zookeeper: port {taken} of 127.0.0.1: Address already in use\n"


@pytest.mark.long
def test_local_server_survives_a_pause(tmp_path: Path) -> None:
    path = f"{ROOT}:{ROOT / 'scripts'}"
    with Running("tests.harness.zookeeper", "--port", "0", cwd=tmp_path, PYTHONPATH=path) as trial:
        trial.wait_until(lambda: "serving" in trial.stderr)
        (java,) = (
            Path(f"/proc/{trial.process.pid}/task/{trial.process.pid}/children").read_text().split()
        )
        os.kill(int(java), signal.SIGSTOP)
        time.sleep(3)  # longer than it takes to find a server that does not answer
        os.kill(int(java), signal.SIGCONT)
        assert trial.process.poll() is None
        trial.process.terminate()
        assert trial.process.wait(60) == 0
