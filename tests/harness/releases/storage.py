"""Writes the storage of a cluster that has had failures, and starts a cluster on it again.

The secret and the credential in these folders are public, and protect nothing.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from contextlib import AbstractContextManager
from pathlib import Path
from unittest import mock

import numpy as np

from nodes.builtin.recipe.loading import load_recipe
from nodes.run.detached.origin import RunOrigin
from nodes.run.detached.ssh.record import RunRecord, SshRunInfo
from paramserver import Optimizer, SyncClient, __version__, connect_sync
from paramserver.checkpoint import open_directory
from paramserver.client.run_config import observe
from paramserver.cluster.map_pages import MAX_PLAIN_TABLES
from paramserver.config import ClusterConfig, SshConfig
from paramserver.launch import Packages, PeerTemplates, SurveyedHost
from paramserver.remote import DaemonSettings
from paramserver.remote.daemon.messages import Appointment
from paramserver.remote.detached.stored import recent_states
from paramserver.rpc import PROTOCOL
from tests.harness.durable import TIMEOUT, Shards, shards
from tests.harness.process import THROTTLED_ENV, Hold, Running, children_of, wait_for_exit
from tests.harness.releases import Results
from tests.harness.releases.runs import NUMPY, command, predict, write_inputs

SIZE = 2048
IDS = np.array([-(1 << 62), 0, 1, 2, 3, 1 << 40])
CREDENTIAL_FILE = "credential.json"
TENSORS = [f"encoder.layers.{number}.attention.weight" for number in range(4)]


def _start(home: Path, count: int) -> AbstractContextManager[Shards]:
    return shards(
        home, str(home / "storage"), count, "cluster.secret_file=secret", "cluster.replicas=2"
    )


def _connect(home: Path, running: Shards) -> SyncClient:
    return connect_sync(running.address, credential_file=home / CREDENTIAL_FILE, timeout=TIMEOUT)


def _update(client: SyncClient, value: int) -> None:
    """Change every table, and checkpoint it."""
    dense = client.open_table("team/dense")
    policy = client.open_table("policy")
    rows = client.open_sparse_table("rows")
    dense.pull()
    dense.push_microbatch(np.arange(SIZE) * value, step=dense.step, microbatch=0)
    policy.publish({"weight": np.full((2, 2), value / 3), "bias": np.array([-value])})
    rows.push(IDS, np.full((len(IDS), 2), value))
    rows.set([100 + value], np.array([[value, 0.1]]))
    rows.delete([value])
    for table in (dense, policy, rows):
        table.checkpoint()


def _read(client: SyncClient, when: str) -> Results:
    dense = client.open_table("team/dense")
    version = client.open_table("policy").pull_version()
    rows = {}
    for ids, weights in client.open_sparse_table("rows").scan():
        rows.update(zip(ids.tolist(), weights.tolist(), strict=True))
    return {
        f"dense {when}": dense.pull()[1::300].tolist(),
        f"step {when}": dense.step,
        f"version {when}": version.number,
        f"published {when}": {name: one.tobytes().hex() for name, one in version.weights.items()},
        f"ids {when}": sorted(rows),
        f"rows {when}": [rows[key] for key in sorted(rows)],
    }


def _write_credential(home: Path) -> None:
    (home / "secret").touch(0o600)
    (home / "secret").write_text("a-public-secret-that-only-tests-use\n")
    command(
        home,
        "credential",
        "tests",
        "--access=writer",
        "--days=36500",
        "--secret-file=secret",
        f"--output={CREDENTIAL_FILE}",
    )


def write_tables(home: Path) -> None:
    """Leave tables whose cluster has lost a primary and then crashed, twice."""
    _write_credential(home)
    optimizer = Optimizer(name="momentum", learning_rate=0.25, momentum=0.5)
    policy = {"weight": np.zeros((2, 2)), "bias": np.zeros(1, np.int64)}
    for value in (0, 2):
        with _start(home, 3) as running, _connect(home, running) as client:
            client.create_table(
                "team/dense",
                np.zeros(SIZE),
                optimizer=optimizer,
                microbatches=1,
                min_slice_bytes=4096,
                exist_ok=True,
            )
            client.create_table("policy", policy, versioned=True, exist_ok=True)
            client.create_sparse_table("rows", dim=2, slices=3, exist_ok=True)
            _update(client, value)
            running.processes.pop().signal(signal.SIGKILL)
            _update(client, value + 1)
            running.stop(signal.SIGKILL)


def restore_tables(home: Path) -> Results:
    """Read the tables, and again after an update, whose result depends on the optimizers' state."""
    with _start(home, 1) as running, _connect(home, running) as client:
        results = _read(client, "restored")
        _update(client, 4)
        return results | _read(client, "updated")


