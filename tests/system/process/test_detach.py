"""Runs that outlive their submitter, with real processes and a real ZooKeeper."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.data.blocks.serving import BlockFiles
from nodes.builtin.driver.detached.submitting import FINGERPRINT_INPUT, MANIFEST_INPUT
from nodes.builtin.recipe.loading import load_recipe
from nodes.run import DATA_PREFIX
from paramserver.checkpoint.manifest import slice_file_name
from paramserver.checkpoint.runs.saved import load_latest
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.checkpoint.storage.identity import init_storage, open_storage
from paramserver.config.secrets import create_secret_file
from paramserver.config.sections import ClusterConfig
from paramserver.remote.detached.client import connect_stored_runs
from paramserver.remote.detached.stored import RunState, StoredRun
from tests.harness.file_damage import flip, read_all
from tests.harness.machines import NEAR_ADDRESS, two_machines
from tests.harness.process import (
    SLOW_WORKERS,
    Hold,
    Running,
    children_of,
    run,
    signal_all,
    wait_for_exit,
)
from tests.harness.standalone import NUMPY, SHORT_TIMEOUTS, peers, status
from tests.harness.zookeeper.server import TICK, ZooKeeperServer, free_ports

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(400)]

RECIPE = ("digits", "--epochs", "12", "--set=train.microbatches=2", "--set=data.validation=0.1")
OFTEN = "--set=checkpoint.every=0.2"
PATIENCE = 120.0


class Standing:
    """A standing cluster, and users who each have their own directory and data cache."""

    def __init__(
        self, directory: Path, address: str, started: dict[str, Running], storage: str
    ) -> None:
        self.directory = directory
        self.address = address
        self.peers = started
        self.worker = started["worker-1"]
        opened = open_storage(ClusterConfig(storage=storage))
        assert opened is not None
        self.storage = opened

    def _place(self, user: str) -> tuple[Path, dict[str, str]]:
        (home := self.directory / user).mkdir(exist_ok=True)
        return home, {**NUMPY, "PARAMSERVER_CACHE_DIR": str(home / "cache")}

    def command(self, user: str, *arguments: str, code: int = 0) -> CompletedProcess[str]:
        home, env = self._place(user)
        where = ("--zookeeper", self.address, *SHORT_TIMEOUTS)
        done = run("paramserver", *arguments, *where, cwd=home, seconds=PATIENCE, **env)
        assert done.returncode == code, done.stderr
        return done

    def start(self, user: str, *arguments: str) -> Running:
        home, env = self._place(user)
        where = ("--zookeeper", self.address, *SHORT_TIMEOUTS)
        return Running("paramserver", *arguments, *where, cwd=home, **env)

    def state(self, name: str) -> RunState:
        state = StoredRun(self.storage, name).state()
        assert state is not None
        return state

    def runs(self) -> list[dict[str, Any]]:
        """Return the active runs, as the worker's status page lists them."""
        return list(status(self.worker, "/status")[1]["runs"])

    def undisturbed(self, *options: str) -> str:
        """Return the SHA-256 of the model of a run without faults that its submitter follows."""
        done = self.command("reference", "train", *RECIPE, *options, "--json")
        return sha256(self.directory / "reference" / json.loads(done.stdout)["model_file"])


