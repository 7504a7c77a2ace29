"""The cluster manager of a script's run, and the shards and workers that it starts.

A peer runs while its host is up and it is requested. Faults take hosts down with `Member.crash`, and
bring them back with `Member.start`. The driver's real supervisor makes the requests.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

from nodes.frameworks.worker.restart import Restarter
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import LaunchJob, PeerStatus
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.loop import Process
from tests.harness.simulation.scripts.worker import WorkerProcess


class LaunchedPeer(Member):
    """A peer that a cluster manager starts. Unless it is a `LaunchedWorker`, it is a shard.

    Attributes:
        options: The options of its command, with their values.
        is_launched: False for a peer that the user starts by hand whenever its host comes up.
        is_lost: True if its host never comes back.
        failed_starts: How many of its processes could not join the cluster or find the driver.
    """

    def __init__(self, cluster: Cluster, name: str, *, worker: bool = False) -> None:
        super().__init__(cluster, name, shard=not worker, worker=worker)
        self.cluster = cluster
        self.down = True
        self.is_launched = True
        self.is_lost = False
        self.failed_starts = 0
        self.options: dict[str, str] = {}
        self._loop = cluster.fabric.loop
        self._status = PeerStatus("exited")
        self._noticed_at = 0.0

    @property
    def is_running(self) -> bool:
        """True if the peer has a process."""
        return self._status.state == "running"

    @property
    def status(self) -> PeerStatus:
        """What the cluster manager knows. It takes a while to notice a loss of power."""
        return PeerStatus("running") if self._loop.time() < self._noticed_at else self._status

    def request(self) -> None:
        """Start the peer as soon as its host is up."""
        if not self.is_running:
            self._status = PeerStatus("pending", "its host is down")
            self._noticed_at = 0.0
            if not self.down:
                self.start()

    def release(self) -> None:
        """Kill the peer, or withdraw the request for it."""
        if self.is_running:
            self._kill(silently=False)
        self._status = PeerStatus("exited")

    def start(self) -> None:
        """Bring the peer's host up."""
        if self.is_lost:
            return
        self.down = False
        if self._status.state == "pending":
            self._status = PeerStatus("running")
            self._launch()

    def crash(self, *, silently: bool) -> None:
        """Take the peer's host down."""
        self.down = True
        if self.is_running:
            self._kill(silently=silently)
            self.record_exit(None if silently else -signal.SIGKILL)
            if silently:
                self._noticed_at = self._loop.time() + self.cluster.config.cluster.timeout
            if not self.is_launched:
                self.request()

    def record_exit(self, code: int | None) -> None:
        """Record that the peer's process has ended."""
        self.cluster.record(f"{self.name} exited with {code}")
        self._status = PeerStatus("exited", exit_code=code)

    async def terminate(self) -> None:
        """See `Member.terminate`."""
        if self.is_running:
            await super().terminate()

    async def wait_for_tasks(self) -> None:
        """Wait until the tasks of all of the peer's dead processes have ended."""
        while pending := [task for task in self._tasks if not task.done()]:
            await asyncio.wait(pending)

    def _launch(self) -> None:
        super().start()

    def _kill(self, *, silently: bool) -> None:
        was_down = self.down
        super().crash(silently=silently)
        self.down = was_down


class LaunchedWorker(LaunchedPeer):
    """A worker that executes ``script``.

    Attributes:
        disk: A directory that only this worker sees.
        cache: The directory of its cache, which holds its working copy.
        current: Its latest process.
    """

    def __init__(
        self, cluster: Cluster, name: str, disk: Path, script: Callable[[WorkerProcess], None]
    ) -> None:
        super().__init__(cluster, name, worker=True)
        self.script = script
        self.disk = disk
        self.cache = disk / "cache"
        self.current: WorkerProcess | None = None
        disk.mkdir()

    def execute(self, restarter: Restarter) -> None:
        """Start a process that inherits ``restarter``."""
        self.starts += 1
        self.new_process()
        self.current = WorkerProcess(self, restarter)

    def spawn(self, work: Coroutine[Any, Any, None], process: Process) -> None:
        """Run a task in ``process``, for which `wait_for_tasks` waits."""
        task = self._loop.create_task(work, context=process.context.copy())
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        self._tasks.append(task)

    async def terminate(self) -> None:
        """See `Member.terminate`."""
        if self.current is not None:
            self.current.terminate()
        async with asyncio.timeout(self.cluster.config.cluster.recovery_timeout):
            while self.is_running:
                await asyncio.sleep(0.05)

    def _launch(self) -> None:
        shutil.rmtree(self.cache, ignore_errors=True)
        self.execute(Restarter())

    def _kill(self, *, silently: bool) -> None:
        assert self.current is not None
        if self.current.is_alive:
            self.current.kill(silently=silently)
            return
        # Only the parent process is left, which returns the last files.
        self.cluster.fabric.isolate(self.process, silently=silently)
        self._loop.thaw(self.process)
        self._tasks[-1].cancel()


class SimulatedLauncher:
    """The `Launcher` of a job on the simulated cluster."""

    poll_interval = 0.2

    def __init__(self, job: LaunchJob, peers: Sequence[LaunchedPeer]) -> None:
        self._job = job
        self._peers = {peer.name: peer for peer in peers}

    def connect(self) -> str:
        """See `Launcher.connect`."""
        return "host"

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """See `Launcher.start`."""
        for name in names:
            arguments = self._job.commands[name].arguments
            self._peers[name].options = dict(zip(arguments[::2], arguments[1::2], strict=True))
            self._peers[name].request()

    def poll(self) -> Mapping[str, PeerStatus]:
        """See `Launcher.poll`."""
        return {name: self._peers[name].status for name in self._job.commands}

    def logs(self, name: str) -> str:
        """Return nothing, because the trace has the peers' output."""
        return ""

    def stop(self) -> None:
        """See `Launcher.stop`."""
        for peer in self._peers.values():
            peer.release()
