"""One process of a worker: the real `WorkerPeer`, `ClusterGroup` and `WorkerProject`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Coroutine
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, cast

from nodes.frameworks.command import ScriptCommand
from nodes.frameworks.description import ScriptIdentity
from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.messages import ScriptEnd
from nodes.frameworks.worker.cluster_group import ClusterGroup
from nodes.frameworks.worker.identity import UserCode
from nodes.frameworks.worker.membership import JoinSettings
from nodes.frameworks.worker.parent import FAILED_PATIENCE, _return_last_files, baseline_file
from nodes.frameworks.worker.peer import WorkerPeer
from nodes.frameworks.worker.process import _Process
from nodes.frameworks.worker.project import WorkerProject
from nodes.frameworks.worker.restart import Restarter
from paramserver.base.identity import PeerId, new_identity
from paramserver.base.waiting import cancel_and_wait
from paramserver.base.wording import echo
from paramserver.config.sections import PeerConfig
from paramserver.errors import ParamserverError
from paramserver.files.cache import private_cache
from paramserver.peer.peer import Peer
from paramserver.rpc.wire.handshake import Identity
from tests.harness.simulation.cluster import StatusStub
from tests.harness.simulation.scripts.scenario import RUN, SCRIPT
from tests.harness.simulation.scripts.threads import Killed, SimulatedThread, sleep, wait_for

if TYPE_CHECKING:
    from tests.harness.simulation.scripts.launcher import LaunchedWorker

START_SECONDS = 0.02
"""The time that a process takes to start."""

current_worker: ContextVar[WorkerProcess] = ContextVar("current_worker")


class _UneditedCode:
    """The `UserCode` of a script that is the same on all hosts."""

    def identify(self) -> ScriptIdentity:
        return ScriptIdentity()

    def describe_edit(self) -> None:
        return None


class WorkerProcess:
    """Does what ``paramserver worker`` does, from its start until it exits or executes itself again.

    Args:
        launched: The worker whose new process this is.
        restarter: What the process inherits from its previous execution.

    Attributes:
        peer: Connects the script to its run.
        group: The script's group, once the worker has found its driver.
        is_alive: False once the process has ended.
    """

    def __init__(self, launched: LaunchedWorker, restarter: Restarter) -> None:
        cluster = launched.cluster
        self.launched = launched
        self.name = launched.name
        self.is_alive = True
        self.group: ClusterGroup | None = None
        self._loop = cluster.fabric.loop
        self._restarter = restarter
        self._process = launched.process
        self._process.context.run(current_worker.set, self)
        self._control: _Process | None = None
        self._serving: list[asyncio.Task[Any]] = []
        self._membership = JoinSettings(
            cluster.config_of(self.name), new_identity(self.name), b"", cluster.address, RUN
        )
        self._project = self._process.context.run(self._create_project)
        self.peer = WorkerPeer(self._membership, restarter, self._project)
        self._threads = [
            SimulatedThread(self._loop, self._process, target)
            for target in (self._main, self.peer._main)
        ]
        self.peer._thread = cast("Any", self._threads[1])
        self._threads[0].start()

    @property
    def member(self) -> ScriptMember | None:
        """The worker's member, once it has joined."""
        return self.peer._member

    def sees(self, path: Path) -> bool:
        """Return False for a path on another host's disk."""
        return self._project.copy is None or path.is_relative_to(self.launched.disk)

    def locate(self, name: str) -> Path:
        """Return the path of a file in the script's working directory."""
        path = os.path.abspath(name)
        copy = self._project.copy
        return Path(path if copy is None else copy.locate(path))

    def _create_project(self) -> WorkerProject:
        options = self.launched.options
        if "--copy" not in options:  # working in place would install an import hook in this process
            return WorkerProject(None, None)
        with private_cache(self.launched.cache):
            return WorkerProject(options["--snapshot"], options["--copy"])

    def _main(self) -> None:
        sleep(START_SECONDS)
        copy = self._project.copy
        with private_cache(self.launched.cache), contextlib.ExitStack() as stack:
            if copy is not None:
                stack.callback(copy.cache.hold(copy.name).release)
            self._exit(self._run_script())

    def _run_script(self) -> int:
        """Follow `nodes.frameworks.worker.process.run_script`, and return the exit code."""
        try:
            self.peer.start()
        except ParamserverError as error:
            echo(f"paramserver: {error!r}")
            self.launched.failed_starts += 1
            return error.exit_code
        self.group = ClusterGroup(self.peer)
        self.group.code = cast("UserCode", _UneditedCode())
        self._control = _Process(self.peer, self.group, SCRIPT)
        patience = self._membership.config.cluster.recovery_timeout
        try:
            self._project.enter(ScriptCommand.parse([SCRIPT]), lambda _: None, patience)
        except ParamserverError as error:
            return self._control.fail(ScriptEnd(error.exit_code, str(error)))
        self.peer.watchdog.resume()
        try:
            self.launched.script(self)
        except (ParamserverError, SystemExit, MemoryError) as error:
            code = self._control.conclude(error)
        else:
            code = self._control.conclude(None)
        self._control._at_exit()
        return code

    def terminate(self) -> None:
        """Deliver SIGTERM, for which a script has a handler only once it has joined."""
        if self._control is None or self.member is None or self.peer.dismissal is not None:
            self._exit(-signal.SIGTERM)
        else:
            self._process.context.copy().run(self._control._on_signal, signal.SIGTERM, None)

    def kill(self, *, silently: bool = False) -> None:
        """End the process at once. If ``silently``, none of its connections is reset."""
        if not self.is_alive:
            return
        self.is_alive = False
        self.launched.cluster.fabric.isolate(self._process, silently=silently)
        self._loop.thaw(self._process)
        for thread in self._threads:
            thread.kill()
        self.launched.spawn(self._cancel_tasks(), self._loop.default_process)

    async def _cancel_tasks(self) -> None:
        for task in self._serving:  # first, so that the peer stops its components in their order
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)
        await cancel_and_wait(*self._loop.tasks_of(self._process))

    def _exit(self, code: int) -> None:
        if self.is_alive:
            self.kill()
            parent = self.launched.new_process()
            parent.context.run(current_worker.set, self)
            self.launched.spawn(self._act_as_parent(code), parent)

    async def _act_as_parent(self, code: int) -> None:
        """Return the script's last files, like `nodes.frameworks.worker.parent.fork_worker`."""
        copy = self._project.copy
        if copy is not None and baseline_file(copy, os.getpid()).exists():
            await _return_last_files(copy, self._membership, os.getpid(), FAILED_PATIENCE)
        self.launched.record_exit(code)

    # The substitutes that `simulated_system` installs

    def create_peer(self, config: PeerConfig, me: PeerId, secret: bytes, **options: Any) -> Peer:
        """Return the worker's peer, on the simulated network."""
        network = self.launched.network(Identity(config.cluster.name, *me))
        options |= {"network": network, "clock": self._loop.time, "open_page": StatusStub}
        self.launched.peer = Peer(config, me, secret, **options)
        return self.launched.peer

    def run_loop(self, main: Coroutine[Any, Any, None]) -> None:
        """Block the peer's thread while its coroutine runs on the simulation's event loop."""

        async def serve() -> None:
            task = asyncio.current_task()
            assert task is not None
            self._serving.append(task)
            if self.is_alive:
                await main

        with contextlib.suppress(Killed):
            wait_for(serve())
        if not self._serving:
            main.close()

    def exit_within(self, seconds: float, end: ScriptEnd) -> None:
        """Exit after ``seconds``, unless the process has ended by then."""
        self._loop.call_later(seconds, self._exit, end.exit_code)

    def exit_by_signal(self, number: int) -> NoReturn:
        """Exit as if a signal had not been handled."""
        self._exit(-number)
        raise Killed

    def execute_again(self) -> None:
        """Replace the process with a new execution, which its cluster manager does not notice."""
        if self.is_alive:
            self.kill()
            self._restarter.has_restarted = True
            self.launched.execute(self._restarter)