@contextmanager
def standing(
    directory: Path, zookeeper: str, hold: Hold, shards: int, *, storage: bool | str = True
) -> Iterator[Standing]:
    address = f"{zookeeper}/{directory.name}"
    env = {**SLOW_WORKERS, **hold.env, "PARAMSERVER_CACHE_DIR": str(directory / "cache")}
    location = storage if isinstance(storage, str) else str(directory / "storage")
    init_storage(location)
    env |= {"PARAMSERVER_CLUSTER__STORAGE": location} if storage else {}
    names = [*(f"shard-{index}" for index in range(shards)), "worker-1"]
    with peers(directory, address, *names, TMPDIR=str(directory), **env) as started:
        yield Standing(directory, address, started, location)


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def test_a_detached_run_survives_its_submitter_and_the_peer_that_drives_it(
    tmp_path: Path, zookeeper: str
) -> None:
    hold = Hold(tmp_path, gradients=30)
    with standing(tmp_path, zookeeper, hold, shards=2) as cluster:
        name = cluster.command("submitter", "train", *RECIPE, OFTEN, "--detach").stdout.strip()
        cluster.worker.wait_until(lambda: cluster.state(name).checkpoint is not None, PATIENCE)
        first = cluster.state(name)
        host = cluster.peers[str(first.host)]
        drivers = [*children_of(host.process.pid)]
        host.signal(signal.SIGKILL)
        assert drivers
        assert not wait_for_exit(drivers, PATIENCE)
        hold.release()
        attached = cluster.command(
            "colleague", "runs", "attach", name, "--json", "--output", "model"
        )
        result = json.loads(attached.stdout)
        last = cluster.state(name)
        assert (result["status"], result["epochs"]) == ("done", 12)
        assert result["history"]["epoch"][-1] == 12
        assert last.tenure > first.tenure
        for state in (first, last):  # the output of both drivers
            assert f"driving it on {state.host}" in attached.stderr
        downloaded = Path(cluster.command("other", "runs", "download", name).stdout.strip())
        expected = cluster.undisturbed()
        assert sha256(tmp_path / "other" / downloaded / "model.safetensors") == expected
        assert sha256(tmp_path / "colleague" / result["model_file"]) == expected
        listed, _ = json.loads(cluster.command("other", "runs", "--json").stdout)
        assert (listed["run"], listed["status"], listed["detached"]) == (name, "done", True)
        stored = tmp_path / "storage/local/detached"
        cluster.worker.wait_until(lambda: not (stored / "inputs").exists(), PATIENCE)


def test_sigterm_to_all_peers_loses_no_step_and_no_rate(tmp_path: Path, zookeeper: str) -> None:
    hold = Hold(tmp_path, gradients=30)
    with standing(tmp_path, zookeeper, hold, shards=2) as cluster:
        name = cluster.command("user", "train", *RECIPE, "--detach").stdout.strip()
        cluster.worker.wait_until(lambda: cluster.state(name).steps > 0, PATIENCE)
        cluster.command("user", "drain", str(cluster.state(name).host))
        cluster.command("user", "runs", "set", name, "train.learning_rate=0.0123")
        steps = cluster.state(name).steps
        signal_all([one.process.pid for one in cluster.peers.values()], signal.SIGTERM)
        for one in cluster.peers.values():
            assert one.process.wait(PATIENCE) == -signal.SIGTERM, one.stderr
        state = cluster.state(name)
        saved = StoredRun(cluster.storage, name).log(state).latest()
    assert not state.ended
    assert saved is not None
    assert saved.run["steps"] >= steps
    assert saved.run["learning_rate"] == 0.0123


@pytest.mark.long
@pytest.mark.parametrize("detached", [True, False])
def test_other_shards_load_a_run_after_the_whole_cluster_was_killed(
    tmp_path: Path, zookeeper: str, detached: bool
) -> None:
    hold = Hold(tmp_path, gradients=30)
    adam = "--set=train.optimizer=adam"
    mine = tmp_path / "storage/mine"
    with standing(tmp_path, zookeeper, hold, shards=2) as cluster:
        # The new driver must not wait for shard-1, which never returns.
        patient = f"--set=cluster.recovery_timeout={10 * PATIENCE}"
        options = ("--detach", patient) if detached else ("--output", str(mine), "--resume=auto")
        with cluster.start("user", "train", *RECIPE, adam, OFTEN, *options) as training:
            saved = "local/detached/checkpoints/*" if detached else "mine/checkpoints"
            cluster.worker.wait_until(
                lambda: len([*tmp_path.glob(f"storage/{saved}/log/*.ack")]) > 1, PATIENCE
            )
            name = name_of(training)
            if not detached:
                training.signal(signal.SIGKILL)
            for running in cluster.peers.values():
                running.signal(signal.SIGKILL)
    if not detached:
        (load_latest(mine).directory / slice_file_name(0, 0)).unlink()  # so that it falls back
    hold.release()
    address = zookeeper if detached else f"{zookeeper}/again"
    with standing(tmp_path, address, hold, shards=1) as cluster:
        command = ("runs", "attach", name) if detached else ("train", "--resume", str(mine))
        result = json.loads(cluster.command("user", *command, "--json").stdout)
        checkpoint = load_latest(tmp_path / "user" / result["checkpoint"])
        assert checkpoint.spec.attempt > 1, "it started from scratch"
        assert sha256(tmp_path / "user" / result["model_file"]) == cluster.undisturbed(adam)


