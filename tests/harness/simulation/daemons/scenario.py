"""The faults of a run on its hosts. Each starts from a healthy run, so that its cost can be checked."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from unittest.mock import patch

from nodes.run.detached import watcher
from paramserver.checkpoint import MODEL_FILE
from paramserver.errors import TryAgain
from paramserver.launch import LOCALHOST
from paramserver.remote import term_of
from paramserver.remote.daemon.driving import DriverRunner
from paramserver.remote.daemon.lifecycle import SUBMISSION_TIMEOUT
from paramserver.remote.daemon.terms import is_elected
from paramserver.training import EVENTS_FILE
from tests.harness.simulation.daemons.world import (
    CLUSTER,
    MAX_UNEXPLAINED_SECONDS,
    RUN,
    Host,
    World,
)
from tests.harness.simulation.loop import InvariantViolation, SimulatedLoop
from tests.harness.simulation.network import Fabric, Uplink
from tests.harness.simulation.trace import Trace

LAYOUTS = (
    ("a",),
    ("a", "b"),
    ("a", "b", "c"),
    ("a", "b", "c", "d"),
    ("a", "b", "c", "d", "e"),
    ("a", "b", "c", LOCALHOST),
    ("a", LOCALHOST),
    ("a", "b", LOCALHOST),
)
SINGLE_HOST_FAULTS = ("laptop_away", "reboot", "driver_fails", "all_disks_full", "chaos")
FAULTS = (
    *SINGLE_HOST_FAULTS,
    *("power_loss", "cut_off", "hand_over", "full_disk", "driver_disk_full", "slow_copy"),
)
MANY_HOST_FAULTS = ("several_lost", "stale_copy")
UNATTENDED_FAULTS = (
    *(4 * ("election",)),
    *(2 * ("unattended_chaos",)),
    *("minority", "outage", "lost_candidate", "removed_winner", "stale_standby"),
)
"""The faults that begin without a command. Each run with three or more hosts has one of them."""
ROOMS = (0, 3000)
"""The room on a full disk: none, or enough for everything but a checkpoint."""
ENDINGS = ("attached", "overnight", "lost_result", "lost_stop", "split", "unheard", "cut_off_stop")
LONG = 4 * CLUSTER.recovery_timeout
"""Seconds after which a takeover would have happened."""
EXIT_TIMEOUT = 30.0


@dataclass(frozen=True, slots=True)
class TakeoverScenario:
    """A run's hosts, the first of which drives it, the methods of `Story` to call, and its ending."""

    hosts: tuple[str, ...]
    faults: tuple[str, ...]
    ending: str
    is_submission_slow: bool = False

    @classmethod
    def generate(cls, seed: int) -> TakeoverScenario:
        """Return the scenario of a seed."""
        random = Random(seed)
        hosts = random.choice(LAYOUTS)
        kinds: tuple[str, ...] = (
            (*FAULTS, "chaos", "cut_off") if len(hosts) > 1 else SINGLE_HOST_FAULTS
        )
        if "c" in hosts:
            faults = [random.choice(UNATTENDED_FAULTS), random.choice(kinds + 2 * MANY_HOST_FAULTS)]
            random.shuffle(faults)
        else:
            faults = random.choices(kinds, k=2)
        return cls(hosts, tuple(faults), random.choice(ENDINGS), random.random() < 0.1)

    def __str__(self) -> str:
        return f"hosts {','.join(self.hosts)}: {', '.join(self.faults)}; ends {self.ending}"


