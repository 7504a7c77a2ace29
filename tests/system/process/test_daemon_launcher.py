"""A daemon runs the processes that the driver's launcher wants, whatever becomes of their link."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest

from paramserver.base import cancel_and_wait
from paramserver.config import ClusterConfig, LaunchConfig
from paramserver.errors import NotReady
from paramserver.launch import (
    BootstrapInfo,
    HostPlan,
    LaunchJob,
    PeerCommand,
    PeerSpec,
    PeerTemplates,
    SurveyedHost,
    supervisor,
)
from paramserver.remote import DaemonSettings, Relays, RunState
from paramserver.remote.daemon import launcher
from paramserver.remote.daemon.__main__ import DaemonProcess
from paramserver.remote.daemon.job import DaemonJob, PeersJob
from paramserver.remote.daemon.messages import Appointment
from paramserver.remote.daemon.peer_messages import DesiredPeers, ProcessSpec, SyncPeers
from paramserver.remote.daemon.peers import run_peers
from paramserver.remote.detached.stored import part_of
from paramserver.rpc import Request, Response
from tests.harness.cluster import until
from tests.harness.wire import ME, SECRET, serving

pytestmark = pytest.mark.usefixtures("no_orphans")

LAPTOP = SurveyedHost("localhost", is_ready=True)
PEER = """
import os, signal, subprocess, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(75))
escaped = subprocess.Popen(["sleep", "600"], start_new_session=True)
os.write(1, b"%d %d" % (os.getpid(), escaped.pid))
open(int(sys.argv[-1])).read()
"""


@dataclass
class Driver:
    """A launcher with one peer, and the faults of its link."""

    launcher: launcher.DaemonLauncher
    supervisor: supervisor.Supervisor
    leaving: asyncio.Event = field(default_factory=asyncio.Event)
    is_cut_off: bool = False
    lost_replies: int = 0

    async def answer(self, request: Request[SyncPeers]) -> Response:
        if self.is_cut_off:
            raise NotReady("the request was lost")
        reply = await self.launcher.handlers[SyncPeers](request)
        if self.lost_replies < 2 and self.launcher.logs("peer"):
            self.lost_replies += 1
            raise NotReady("the reply was lost")
        return reply

    async def processes(self) -> list[psutil.Process]:
        """Return the peer and its escaped child, whose IDs must have arrived exactly once."""
        await until(lambda: self.lost_replies == 2)
        peer, escaped = map(int, self.launcher.logs("peer").split())
        return [psutil.Process(peer), psutil.Process(escaped)]


def templates_of(command: PeerCommand) -> PeerTemplates:
    return PeerTemplates(shard="", worker=command.encode(), is_script=True, chosen_gpus={})


def laptop_job(directory: Path, tunnel: str, recovery_timeout: float = 60.0) -> PeersJob:
    (directory / "fake_peer.py").write_text(PEER)
    return PeersJob(
        host=LAPTOP,
        cluster=ClusterConfig(name=ME.cluster, recovery_timeout=recovery_timeout),
        templates=templates_of(PeerCommand("fake_peer", ())),
        variables={"PYTHONPATH": str(directory)},
        driver=BootstrapInfo(SECRET, "127.0.0.1:1", remote=True).encode(),
        tunnel=tunnel,
    )


@contextlib.asynccontextmanager
async def driving(directory: Path, recovery_timeout: float = 60.0) -> AsyncIterator[Driver]:
    """Run a driver, and the daemon of a laptop that reaches it only through its tunnel."""
    peer = PeerCommand("never_executed", ())
    commands = {"peer": peer}
    plan = HostPlan({"peer": LAPTOP}, {"peer": PeerSpec("worker")}, None, templates_of(peer))
    job = LaunchJob("run", commands, 1, LaunchConfig(on="ssh"), directory / "run", hosts=plan)
    job.directory.mkdir()
    own = launcher.DaemonLauncher(job, [LAPTOP], awaited=[])
    info = BootstrapInfo(SECRET, "", remote=True)
    driver = Driver(
        own, supervisor.Supervisor(own, job, commands, info, review=lambda _: "crashed")
    )
    async with serving(driver.answer) as server:
        peers = laptop_job(directory, server.address, recovery_timeout)
        daemon = asyncio.create_task(run_peers(peers, directory, driver.leaving))
        try:
            async with own.serving(lambda _: {}), driver.supervisor.running():
                yield driver
        finally:
            await cancel_and_wait(daemon)


def is_dead(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


async def test_a_host_that_loses_the_driver_kills_all_processes_and_rejoins(tmp_path: Path) -> None:
    async with driving(tmp_path, recovery_timeout=2.5) as driver:
        processes = await driver.processes()
        output = driver.launcher.logs("peer")
        driver.is_cut_off = True
        await until(lambda: all(map(is_dead, processes)))
        driver.is_cut_off = False
        await until(lambda: driver.launcher.logs("peer") != output)
        assert driver.supervisor.replaced == 0


async def test_exits_of_a_host_that_was_cut_off_are_no_crashes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launcher, "SILENT_AFTER", 0.0)
    monkeypatch.setattr(supervisor, "MAX_CRASHES", 2)
    async with driving(tmp_path) as driver:
        for _ in range(2):
            peer, _ = await driver.processes()
            old = driver.launcher.logs("peer")
            peer.terminate()
            await until(lambda old=old: driver.launcher.logs("peer") not in (old, ""))
        assert not driver.supervisor.gone
        assert not driver.supervisor.absent


async def test_a_host_that_leaves_is_not_restarted(tmp_path: Path) -> None:
    async with driving(tmp_path) as driver:
        processes = await driver.processes()
        driver.leaving.set()
        await until(lambda: "peer" in driver.supervisor.gone and all(map(is_dead, processes)))
        assert driver.supervisor.replaced == 0


async def test_a_hostile_driver_chooses_no_option_and_no_path(tmp_path: Path) -> None:
    wishes = [("../escaped", "worker"), ("--config", "worker"), ("a", "--help"), ("good", "worker")]

    def answer(_: Request[SyncPeers]) -> Response:
        name, roles = wishes.pop(0) if len(wishes) > 1 else wishes[0]
        return Response(DesiredPeers({name: ProcessSpec(0, PeerSpec(roles))}))

    logs = tmp_path / "logs"
    logs.mkdir()
    async with serving(answer) as server:
        job = laptop_job(tmp_path, server.address)
        daemon = asyncio.create_task(run_peers(job, logs, asyncio.Event()))
        await until((logs / "good.log").exists)
        await cancel_and_wait(daemon)
    assert os.listdir(logs) == ["good.log"]
    assert "escaped.log" not in os.listdir(tmp_path)


async def test_the_laptop_drives_only_its_own_submission_with_its_own_module(
    tmp_path: Path,
) -> None:
    settings = DaemonSettings(
        run="run",
        submission="run-0",
        cluster=ClusterConfig(),
        secret=SECRET.hex(),
        module="the_users_module",
        templates=templates_of(PeerCommand("", ())),
        variables={},
        port=0,
    )
    relays = Relays(daemon="", driver="", submitted=tmp_path / "submitted")
    daemon = DaemonProcess(
        DaemonJob(settings=settings, host=LAPTOP, port=0, relays=relays), tmp_path
    )

    async def drive(inputs: bytes) -> str:
        state = RunState(run="run", tenure=1, submitted=0.0, submission=part_of(inputs, 0))
        appointment = Appointment(2, 0, LAPTOP.name, "", (), job='{"hosts": []}')
        return str(await daemon._run_driver(state, appointment))

    assert "no record" in await drive(b"mine")
    relays.submitted.write_text(part_of(b"mine", 0).digest)
    assert "no record" in await drive(b"forged")
    assert "No module named the_users_module" in await drive(b"mine")