@pytest.mark.long  # simulation/test_faulty_disk.py damages the files of detached runs
def test_a_detached_run_falls_back_from_a_flipped_bit(tmp_path: Path, zookeeper: str) -> None:
    hold = Hold(tmp_path, gradients=30)
    with standing(tmp_path, zookeeper, hold, shards=1) as cluster:
        name = cluster.command("user", "train", *RECIPE, OFTEN, "--detach").stdout.strip()
        log = StoredRun(cluster.storage, name).checkpoints
        cluster.worker.wait_until(lambda: len(log.listing().acknowledged) > 1, PATIENCE)
        drivers = [*children_of(cluster.peers["shard-0"].process.pid)]
        signal_all([*drivers, *(one.process.pid for one in cluster.peers.values())], signal.SIGKILL)
        assert not wait_for_exit(drivers, PATIENCE)
    key = f"{log.read(log.listing().checkpoints[0]).folder}/{slice_file_name(0, 0)}"
    log.directory.write(key, flip(read_all(log.directory)[key]))
    cluster.storage.write(f"detached/states/{name}/{cluster.state(name).tenure}", b"")
    hold.release()
    with standing(tmp_path, f"{zookeeper}/again", hold, shards=1) as cluster:
        attached = cluster.command("user", "runs", "attach", name, "--json")
        assert f"{key} is damaged" in attached.stderr
        assert "falling back" in attached.stderr
        assert "resuming from" in attached.stderr
        result = json.loads(attached.stdout)
        assert load_latest(tmp_path / "user" / result["checkpoint"]).spec.attempt > 1
        assert sha256(tmp_path / "user" / result["model_file"]) == cluster.undisturbed()


@pytest.mark.long
def test_signals_stop_or_detach_a_run_that_its_submitter_follows(
    tmp_path: Path, zookeeper: str
) -> None:
    hold = Hold(tmp_path, gradients=30)
    home = tmp_path / "user"
    with standing(tmp_path, zookeeper, hold, shards=1) as cluster:
        board = "--set=tracking.tensorboard=board"
        with cluster.start("user", "train", *RECIPE, board, "--output=mine", "--json") as training:
            training.wait_until(lambda: "  step " in training.stderr, PATIENCE)
            training.signal(signal.SIGINT)
            code, result = training.finish(PATIENCE)
        name = result["run"]
        assert (code, result["stopped_because"]) == (-signal.SIGINT, "SIGINT"), training.stderr
        assert result == json.loads((home / "mine/result.json").read_text())
        assert result["resume"] == "paramserver train --resume mine"
        assert [*(home / "board" / name).iterdir()]
        for number, command in (
            (signal.SIGHUP, ("train", "--resume", "mine")),
            (signal.SIGINT, ("runs", "attach", "mine")),
        ):
            with cluster.start("user", *command, "--json") as following:
                following.wait_until(lambda: "training on" in following.stderr, PATIENCE)
                following.signal(number)
                code, result = following.finish(PATIENCE)
            assert (code, result["status"]) == (-number, "detached")
            assert "may go on" in following.stderr
        with cluster.start("user", "runs", "attach", "mine", "--json") as sleeping:
            sleeping.wait_until(lambda: "training on" in sleeping.stderr, PATIENCE)
            sleeping.signal(signal.SIGSTOP)
            hold.release()
            cluster.worker.wait_until(lambda: cluster.state(name).ended, PATIENCE)
            expected = cluster.undisturbed()
            sleeping.signal(signal.SIGCONT)
            code, result = sleeping.finish(PATIENCE)
        assert code == 0, sleeping.stderr
        assert sha256(home / result["model_file"]) == expected
    # The directory alone is enough from now on.
    assert (
        json.loads(run("paramserver", "runs", "attach", "mine", "--json", cwd=home).stdout)
        == result
    )
    assert "epoch 12/12" in run("paramserver", "runs", "logs", "mine", cwd=home).stdout
    for verb in ("download", "stop"):
        assert run("paramserver", "runs", verb, "mine", cwd=home).returncode == 0


