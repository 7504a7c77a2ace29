"""The hosts of a run with their daemons, and the user's commands, which log in to them.

These invariants hold whatever happens:

- Each term has one host. A command accepts the output of only one driver, that of the recorded term.
- A host drives a term that no command has begun only after a majority of the hosts has obeyed it.
- An automatic takeover repeats at most `MAX_LOST_STEPS` before the newest checkpoint of which the
  user's machine has heard, directly or through a daemon, or else of which that majority has heard. It
  repeats more only once they would have taken no longer than the time since that checkpoint. No host
  deletes a newer checkpoint.
- While a command supervises a run, that run stores new checkpoints, or the user is told why not.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from nodes.run import RunWatcher
from paramserver.base import cancel_and_wait, gather_or_cancel
from paramserver.checkpoint import attempt_and_step, decode_manifest
from paramserver.checkpoint.storage.directory import Content
from paramserver.config import ClusterConfig
from paramserver.errors import (
    BlobUnavailable,
    NotReady,
    ParamserverError,
    StorageFailed,
    StorageFull,
)
from paramserver.launch import LOCALHOST
from paramserver.remote import (
    MANIFEST_FILE,
    Failover,
    Membership,
    RunState,
    RunView,
    RunWriter,
    StoredRun,
    StoredRuns,
    SubmitterCopy,
    term_of,
)
from paramserver.remote.daemon.messages import (
    Appoint,
    Appointment,
    CurrentDuties,
    DaemonReport,
    DriverEndpoint,
    RegisterDriver,
)
from paramserver.remote.daemon.service import Daemon
from paramserver.remote.daemon.terms import is_elected
from paramserver.rpc import ConnectionPool, Identity, ReceiveBudget
from tests.harness.simulation.daemons.trainer import STEP_SECONDS, STEPS_PER_CHECKPOINT, Trainer
from tests.harness.simulation.durability import MemoryDirectory
from tests.harness.simulation.loop import Process
from tests.harness.simulation.network import Fabric, SimulatedNetwork

RUN = "run"
CLUSTER = ClusterConfig(timeout=4.0, recovery_timeout=8.0)
MAX_LOST_STEPS = round(5 * CLUSTER.recovery_timeout / STEP_SECONDS) + 2 * STEPS_PER_CHECKPOINT
"""The documented bound. A checkpoint's time is rounded, and a crash may lose the latest news."""
MAX_UNEXPLAINED_SECONDS = 60