def write_tensors(home: Path) -> None:
    """Leave a map with pages and layouts, and tensors that have missed some of Adam's steps."""
    _write_credential(home)
    weights = dict.fromkeys(TENSORS, np.zeros(3))
    with _start(home, 2) as running, _connect(home, running) as client:
        for number in range(MAX_PLAIN_TABLES + 1):
            table = client.create_table(f"t{number}", weights, optimizer=Optimizer(name="adam"))
            for count in range(1, len(TENSORS)):
                table.push(dict.fromkeys(TENSORS[:count], np.arange(3) + count + number))
            table.checkpoint()
        running.stop(signal.SIGKILL)


def restore_tensors(home: Path) -> Results:
    """Read the tables after a push, whose result depends on the steps that each tensor has missed."""
    gradient = dict.fromkeys(TENSORS, np.ones(3))
    with _start(home, 1) as running, _connect(home, running) as client:
        pulled = {name: client.open_table(name).push_pull(gradient) for name in client.tables()}
    return {name: [one[tensor].tolist() for tensor in TENSORS] for name, one in pulled.items()}


def write_ssh_record(home: Path) -> None:
    """Leave the record of a run on two SSH hosts, in the state directory ``state``."""
    settings = load_recipe("digits").config.dump()
    with mock.patch.dict(os.environ, XDG_STATE_HOME=str(home / "state")):
        record = RunRecord.create("night")
    daemons = DaemonSettings(
        run="night",
        submission=record.folder.name,
        cluster=ClusterConfig(),
        secret="a-public-secret-that-only-tests-use",
        module="nodes.builtin.driver.detached.successor",
        templates=PeerTemplates(shard="{}", worker="{}", is_script=False, chosen_gpus={}),
        variables={"KEY": "value"},
        port=7000,
    )
    hosts = ("box1", "box2")
    info = SshRunInfo(
        directory=Path("/home/user/night"),
        daemons=daemons,
        config=SshConfig(hosts=list(hosts)),
        packages=Packages((), {}),
        status_port=0,
        hosts={name: SurveyedHost(name, is_ready=True, cores=2) for name in hosts},
        origin=RunOrigin(name="digits", settings=settings, recipe=settings),
        release=__version__,
        protocol=PROTOCOL,
        appointment=Appointment(1, 1, "box1", "box1:7000", hosts, earlier=("box2",)),
    )
    record.write(info)


async def _copy_znodes(address: str, run: str, home: Path) -> None:
    """Copy the documents that ZooKeeper would keep through an upgrade."""
    async with observe(ClusterConfig(), address, b"") as coordinator:
        layout = coordinator._layout
        for name, path in {"map": layout.map, "config": layout.config(run)}.items():
            data, _ = await coordinator._store.get(path)
            (home / f"znode-{name}.json").write_bytes(data)


def write_detached_run(home: Path) -> None:
    """Leave a detached run whose cluster crashed in the middle of it."""
    write_inputs(home, "dense")
    hold = Hold(home, gradients=10)
    with shards(home, str(home / "storage"), 1) as running:
        join = f"--join={running.address}"
        storage = open_directory(home / "storage/local")
        with Running(
            "paramserver", "worker", join, cwd=home, **THROTTLED_ENV, **hold.env
        ) as worker:
            run = command(home, "train", "recipe.toml", "--epochs=20", "--detach", join).strip()
            worker.wait_until(lambda: recent_states(storage)[0].steps > 0)
            command(home, "runs", "checkpoint", run, join)
            asyncio.run(_copy_znodes(running.address, run, home))
            drivers = list(children_of(running.processes[0].process.pid))
            running.stop(signal.SIGKILL)
            assert not wait_for_exit(drivers, TIMEOUT)
    assert not recent_states(storage)[0].ended
    hold.release()


def finish_detached_run(home: Path) -> Results:
    with shards(home, str(home / "storage"), 1) as running:
        join = f"--join={running.address}"
        with Running("paramserver", "worker", join, cwd=home, **NUMPY):
            result = json.loads(command(home, "runs", "attach", join, "--output=out", "--json"))
        running.stop(signal.SIGTERM)
    return {"status": result["status"], "steps": result["steps"], "resumed": predict(home)}