@pytest.mark.long
def test_a_frozen_driver_is_replaced_and_a_stopped_run_resumes(
    tmp_path: Path, zookeeper: str
) -> None:
    hold = Hold(tmp_path, gradients=30)
    with standing(tmp_path, zookeeper, hold, shards=2) as cluster:
        name = cluster.command("user", "train", *RECIPE, OFTEN, "--detach").stdout.strip()
        cluster.worker.wait_until(lambda: cluster.state(name).checkpoint is not None, PATIENCE)
        first = cluster.state(name)
        host = cluster.peers[str(first.host)].process.pid
        drivers = [*children_of(host)]
        signal_all([host, *drivers], signal.SIGSTOP)
        cluster.worker.wait_until(lambda: cluster.state(name).tenure > first.tenure, PATIENCE)
        signal_all([host, *drivers], signal.SIGCONT)
        assert not wait_for_exit(drivers, PATIENCE)
        cluster.command("user", "runs", "stop", name)
        assert cluster.state(name).status == "stopped"
        assert "driving it on" in cluster.command("user", "runs", "logs", name).stdout
        directory = cluster.command("user", "runs", "download", name).stdout.strip()
        hold.release()
        cluster.command("user", "train", "--resume", directory, "--detach")
        result = json.loads(cluster.command("other", "runs", "attach", name, "--json").stdout)
        assert sha256(tmp_path / "other" / result["model_file"]) == cluster.undisturbed()


@pytest.mark.long
def test_a_bad_submission_ends_its_run_and_reads_no_file(tmp_path: Path, zookeeper: str) -> None:
    os.mkfifo(trap := tmp_path / "secret.csv")  # whoever opens it hangs
    recipe = load_recipe("digits", flags={"train.epochs": 1}).config
    dataset = load_dataset(recipe.data)
    honest = recipe.dump()
    files: dict[str, Callable[[], bytes]] = {
        FINGERPRINT_INPUT: dataset.fingerprint().encode,
        MANIFEST_INPUT: dataset.manifest.to_bytes,
        **{DATA_PREFIX + n: partial(dataset.store.read, n) for n in BlockFiles(dataset.store)},
    }
    prying = {
        **honest,
        "data": {"path": str(trap), "test_path": str(trap)},
        "cluster": {"secret_file": str(trap), "storage": str(tmp_path / "written")},
        "tracking": {"tensorboard": str(tmp_path / "written")},
        "launch": {"on": "slurm"},
    }

    async def submit(address: str) -> None:
        cluster = ClusterConfig.model_validate({"zookeeper": {"address": address}})
        async with connect_stored_runs(cluster, None, b"") as runs:
            await runs.submit("invalid", {"model": 7}, files)
            await runs.submit("no-data", prying, {})
            await runs.submit("prying", prying, files)

    with standing(tmp_path, zookeeper, Hold(tmp_path, 1000), shards=1) as cluster:
        asyncio.run(submit(cluster.address))
        for name, reason in (("invalid", "model"), ("no-data", "it has no file fingerprint")):
            error = cluster.command("user", "runs", "attach", name, code=2).stderr.splitlines()[-1]
            assert "the submission cannot be trained" in error
            assert reason in error
            cluster.command("user", "runs", "download", name)  # again, although it has no recipe
        result = json.loads(cluster.command("user", "runs", "attach", "prying", "--json").stdout)
        assert result["examples"] == dataset.examples
        assert not (tmp_path / "written").exists()