class Story:
    """Lets things happen to a run, and checks their outcomes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.loop.random

    @property
    def _others(self) -> list[Host]:
        return [one for one in self._world.hosts.values() if one is not self._world.driver_host]

    @property
    def _standby(self) -> Host:
        return max(self._others, key=lambda host: (host.copy, host.name != LOCALHOST))

    @property
    def _has_remote_pair(self) -> bool:
        return "b" in self._world.hosts and self._world.driver_host.name != LOCALHOST

    @property
    def _voters(self) -> list[Host]:
        """The hosts that can hold an election."""
        hosts = [host for host in self._world.hosts.values() if host.name != LOCALHOST]
        return hosts if len(hosts) > 2 else []

    @property
    def _is_catching_up(self) -> bool:
        """True if a host copies nothing, because it keeps a deposed driver's newer checkpoint."""
        return any(one.copy[1] > self._world.driver_host.copy[1] for one in self._others)

    async def _until(self, what: str, holds: Callable[[], object], seconds: float = 60.0) -> None:
        deadline = self._world.loop.time() + seconds
        while not holds():
            if self._world.loop.time() > deadline:
                raise InvariantViolation(f"waited {seconds:g} s for {what}: {self._world.lines}")
            await asyncio.sleep(0.5)

    async def _in_command[T](self, work: Coroutine[None, None, T]) -> T:
        context = self._world.commands[0].program.process.context.copy()
        return await self._world.loop.create_task(work, context=context)

    def _cut(self, name: str, others: Iterable[str]) -> None:
        """Drop the packets between machines, in one direction or in both."""
        directions = self._random.choice((slice(1), slice(1, 2), slice(2)))
        for other in set(others) - {name}:
            self._world.fabric.silent.update([(name, other), (other, name)][directions])

    def _heal(self) -> None:
        for direction in sorted(self._world.fabric.silent):
            self._world.fabric.heal(direction)

    async def _first_step_after(self, tenure: int, seconds: float = 60.0) -> int:
        steps = self._world.steps
        await self._until("a driver", lambda: max(steps) > tenure and steps[max(steps)], seconds)
        return steps[max(steps)][0]

    async def submit(self, is_slow: bool = False) -> None:
        """Start the run as ``--detach`` does, but stay attached. Reading its data may be slow."""
        world = self._world
        world.attach()
        await asyncio.sleep(0.5)
        (command,) = world.commands
        await self._in_command(command.failover.start("a"))
        if is_slow:
            await asyncio.sleep(1.2 * SUBMISSION_TIMEOUT)
        await self._in_command(
            command.copy.submit(command.runs, {}, {"data/x": lambda: b"examples"})
        )
        world.is_submitted.set()
        standby = await self._in_command(command.failover.wait_for_copy())
        if self._has_remote_pair:
            world.check(world.hosts[standby or ""].copy[0] == 1, "the inputs were not copied")

    async def settle(self) -> None:
        """Repair everything, and wait until all hosts work for one driver, whose run is copied."""
        world = self._world
        self._heal()
        world.fabric.uplinks.clear()
        world.fabric.lossy = 0.0
        world.desired = list(world.hosts)
        world.command_dies = None
        world.downloads = True
        for host in world.hosts.values():
            host.is_on = True
            host.room = math.inf
            host.changes_left = 0
            host.login_seconds = 0.0
        world.attach(2 - len(world.commands))
        await asyncio.sleep(self._random.uniform(2.0, 4.0))
        before = world.driver_host.copy

        def is_healthy() -> bool:
            world.attach(2 - len(world.commands))  # a command ends if no host could write
            tenure = max(world.steps, default=0)
            copies = [one.copy for one in self._others or [world.driver_host]]
            return (
                all(one.peers and one.peers.address == str(tenure) for one in world.hosts.values())
                and not any(one.has_driver for one in self._others)
                and term_of(tenure) == max(world.terms) == max(copies)[0]
                and max(copies) > before
                and bool(world.steps[tenure])
            )

        await self._until("a healthy run", is_healthy, 240.0)

    async def laptop_away(self) -> None:
        """The user's machine sleeps, is off or offline, or misses one host. That costs nothing."""
        world = self._world
        if world.driver_host.name == LOCALHOST:
            return
        before = (len(world.terms), len(world.steps))
        how = self._random.choice(("asleep", "off", "offline", "one host"))
        self._cut(LOCALHOST, [world.driver_host.name] if how == "one host" else world.hosts)
        local = [one.program for one in self._others if one.name == LOCALHOST]
        programs = filter(None, [*local, *(command.program for command in world.commands)])
        asleep = [program.process for program in programs if how == "asleep"]
        for process in asleep:
            world.loop.freeze(process)
        if how == "off":
            world.detach()
        await asyncio.sleep(LONG)
        for process in asleep:
            world.loop.thaw(process)
        await asyncio.sleep(self._random.uniform(0.0, 5.0))
        await self.settle()
        world.check((len(world.terms), len(world.steps)) == before, f"{how}: the run was restarted")

    async def reboot(self) -> None:
        """The driver's host comes back at once, and resumes from its own disk without a long wait."""
        world = self._world
        host = world.driver_host
        host.power_off()
        host.is_on = True
        step = host.copy[1]
        # If the others can have elected a successor, the command waits for their reports.
        seconds = CLUSTER.recovery_timeout * (2 if self._voters else 1)
        first = await self._first_step_after(max(world.steps), seconds)
        world.check(first > step, "a reboot has lost a checkpoint")

    async def driver_fails(self) -> None:
        """The driver crashes or hangs, and its daemon replaces it in the same term."""
        world = self._world
        terms = len(world.terms)
        world.driver_host.driver_fault = self._random.choice(("crash", "hang"))
        await self._first_step_after(max(world.steps))
        world.check(len(world.terms) == terms, "a driver's failure has begun a term")

    async def power_loss(self) -> None:
        """The driver's host dies, with or without commands. The best copy's login may be slow."""
        world = self._world
        tenure = max(world.steps)
        world.driver_host.power_off()
        step = self._standby.copy[1]
        world.command_dies = self._random.choice((None, "before saving", "after saving"))
        if not self._voters and self._random.random() < 0.5:
            world.detach()
            await asyncio.sleep(LONG)
            world.check(max(world.steps) == tenure, "a driver has started without a command")
            if self._standby.name != LOCALHOST:
                self._standby.login_seconds = self._random.choice((0.0, LONG))
            world.attach(2)
        first = await self._first_step_after(tenure, 90.0)
        world.check(first > step, f"step {step} was copied, but the run repeats step {first}")

    async def cut_off(self) -> None:
        """The driver's host is cut off and trains on. It returns, and rejoins without a command."""
        world = self._world
        if not self._has_remote_pair:
            return
        old = world.driver_host
        self._cut(old.name, [*world.hosts, LOCALHOST])
        await self._until("a takeover", lambda: world.driver_host is not old)
        if self._random.random() < 0.5:
            # Only the commands reach it again, with requests that they sent before the takeover.
            world.fabric.heal((old.name, LOCALHOST))
            world.fabric.heal((LOCALHOST, old.name))
        await self._until("a new driver", lambda: world.driver_host.has_driver)
        if world.driver_host.name == LOCALHOST:
            return
        world.detach()
        self._heal()
        await self._until("the deposed driver's end", lambda: not old.has_driver, LONG)
        if self._random.random() < 0.5:
            # It crashes while it replaces its fork, and then has to continue the run.
            old.changes_left = self._random.randint(1, 15)
            await asyncio.sleep(5.0)
            world.driver_host.power_off()
            old.changes_left = 0
            old.is_on = True
            world.attach(2)
            await self._first_step_after(max(world.steps))

    async def hand_over(self) -> None:
        """The user removes the driver's host. If it is reachable, no step is repeated."""
        world = self._world
        old = world.driver_host
        tenure = max(world.steps)
        is_reachable = old.name == LOCALHOST or self._random.random() < 0.7
        if not is_reachable:
            self._cut(old.name, [*world.hosts, LOCALHOST])
        world.desired.remove(old.name)
        first = await self._first_step_after(tenure)
        if is_reachable:
            world.check(first == world.steps[tenure][-1] + 1, "a handover has repeated steps")
        self._heal()
        await self._until("the host to leave", lambda: not old.has_daemon and not old.disk.files)

    async def full_disk(self) -> None:
        """The standby's disk fills up. Another host takes its place, or else the user is told."""
        world = self._world
        await self._until("the run to catch up", lambda: not self._is_catching_up, 300.0)
        self._standby.room = 0
        before = world.driver_host.copy
        told = len(world.lines)
        if len(self._others) > 1:
            await self._until("another standby", lambda: self._standby.copy > before)
        else:
            await self._until("a warning", lambda: "No space" in "".join(world.lines[told:]))

    async def driver_disk_full(self) -> None:
        """The driver cannot write. It stops training, and the run moves with its last checkpoint."""
        world = self._world
        old = world.driver_host
        old.room = self._random.choice(ROOMS)
        step = old.copy[1]
        if old.name != LOCALHOST and self._random.random() < 0.5:
            world.detach()
        await self._until(
            "the driver's end", lambda: not old.has_driver, 2 * CLUSTER.recovery_timeout
        )
        if not world.commands and self._random.random() < 0.5:  # its daemon forgets the reason
            old.power_off()
            old.is_on = True
        world.attach(2 - len(world.commands))
        await self._until("a takeover", lambda: world.driver_host is not old)
        tenure = max(one for one in world.steps if term_of(one) < max(world.terms))
        first = await self._first_step_after(tenure)
        world.check(first > step, f"step {step} was stored, but the run repeats step {first}")

    async def all_disks_full(self) -> None:
        """No host can write. Training ends, and each command says why."""
        world = self._world
        commands = world.commands
        for host in world.hosts.values():
            host.room = self._random.choice(ROOMS)
        await self._until("the commands' end", lambda: not world.commands, 400.0)
        world.check(all("No space" in str(one.error) for one in commands), "the cause is not named")
        await asyncio.sleep(1.0)
        world.check(not any(one.has_driver for one in world.hosts.values()), "a driver trains on")

    async def several_lost(self) -> None:
        """All hosts but one die at once, and the run continues from the laptop's copy."""
        world = self._world
        step = world.driver_host.copy[1]
        await asyncio.sleep(5.0)
        survivor = min(self._others, key=lambda host: host.copy)
        for host in world.hosts.values():
            if host is not survivor:
                host.power_off()
        world.command_dies = self._random.choice((None, "before saving", "after saving"))
        first = await self._first_step_after(max(world.steps))
        world.check(first > step, f"step {step} was downloaded, but the run repeats step {first}")

    async def stale_copy(self) -> None:
        """The laptop reaches only a host whose copy is as old as its own. The user must decide."""
        world = self._world
        old = world.driver_host
        stale = self._standby
        stale.room = ROOMS[1]
        world.downloads = False
        if self._random.random() < 0.5:
            world.detach()
        await asyncio.sleep(8 * CLUSTER.recovery_timeout)
        stale.room = math.inf
        for name in (stale.name, LOCALHOST):
            self._cut(name, world.hosts.keys() - {stale.name})
        if self._random.random() < 0.5:  # only the disks remember the newest checkpoint
            world.detach()
            stale.power_off()
            stale.is_on = True
        world.attach(2 - len(world.commands))
        await asyncio.sleep(MAX_UNEXPLAINED_SECONDS + 5.0)
        world.check(world.driver_host is old, "a stale copy has replaced a healthy driver")
        if self._random.random() < 0.3:
            world.desired.remove(old.name)
            await self._first_step_after(max(world.steps))

    async def _leave(self) -> bool:
        """Detach once a remote host has a fresh copy, or return False if the laptop drives."""
        world = self._world
        if world.driver_host.name == LOCALHOST:
            return False
        await self._until_copied()
        world.detach()
        return True

    async def _until_copied(self) -> None:
        copy = self._world.driver_host.copy
        await self._until(
            "a remote copy",
            lambda: any(one.copy > copy for one in self._others if one.name != LOCALHOST),
            300.0,
        )

    def _lose(self, host: Host) -> None:
        """Make the driver's host useless in one of the ways that call for an election."""
        how = self._random.choice(("power", "reboot", "daemon", "cut", "disk"))
        if how == "cut":
            self._cut(host.name, [*self._world.hosts, LOCALHOST])
        elif how == "disk":
            host.room = self._random.choice(ROOMS)
        elif how == "daemon" and host.program is not None:
            host.program.kill()
        else:
            host.power_off()
            host.is_on = how == "reboot"

    async def election(self) -> None:
        """The driver's host is lost without a command, twice if a majority remains. One may return."""
        world = self._world
        if not await self._leave():
            return
        for _ in range((len(self._voters) - 1) // 2):
            await self._until_copied()
            tenure = max(world.steps)
            step = self._standby.copy[1]
            self._lose(world.driver_host)
            is_attended = self._random.random() < 0.4
            if is_attended:
                await asyncio.sleep(self._random.uniform(0.5, 3.0) * CLUSTER.recovery_timeout)
                for host in world.hosts.values():
                    host.login_seconds = self._random.choice((0.0, 0.0, 3.0, LONG))
                world.attach(2)
            first = await self._first_step_after(tenure, 90.0)
            world.check(first > step, f"step {step} was copied, but the run repeats step {first}")
            if is_attended:
                return

    async def stale_standby(self) -> None:
        """The driver's host dies while all copies are far behind. The others wait, but not for good."""
        world = self._world
        if not await self._leave():
            return
        lag = 8 * CLUSTER.recovery_timeout
        for host in self._others:
            host.room = ROOMS[1]
        await asyncio.sleep(lag)
        tenure = max(world.steps)
        world.driver_host.power_off()
        await asyncio.sleep(CLUSTER.recovery_timeout)  # a checkpoint in transit must not arrive
        for host in self._others:
            host.room = math.inf
        await asyncio.sleep(lag - 3 * CLUSTER.recovery_timeout)
        world.check(max(world.steps) == tenure, "a stale copy was used without a wait")
        await self._first_step_after(tenure, lag)
        # Until then, the hosts remember the newer checkpoint, and a further loss means a further wait.
        await self._until("the run to catch up", lambda: not self._is_catching_up, 300.0)

    async def removed_winner(self) -> None:
        """The user removes a host without knowing that it was elected. The run leaves that host."""
        world = self._world
        if not await self._leave():
            return
        old = world.driver_host
        old.power_off()
        await self._first_step_after(max(world.steps), 90.0)
        await self._until_copied()
        tenure = max(world.steps)
        step = self._standby.copy[1]
        removed = world.driver_host
        world.desired.remove(removed.name)
        old.is_on = True
        world.attach(2)
        first = await self._first_step_after(tenure)
        world.check(first > step, f"step {step} was copied, but the run repeats step {first}")
        world.check(world.driver_host is not removed, "a removed host drives the run")

    async def minority(self) -> None:
        """The standby is cut off, with as many hosts as are no majority. They appoint nobody."""
        world = self._world
        if not await self._leave():
            return
        others = [one for one in self._voters if one is not world.driver_host]
        others.sort(key=lambda host: host.copy, reverse=True)
        minority = {host.name for host in others[: len(self._voters) // 2]}
        for name in sorted(minority):
            self._cut(name, world.hosts.keys() - minority)
        await self._expect_no_takeover(self._heal)

    async def outage(self) -> None:
        """The switch fails for a long time, and the link of the driver's host is the last to return."""
        world = self._world
        if not await self._leave():
            return
        for name in world.hosts:
            self._cut(name, world.hosts)

        def heal_others() -> None:
            for direction in sorted(world.fabric.silent):
                if world.driver_host.name not in direction:
                    world.fabric.heal(direction)
            world.loop.call_later(CLUSTER.recovery_timeout / 2, self._heal)

        await self._expect_no_takeover(heal_others)

    async def _expect_no_takeover(self, heal: Callable[[], None]) -> None:
        world = self._world
        before = (len(world.votes), len(world.steps))
        await asyncio.sleep(LONG)
        heal()
        await asyncio.sleep(2 * CLUSTER.recovery_timeout)
        world.check((len(world.votes), len(world.steps)) == before, "a minority has begun a term")

    async def lost_candidate(self) -> None:
        """A candidate is cut off before its first vote, and returns after the driver has trained on."""
        world = self._world
        if not await self._leave():
            return
        old = world.driver_host
        candidates: list[str] = []

        def isolate(name: str) -> None:
            world.on_candidate = lambda _: None
            candidates.append(name)
            self._heal()
            for other in world.hosts.keys() - {name}:
                world.fabric.silent.update([(name, other), (other, name)])

        world.on_candidate = isolate
        self._cut(old.name, world.hosts)
        await self._until("a candidate", lambda: candidates)
        await asyncio.sleep(7 * CLUSTER.recovery_timeout)
        tenure = max(world.steps)
        step = old.copy[1]
        self._heal()
        first = await self._first_step_after(tenure)
        world.check(first > step, f"a stale candidate has taken the run back to step {first}")

    async def slow_copy(self) -> None:
        """One copy takes longer than the driver keeps its files, and the standby still advances."""
        world = self._world
        others = {host.name for host in self._others}
        world.fabric.uplinks.append(Uplink(others, 0.7, 1e6))
        await asyncio.sleep(2.0)
        before = world.driver_host.copy
        await self._until("a slow copy", lambda: self._standby.copy > before)

    async def unattended_chaos(self) -> None:
        """Faults overlap for longer, and at first without a command."""
        if await self._leave():
            self._lose(self._world.driver_host)
            await asyncio.sleep(self._random.uniform(0.0, 2.0) * CLUSTER.recovery_timeout)
            await self.chaos()

    async def chaos(self) -> None:
        """Faults overlap. Only the invariants hold, and the run must recover afterward."""
        world = self._world
        random = self._random
        world.fabric.lossy = random.choice((0.0, 0.02))
        for _ in range(6):
            host = random.choice([world.driver_host, *world.hosts.values()])
            kind = random.choice(("crash", "crash", "fill", "cut", "repair", "commands"))
            if kind == "crash":
                host.changes_left = random.randint(1, 20)
            elif kind == "fill":
                host.room = random.choice(ROOMS)
            elif kind == "cut":
                self._cut(host.name, [*world.hosts, LOCALHOST][random.randint(0, 1) :])
            elif kind == "repair":
                self._heal()
                for one in world.hosts.values():
                    one.is_on = True
            else:
                world.detach()
                world.attach(2)
                world.command_dies = random.choice((None, "before saving", "after saving"))
            await asyncio.sleep(random.choice((0.5, 3.0, 15.0)) * random.uniform(0.5, 1.0))

    async def _finish_twice(self) -> None:
        """Let a driver that is cut off and its successor both finish, and attach the next morning."""
        world = self._world
        old = world.driver_host
        self._cut(old.name, world.hosts)
        await self._first_step_after(max(world.steps))
        world.last_step = max(steps[-1] for steps in world.steps.values() if steps) + 1
        await self._until("the end", lambda: not any(one.has_driver for one in self._voters), 300.0)
        await asyncio.sleep(EXIT_TIMEOUT)
        old.power_off()  # it would wait a day for the others to hear of its result
        old.is_on = True
        self._heal()
        for host in self._voters:
            host.login_seconds = 0.0 if host is old else self._random.uniform(0.0, 6.0)
        world.attach(2)

    async def _stop_while_cut_off(self) -> None:
        """Stop the run as ``runs stop`` does, while its driver's host misses some of the others."""
        world = self._world
        others = [one.name for one in self._voters if one is not world.driver_host]
        self._cut(world.driver_host.name, self._random.choice((others, others, others[:1])))
        command = world.commands[0]
        command.watcher.stop("the user")
        await self._until("the stop", lambda: command.state and command.state.ended)
        try:
            await self._in_command(command.failover.confirm_end())
        except TryAgain:
            world.detach()
            for host in world.hosts.values():
                host.signal()
            await asyncio.sleep(
                LONG
            )  # the command waits while a new driver stops with a checkpoint
        world.detach()
        steps = sum(map(len, world.steps.values()))
        await asyncio.sleep(2 * LONG)
        taken = sum(map(len, world.steps.values())) - steps
        world.check(taken <= 1, f"a stopped run has taken {taken} more steps")

    async def end(self, ending: str) -> None:
        """End the run, fetch and check its result, and leave."""
        world = self._world
        if ending == "cut_off_stop" and self._voters and world.driver_host.name != LOCALHOST:
            await self._stop_while_cut_off()
            for host in world.hosts.values():
                host.power_off()
            await asyncio.sleep(CLUSTER.timeout)
            return
        hosts = world.hosts.values()
        if ending in (
            "lost_result",
            "split",
            "unheard",
        ):  # no real driver passes the run's last step
            await self._until("the run to catch up", lambda: not self._is_catching_up, 300.0)
        is_split = ending == "split" and bool(self._voters) and await self._leave()
        if is_split:
            await self._finish_twice()
        elif ending == "lost_stop" and self._others:
            world.driver_host.driver_fault = "hang"
            await asyncio.sleep(1.5)
            world.commands[0].watcher.stop("the user")
            await asyncio.sleep(self._random.uniform(0.0, 3.0))
            world.driver_host.power_off()
        else:
            world.last_step = world.steps[max(world.steps)][-1] + 1
        drivers = len(world.steps)
        if ending == "unheard" and self._voters and world.driver_host.name != LOCALHOST:
            world.detach()
            for name in world.hosts:
                self._cut(name, world.hosts)
            await asyncio.sleep(LONG)
            self._heal()
            await asyncio.sleep(LONG)
            world.attach(2)
        if ending in ("overnight", "lost_result") and world.driver_host.name != LOCALHOST:
            world.detach()
            await self._until("the end", lambda: not world.driver_host.has_driver)
            await self._until(
                "the daemons to exit",
                lambda: not any(one.has_daemon for one in hosts),
                EXIT_TIMEOUT,
            )
            if ending == "lost_result" and self._has_remote_pair:
                world.driver_host.power_off()
            world.attach(2)
        await self._until(
            "the result", lambda: all(one.state and one.state.ended for one in world.commands)
        )
        command = world.commands[0]
        view = await self._in_command(command.runs.view(RUN))
        state = view.state
        model = await self._in_command(view.read(MODEL_FILE))
        events = await self._in_command(view.read(EVENTS_FILE))
        steps = [int(line.split()[0]) for line in model.splitlines()]
        world.check(model == events, "the log is not the model's")
        if world.last_step is None:
            world.check(state.status == "stopped", f"the stopped run is {state.status}")
        else:
            world.check(steps == [*range(1, world.last_step + 1)], f"the model has steps {steps}")
            world.check(len(world.steps) == drivers, "a run that had ended was trained again")
        if is_split:
            tenures = {one.state.tenure for one in world.commands if one.state}
            world.check(tenures == {max(world.steps)}, "the minority's result was accepted")
        world.detach()
        await self._until("the daemons to exit", lambda: not any(one.has_daemon for one in hosts))
        await asyncio.sleep(CLUSTER.timeout)


@patch.multiple(watcher, CHECK_INTERVAL=0.5, POLL_INTERVAL=1.0)  # or they take most of the time
async def run_takeover_scenario(
    scenario: TakeoverScenario,
    loop: SimulatedLoop,
    trace: Trace,
    directory: Path,
    events: Counter[str],
) -> None:
    """Submit a run, inject the faults, and check the result that a command downloads."""
    world = World(Fabric(loop, trace), scenario.hosts, directory)
    story = Story(world)
    take_over = DriverRunner.run

    async def take_over_checked(runner: DriverRunner) -> None:
        world.check_takeover(runner.appointment)
        await take_over(runner)

    with patch.object(DriverRunner, "run", take_over_checked):
        await story.submit(scenario.is_submission_slow)
        await story.settle()
        for fault in scenario.faults:
            trace.add(loop.time(), f"fault: {fault}")
            await getattr(story, fault)()
            await story.settle()
        await story.end(scenario.ending)
    events["takeovers"] += len(world.terms) - 1
    events["elections"] += sum(map(is_elected, world.terms))