class Disk(MemoryDirectory):
    """One process's access to its host's files, which calls ``before_change`` for each of them.

    ``before_change`` gets the number of bytes that are about to be written.
    """

    def __init__(self, files: dict[str, bytes], before_change: Callable[[int], None]) -> None:
        super().__init__()
        self.files = files
        self._before_change = before_change

    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        self._before_change(sum(map(len, parts)))
        super().write(key, *parts)

    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`."""
        for key in keys:
            self._before_change(0)
            super().delete([key])


class TappedPool(ConnectionPool):
    """Notes in the `World` the checkpoints of which a machine hears, and the votes that it gets."""

    def __init__(self, network: SimulatedNetwork, world: World, name: str) -> None:
        super().__init__(network)
        self._world = world
        self._name = name

    async def request(self, address: str, message: Any, *rest: Any, **options: Any) -> Any:
        """See `ConnectionPool.request`."""
        world = self._world
        host = address.partition(":")[0]
        term = world.record.term if world.record is not None else 0
        step = world.heard[host, term]
        newest = world.newest_heard[host]
        appointment = message.appointment if isinstance(message, Appoint) else None
        if appointment is not None:
            world.check_owner(appointment.term, appointment.host)
            if appointment.host == self._name and is_elected(appointment.term):
                world.on_candidate(self._name)
        reply = await super().request(address, message, *rest, **options)
        if appointment is not None and (appointment.host, appointment.term) == (
            self._name,
            reply.version[0],
        ):
            world.votes[appointment.term][host] = newest
        if isinstance(reply, CurrentDuties):
            key = (self._name, message.version[0])
            world.heard[key] = max(world.heard[key], reply.duties.step)
            if reply.duties.step and world.hosts[self._name].room == math.inf:
                world.newest_heard[self._name] = reply.duties.step
        elif isinstance(reply, DaemonReport) and self._name == LOCALHOST:
            if reply.copy is not None and reply.copy.term == term:
                step = max(step, reply.copy.step)
            world.heard["user", term] = max(world.heard["user", term], step)
        return reply


class Program:
    """A process on the machine ``name``, which runs ``main`` until that returns or is killed."""

    def __init__(
        self, world: World, name: str, main: Callable[[Program], Coroutine[None, None, None]]
    ) -> None:
        self._world = world
        self.process = Process(name)
        identity = Identity(RUN, name, next(world.numbers))
        self.network = SimulatedNetwork(world.fabric, self.process, identity, CLUSTER.timeout / 2)
        self.pool = TappedPool(self.network, world, name)
        self.is_alive = True
        self.task = world.loop.create_task(main(self), context=self.process.context.copy())
        self.task.add_done_callback(
            self._on_exit, context=world.loop.default_process.context.copy()
        )

    def _on_exit(self, task: asyncio.Task[None]) -> None:
        self.kill()
        if not task.cancelled():
            task.result()

    def kill(self, *, silently: bool = False) -> None:
        """End the process; ``silently`` as in a power loss."""
        if self.is_alive:
            self.is_alive = False
            self._world.fabric.isolate(self.process, silently=silently)
            self._world.loop.thaw(self.process)
            self.task.cancel()


class Host:
    """A machine, whose files outlive its daemons.

    Attributes:
        changes_left: The number of changes to its disk after which it loses power, if positive.
        room: The size of the largest file that its disk accepts.
        driver_fault: "crash" or "hang", if its driver is about to do that.
        peers: The driver for which it runs peers.
        signal: Does to its daemon what SIGINT would.
    """

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self.name = name
        self.disk = Disk({}, lambda _: None)
        self.room = math.inf
        self._step = 0
        self.is_on = True
        self.program: Program | None = None
        self.daemon: Daemon | None = None
        self.address: str | None = None
        self.login_seconds = 0.0
        self.changes_left = 0
        self.driver_fault: str | None = None
        self.has_driver = False
        self.peers: DriverEndpoint | None = None
        self.signal: Callable[[], None] = lambda: None

    @property
    def has_daemon(self) -> bool:
        """True while its daemon's process exists."""
        return self.program is not None and self.program.is_alive

    @property
    def copy(self) -> tuple[int, int]:
        """The term and the checkpoint's step of the state on its disk."""
        state = StoredRun(self.disk, RUN).state()
        return (term_of(state.tenure), attempt_and_step(state.checkpoint)[1]) if state else (0, 0)

    def start_daemon(self) -> None:
        """Start a daemon, unless one runs."""
        if not self.has_daemon:
            self.program = Program(self._world, self.name, self._serve)

    def power_off(self) -> None:
        """End all processes without a word."""
        self.is_on = False
        self.changes_left = 0
        if self.program is not None:
            self.program.kill(silently=True)

    def _check_copy(self) -> None:
        """Check that a power loss at this moment would leave a whole state on the disk."""
        stored = StoredRun(self.disk, RUN)
        state = stored.state()
        step = attempt_and_step(state.checkpoint)[1] if state else 0
        self._world.check(step >= self._step, f"{self.name} has deleted checkpoint {self._step}")
        self._step = step
        try:
            for name, parts in (stored.read_index(state) if state else {}).items():
                content = b"".join(map(stored.read_part, parts))
                if name == MANIFEST_FILE:
                    keys = map(stored.checkpoint_key, decode_manifest(content).sizes)
                    self._world.check(set(keys) <= self.disk.files.keys(), "a copy lacks a file")
        except BlobUnavailable as error:
            self._world.check(False, f"the copy on {self.name} is broken: {error}")

    def _before_change(self, program: Program, size: int) -> None:
        if size > self.room:
            raise StorageFull("No space left on device")
        if not self.has_driver:
            self._check_copy()
        self.changes_left -= 1
        if self.changes_left == 0:
            self.power_off()
        if not program.is_alive:
            raise StorageFailed("this process has died")

    async def _serve(self, program: Program) -> None:
        world = self._world
        self.disk = Disk(self.disk.files, partial(self._before_change, program))

        async def listen() -> str:
            return address

        daemon = Daemon(
            RUN,
            self.name,
            self.disk,
            world.new_folder(),
            program.pool,
            CLUSTER,
            listen,
            partial(self._run_driver, program),
            self._run_peers,
            lambda appointment: appointment.address,
            lambda: bool(world.commands) and world.is_linked(self.name),
        )
        address, _ = await program.network.listen(
            self.name, 0, lambda one: daemon.handlers[type(one.message)](one), ReceiveBudget()
        )
        self.address = address
        self.daemon = daemon
        self.signal = daemon.request_stop
        if await daemon.run():
            self.disk.files.clear()
            self._step = 0

    async def _run_peers(self, endpoint: DriverEndpoint, leaving: asyncio.Event) -> None:
        self._world.check(self.peers is None, f"{self.name} runs the peers of two drivers")
        self.peers = endpoint
        try:
            await leaving.wait()
        finally:
            self.peers = None

    async def _run_driver(
        self, program: Program, state: RunState, appointment: Appointment
    ) -> str | None:
        world = self._world
        world.on_driver(self.name, appointment)
        world.check(term_of(state.tenure) == appointment.term, "a tenure is not of its term")
        world.check(state.tenure not in world.steps, "two drivers have one tenure")
        world.check(not self.has_driver, f"{self.name} runs two drivers")
        world.steps[state.tenure] = []
        writer = RunWriter(StoredRun(self.disk, RUN), state, world.new_folder())
        trainer = Trainer(writer, world.on_step)
        training = asyncio.create_task(trainer.driver.run(trainer.train))
        endpoint = DriverEndpoint(str(state.tenure), b"")
        self.has_driver = True
        self.driver_fault = cast("str | None", None)  # the scenario sets it while this method waits
        try:
            while not training.done() and self.driver_fault is None:
                heartbeat = RegisterDriver(endpoint, trainer.driver.write_error)
                with contextlib.suppress(ParamserverError):
                    reply = await program.pool.request(appointment.address, heartbeat, timeout=1.0)
                    if reply.hand_over:
                        trainer.driver.hand_over()
                await asyncio.wait({training}, timeout=1.0)
            await cancel_and_wait(training)
            if self.driver_fault == "hang":
                await asyncio.Event().wait()
            return self.driver_fault
        finally:
            self.has_driver = False
            await cancel_and_wait(training)
            error = None if training.cancelled() else training.exception()
            world.check(isinstance(error, ParamserverError | None), f"a driver raised {error!r}")


class Command:
    """An attached command. It reads the run's state, and supervises once it has the lock.

    Attributes:
        error: Why it has exited, if the run has stopped.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._logging_in = set(world.hosts) - {LOCALHOST}
        self._unexplained: int | None = 0  # the seconds without progress, until the user is told
        self.has_lock = False
        self.error: NotReady | None = None
        self.state: RunState | None = None
        self.program = Program(world, LOCALHOST, self._attach)
        self.failover = Failover(
            self._daemons,
            lambda: world.record,
            self._save,
            lambda: Membership(tuple(world.desired), (LOCALHOST,), "", tuple(world.hosts)),
            self.program.pool,
            CLUSTER,
            self._echo,
            self._logging_in.__contains__,
            lambda host: not world.hosts[host].is_on and world.is_linked(host),
        )
        self.runs = StoredRuns(
            self.failover.locate, self.program.pool, CLUSTER, search=self.failover.find_driver
        )
        self.copy = SubmitterCopy(world.laptop_disk, RUN, world.new_folder())

    def _echo(self, line: str) -> None:
        self._world.echo(line)
        self._unexplained = None if line.startswith("warning") else 0

    def _daemons(self) -> dict[str, str]:
        hosts = self._world.hosts.items()
        return {
            name: one.address for name, one in hosts if one.address and name not in self._logging_in
        }

    def _save(self, appointment: Appointment) -> None:
        world = self._world
        if world.command_dies is not None and world.record and appointment.term > world.record.term:
            if world.command_dies == "after saving":
                world.save(appointment)
            world.command_dies = None
            self.program.kill()
            world.loop.call_later(1.0, world.attach)
            raise asyncio.CancelledError
        world.save(appointment)

    async def _attach(self, program: Program) -> None:
        logins = map(self._log_in, self._world.hosts.values())
        try:
            await gather_or_cancel([*logins, self._watch(), self._supervise()])
        except NotReady as error:
            self.error = error
            self._world.echo(f"error: {error}")

    async def _log_in(self, host: Host) -> None:
        world = self._world
        await asyncio.sleep(host.login_seconds)
        while True:
            is_wanted = host.name in world.desired and (host.name != LOCALHOST or self.has_lock)
            if is_wanted and host.is_on and world.is_linked(host.name):
                host.start_daemon()
            await asyncio.sleep(0.1)
            self._logging_in.discard(host.name)
            await asyncio.sleep(1.0)

    async def _supervise(self) -> None:
        async with self._world.lock:
            self.has_lock = True
            try:
                await self._world.is_submitted.wait()
                push = partial(self.copy.push, self.runs)
                supervising = self.failover.supervise(self.copy.stored, push)
                await gather_or_cancel([supervising, self._download(), self._expect_progress()])
            finally:
                local = self._world.hosts.get(LOCALHOST)
                if local is not None and local.program is not None:
                    local.program.kill()

    async def _download(self) -> None:
        while True:
            if self._world.downloads:
                with contextlib.suppress(ParamserverError):
                    await self.copy.pull(self.runs)
            await asyncio.sleep(3.0)

    async def _expect_progress(self) -> None:
        world = self._world
        while self.state is None or not self.state.ended:
            await asyncio.sleep(1.0)
            # Without any connection, it is the watcher that tells the user.
            is_online = any(one.is_on and world.is_linked(one.name) for one in world.hosts.values())
            if self._unexplained is not None and is_online:
                self._unexplained += 1
                is_in_time = self._unexplained < MAX_UNEXPLAINED_SECONDS
                world.check(is_in_time, "the run makes no progress, and nobody says why")

    async def _watch(self) -> None:
        """Follow the run with the real watcher, and check each state that its client accepts."""
        world = self._world
        read_state = self.runs.state

        async def checked_state(run: str, pin: str = "") -> RunState | None:
            state = await read_state(run, pin)
            if state is not None and state.tenure > 1:
                # A successor that cannot write serves the state from which it was to continue.
                assert world.record is not None
                host = world.hosts[world.record.host]
                is_current = world.terms[term_of(state.tenure)] == host.name
                world.check(
                    is_current or state == StoredRun(host.disk, RUN).state(),
                    "a deposed driver's state was accepted",
                )
            return state

        async def show(view: RunView) -> None:
            if self.state is None or view.state.checkpoint != self.state.checkpoint:
                self._unexplained = 0
            self.state = view.state

        self.runs.state = checked_state  # type: ignore[method-assign]
        run: Any = SimpleNamespace(name=RUN, directory=world.new_folder(), runs=self.runs)
        self.watcher = RunWatcher(run, cast("Any", SimpleNamespace(show=show)))
        await world.is_submitted.wait()
        await self.watcher.watch()


class World:
    """The machines of one run, and what has happened on them.

    Attributes:
        terms: The host of each term that a command has recorded, or in which a driver has started.
        votes: For each term, the hosts that have told its host that they obey, with ``newest_heard``.
        steps: The steps that each tenure has begun.
        last_step: The step after which the run ends, once that is decided.
        command_dies: "before saving" or "after saving", if the command dies at the next takeover.
        downloads: False while the commands leave the copy on ``laptop_disk`` as it is.
        heard: The step of the newest checkpoint that is known, by host or "user", and term.
        newest_heard: The step that a driver's host has last told each host, if that could store it.
        on_candidate: Called with a host's name before it tells another of a term that it has begun.
        lines: What the commands have told the user.
    """

    def __init__(self, fabric: Fabric, names: Sequence[str], directory: Path) -> None:
        self.fabric = fabric
        self.loop = fabric.loop
        self._directory = directory
        self.numbers = itertools.count()
        self.hosts = {name: Host(self, name) for name in names}
        self.desired = list(names)
        self.lock = asyncio.Lock()
        self.record: Appointment | None = None
        self.terms: dict[int, str] = {}
        self.steps: dict[int, list[int]] = {}
        self.last_step: int | None = None
        self.command_dies: str | None = None
        self.laptop_disk = MemoryDirectory()
        self.downloads = True
        self.is_submitted = asyncio.Event()
        self.heard: Counter[tuple[str, int]] = Counter()
        self.newest_heard: Counter[str] = Counter()
        self.votes: defaultdict[int, dict[str, int]] = defaultdict(dict)
        self.on_candidate: Callable[[str], None] = lambda _: None
        self._owners: dict[int, str] = {}
        self._least_steps: Counter[int] = Counter()  # by term
        self._step_times: dict[int, float] = {}  # when each step was first taken
        self.lines: list[str] = []
        self._commands: list[Command] = []

    @property
    def commands(self) -> list[Command]:
        """The commands that are attached."""
        return [command for command in self._commands if command.program.is_alive]

    @property
    def driver_host(self) -> Host:
        """The host of the latest of `terms`."""
        return self.hosts[self.terms[max(self.terms)]]

    def attach(self, count: int = 1) -> None:
        """Start commands at the same moment."""
        self._commands += [Command(self) for _ in range(count)]

    def detach(self) -> None:
        """Kill all commands."""
        for command in self.commands:
            command.program.kill()

    def save(self, appointment: Appointment) -> None:
        """Replace the record, unless it has a later version."""
        old = self.record
        if old is not None and appointment.version < old.version:
            return
        if old is not None and appointment.term > old.term and not is_elected(appointment.term):
            last = max(term for term in self._owners if term < appointment.term)
            if {old.host, self._owners[last]}.issubset(
                appointment.hosts
            ):  # otherwise, it is forced
                known = self._least_step(self.heard["user", old.term])
                self._least_steps[appointment.term] = max(self._least_steps[old.term], known)
        self.check_owner(appointment.term, appointment.host)
        self.terms[appointment.term] = appointment.host
        self.record = appointment

    def _least_step(self, known: int) -> int:
        """Return the earliest step from which a takeover may continue, if ``known`` is the newest."""
        waited = self.loop.time() - self._step_times.get(known, self.loop.time())
        return known - max(MAX_LOST_STEPS, round(waited / STEP_SECONDS) + 2 * STEPS_PER_CHECKPOINT)

    def check_owner(self, term: int, host: str) -> None:
        """Check that nobody has given ``term`` to another host."""
        self.check(self._owners.setdefault(term, host) == host, "a term has two hosts")

    def check_takeover(self, appointment: Appointment) -> None:
        """Check that a host which is about to mark its copy with a term knows of no later one."""
        daemon = self.hosts[appointment.host].daemon
        known = daemon.appointment if daemon and daemon.appointment else appointment
        self.check(known.term <= appointment.term, f"{appointment.host} takes over, but is deposed")

    def on_driver(self, host: str, appointment: Appointment) -> None:
        """Check that a driver may start."""
        term = appointment.term
        self.check_owner(term, host)
        if is_elected(term):
            votes = self.votes[term]
            everyone = set(appointment.hosts) - {LOCALHOST}
            is_elected_by_most = len(everyone) > 2 and 2 * len(everyone & votes.keys()) > len(
                everyone
            )
            self.check(is_elected_by_most, f"{host} drives without a majority")
            if term not in self._least_steps and set(self.hosts) == set(appointment.hosts):
                self._least_steps[term] = self._least_step(max(votes.values()))
        else:
            self.check(term in self.terms, f"{host} drives in a term that is not recorded")
        self.terms[term] = host

    def on_step(self, tenure: int, step: int) -> bool:
        """Return True, and count the step, if the run needs it."""
        if self.last_step is not None and step > self.last_step:
            return False
        is_recent = step > self._least_steps[term_of(tenure)]
        self.check(is_recent, f"a takeover has gone far back, to step {step}")
        self.steps[tenure].append(step)
        self._step_times.setdefault(step, self.loop.time())
        return True

    def is_linked(self, host: str) -> bool:
        """Return True if the network carries a login to the host."""
        return self.fabric.silent.isdisjoint({(LOCALHOST, host), (host, LOCALHOST)})

    def new_folder(self) -> Path:
        """Create an empty folder."""
        folder = self._directory / str(next(self.numbers))
        folder.mkdir()
        return folder

    def echo(self, line: str) -> None:
        """Record a line for the user."""
        self.lines.append(line)
        self.fabric.trace.add(self.loop.time(), line)

    def check(self, holds: bool, violation: str) -> None:
        """End the simulation unless an invariant holds."""
        if not holds:
            self.loop.violations.append(violation)