@pytest.mark.long
def test_no_command_overwrites_later_training(tmp_path: Path, zookeeper: str) -> None:
    hold = Hold(tmp_path, gradients=30)
    with standing(tmp_path, zookeeper, hold, shards=1) as cluster:
        name = cluster.command("user", "train", *RECIPE, OFTEN, "--detach").stdout.strip()
        with cluster.start("user", "runs", "logs", name, "--follow") as following:
            cluster.worker.wait_until(lambda: cluster.state(name).checkpoint is not None, PATIENCE)
            cluster.command("user", "runs", "download", name, "--output", "early")
            for arguments, reason in (
                (("train", "--resume", "early"), "already training"),
                (("runs", "delete", name, "--yes"), "has not ended"),
                (("runs", "attach", name, "--output", "."), "is not empty"),
            ):
                assert reason in cluster.command("user", *arguments, code=2).stderr
            hold.release()
            followed = following.process.communicate(timeout=PATIENCE)[0].decode()
            assert following.process.returncode == 0
        assert followed == cluster.command("user", "runs", "logs", name).stdout
        assert "epoch 12/12" in followed
        done = cluster.state(name)
        for how in ((), ("--detach",)):
            refused = cluster.command("user", "train", "--resume", "early", *how, code=2)
            assert f"further, to checkpoint {done.checkpoint}" in refused.stderr
        assert cluster.state(name) == done
        cluster.command("user", "runs", "download", name, "--output", "early")
        model = tmp_path / "user/early/model.safetensors"
        further = ("train", "--resume", "early", "--epochs", "13", "--peers", "1")
        assert run("paramserver", *further, cwd=tmp_path / "user", **NUMPY).returncode == 0
        trained = sha256(model)
        refused = cluster.command("user", "runs", "download", name, "--output", "early", code=2)
        assert "trained further" in refused.stderr
        assert sha256(model) == trained
        cluster.command("user", "runs", "delete", name, "--yes")
        assert [*cluster.storage.list("detached")] == [f"detached/tenures/{name}/{done.tenure + 1}"]


@pytest.mark.long
def test_a_detached_warm_start_begins_with_the_submitters_weights(
    tmp_path: Path, zookeeper: str
) -> None:
    hold = Hold(tmp_path, gradients=0)
    hold.release()
    short = ("iris", "--epochs", "1", "--set=train.microbatches=2")
    with standing(tmp_path, zookeeper, hold, shards=1) as cluster:
        cluster.command("user", "train", *short, "--output", "cold")
        warm = (*short, "--set=model.weights=cold/model.safetensors")
        cluster.command("user", "train", *warm, "--output", "attached", "--resume=auto")
        name = cluster.command("user", "train", *warm, "--detach").stdout.strip()
        cluster.command("user", "runs", "attach", name, "--output", "detached")
    cold, attached, detached = (
        sha256(tmp_path / "user" / one / "model.safetensors")
        for one in ("cold", "attached", "detached")
    )
    assert detached == attached != cold


@pytest.mark.long
@pytest.mark.parametrize("storage", [True, False])
def test_stop_ends_a_queued_and_a_training_run(
    tmp_path: Path, zookeeper: str, storage: bool
) -> None:
    with standing(tmp_path, zookeeper, Hold(tmp_path, 30), shards=1, storage=storage) as cluster:
        with cluster.start("user", "train", *RECIPE, "--json") as first:
            first.wait_until(lambda: "training on" in first.stderr, PATIENCE)
            with cluster.start("other", "train", "iris") as second:
                second.wait_until(lambda: "is queued" in second.stderr, PATIENCE)
                cluster.command("admin", "runs", "stop", name_of(second))
                assert second.process.wait(PATIENCE) == (75 if storage else 1)
                outcome = "stopped before" if storage else "taken out of the queue by `paramserver"
                assert outcome in second.stderr
            first.wait_until(lambda: "  step " in first.stderr, PATIENCE)
            cluster.command("admin", "runs", "stop", name_of(first))
            _, result = first.finish()
            assert result["status"] == "stopped"
            assert (tmp_path / "user" / result["model_file"]).exists()
        if not storage:
            refused = cluster.command("other", "train", *RECIPE, "--detach", code=2)
            assert "has cluster.storage" in refused.stderr


def name_of(training: Running) -> str:
    return str(re.findall(r"^run (\S+): ", training.stderr, re.MULTILINE)[0])


@pytest.mark.long
def test_another_machine_downloads_the_model_of_a_run_that_failed_over(tmp_path: Path) -> None:
    """That machine has the secret, but sees neither the storage nor any other file of the run."""
    for folder in (inside := tmp_path / "near", outside := tmp_path / "far"):
        folder.mkdir()
    create_secret_file(secret := tmp_path / "secret")
    hold = Hold(inside, gradients=30)
    (port,) = free_ports(1)
    server = ZooKeeperServer(inside / "zk", port, tick=TICK, more=["clientPortAddress=0.0.0.0"])
    where = (f"--zookeeper={NEAR_ADDRESS}:{port}", f"--secret-file={secret}", *SHORT_TIMEOUTS)
    env = {**NUMPY, **SLOW_WORKERS, **hold.env, "TMPDIR": str(inside)}
    with two_machines(inside) as (near, far), ExitStack() as stack:

        def start(home: Path, *arguments: str) -> Running:
            home.mkdir(exist_ok=True)
            prefix = far if home == outside else near
            own = {**env, "PARAMSERVER_CACHE_DIR": str(home / "cache")}
            command = Running("paramserver", *arguments, *where, cwd=home, prefix=prefix, **own)
            return stack.enter_context(command)

        def finish(home: Path, *arguments: str) -> dict[str, Any]:
            code, result = (command := start(home, *arguments, "--json")).finish(PATIENCE)
            assert code == 0, command.stderr
            return result

        stack.callback(server.kill)
        server.start(near)
        serving = f"exec 3<>/dev/tcp/127.0.0.1/{port} && echo srvr >&3 && grep -q Mode: <&3"
        probe = f"until ({serving}) 2>/dev/null; do sleep 0.1; done"
        subprocess.run([*near, "timeout", str(PATIENCE), "bash", "-c", probe], check=True)
        init_storage(inside / "storage")
        serve = ("start", f"--listen={NEAR_ADDRESS}:0", f"--set=cluster.storage={inside}/storage")
        shards = {one: start(inside / one, *serve, "--name", one) for one in ("a", "b")}
        worker = start(inside / "worker", "worker")
        for one in (*shards.values(), worker):
            one.wait_until(lambda one=one: "listening on" in one.stderr, PATIENCE)  # type: ignore[misc]
        name = finish(inside / "submitter", "train", *RECIPE, OFTEN, "--detach")["run"]
        stored = StoredRun(LocalDirectory(inside / "storage/local"), name)
        worker.wait_until(lambda: bool((now := stored.state()) and now.checkpoint), PATIENCE)
        first = stored.state()
        assert first is not None
        drivers = [*children_of((host := shards.pop(str(first.host))).process.pid)]
        host.signal(signal.SIGKILL)
        assert drivers
        assert not wait_for_exit(drivers, PATIENCE)
        hold.release()
        worker.wait_until(lambda: bool((now := stored.state()) and now.ended), PATIENCE)
        downloaded = finish(outside, "runs", "download", name)
        last = stored.state()
        assert last is not None
        assert (downloaded["status"], [last.host]) == ("done", [*shards])
        reference = finish(inside / "reference", "train", *RECIPE)
    assert sha256(outside / downloaded["output"] / "model.safetensors") == sha256(
        inside / "reference" / reference["model_file"]
    )
