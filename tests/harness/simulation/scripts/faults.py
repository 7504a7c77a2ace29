"""The faults that strike at a particular point of a script's run, instead of at a random time."""

from __future__ import annotations

import asyncio
from itertools import permutations
from typing import TYPE_CHECKING, Any

from nodes.frameworks.member.member import ScriptMember
from paramserver.errors import Evicted
from paramserver.files import messages as files
from paramserver.shard.reducer.messages import ReduceChunk
from tests.harness.simulation.loop import Process
from tests.harness.simulation.scripts.deposition import Deposition
from tests.harness.simulation.scripts.scenario import MAIN, OTHERS, HangPlace
from tests.harness.simulation.scripts.threads import sleep
from tests.harness.simulation.scripts.worker import WorkerProcess

if TYPE_CHECKING:
    from tests.harness.simulation.scripts.run import ScriptRun


class Triggers:
    """Injects each of these faults of a scenario once. The script says where it is."""

    def __init__(self, run: ScriptRun) -> None:
        self._run = run
        self._scenario = run.scenario
        self._fabric = run.cluster.fabric
        self._rolled_back: tuple[int, int] | None = None  # the session and the attempt
        self._spares = list(run.scenario.spares)
        self._withheld: tuple[str, str] | None = None

    def build_firewall(self) -> None:
        """Keep the workers from connecting to each other."""
        pairs = permutations((peer.name for peer in self._run.peers if peer.worker), 2)
        if self._scenario.firewall == "refuse":
            self._fabric.refused.update(pairs)
        elif self._scenario.firewall == "drop":
            self._fabric.silent.update(pairs)

    def on_reply(self, server: Process, request: object) -> None:
        """Kill a worker in the middle of the state that it sends to another, or cut off its power."""
        if not isinstance(request, files.ReadBlobs) or server.name == "host":
            return
        index = request.ranges[0].offset // files.CHUNK_SIZE
        if index == self._scenario.kills_source_at and self._is_first("killed sources"):
            self._run.crash(server.name, silently=self._run.loop.random.random() < 0.5)

    def _is_first(self, event: str) -> bool:
        """Count an event, unless it has already happened."""
        is_first = not self._run.events[event]
        self._run.events[event] = 1
        return is_first

    def maybe_hang(self, worker: WorkerProcess, place: HangPlace) -> None:
        """Block the script's thread for good, while the worker's heartbeats go on."""
        events = self._run.events
        is_due = place == self._scenario.hangs_in and events["hangs"] < self._scenario.hangs
        if is_due and (worker.member is None or worker.member.is_main):
            events["hangs"] += 1
            self._run.expelled.add(worker.name)
            self._run.disturb(asyncio.sleep(0))  # so that the invariants allow for a fault
            sleep(1e6)

    def in_setup(self, worker: WorkerProcess) -> None:
        """Kill a worker whose claim of the main role has just been granted."""
        if self._scenario.kills_claimant and self._is_first("killed claimants"):
            self._run.crash(worker.name)

    def on_spoiled(self, worker: WorkerProcess) -> None:
        """Kill all workers that could reveal the wrong weights of a newcomer."""
        assert worker.member is not None
        if self._scenario.orphans_newcomer and self._is_first("orphans"):
            for peer in worker.member.members:
                if peer != worker.member.me:
                    self._run.crash(peer.name)

    def rolls_back(self, member: ScriptMember, step: int) -> bool:
        """Return True if the workers must return to the last checkpoint instead of taking a step."""
        if step != self._scenario.rolls_back_in:
            return False
        attempt = (self._run.sessions, member.spec.attempt)
        if self._is_first("rollbacks"):
            self._rolled_back = attempt
        return attempt == self._rolled_back

    def before_step(self, worker: WorkerProcess, step: int) -> None:
        """Change the spares, and kill or freeze the main worker."""
        assert worker.member is not None
        while self._spares and self._spares[0][0] <= step:
            self._set_spares(self._spares.pop(0)[1])
        scenario = self._scenario
        is_main = worker.member.is_main
        if is_main and step == scenario.kills_main_in and self._is_first("killed main workers"):
            self._run.crash(worker.name, seconds=scenario.replaced_after)
        if is_main and step == scenario.deposes_main_in and self._is_first("frozen main workers"):
            Deposition(self._run, worker)

    def _set_spares(self, chosen: tuple[str, ...]) -> None:
        """Stand in for the policy. The scheduler acts on the new spares after its next event."""
        state = self._run.scheduler_state
        if state is None or state.group.plan is None:
            return
        spares = {}
        for peer in state.workers.active:
            role = MAIN if peer == state.group.plan.main else OTHERS
            if peer.name in chosen or role in chosen:
                spares[peer.name] = "the simulation has chosen it"
        state.set_spares(spares, state.time)

    def at_end(self, worker: WorkerProcess) -> None:
        """Kill the main worker in the code that only it runs after the last step."""
        if self._scenario.kills_last_main and self._is_first("interrupted ends"):
            self._run.crash(worker.name)

    def lose_one_total(self, worker: WorkerProcess, step: int) -> None:
        """Lose a worker's total of chunk 1 twice while the other chunks go on, and kill the shards."""
        if step != self._scenario.interrupts or not self._is_first("withheld totals"):
            return
        assert worker.launched.peer is not None
        pool = worker.launched.peer.pool
        send = pool.request

        async def request(address: str, message: Any, *args: Any, **options: Any) -> Any:
            is_chosen = isinstance(message, ReduceChunk) and message.chunk.number == 1
            if is_chosen and self._is_first("lost totals"):
                await send(address, message, *args, **options)
                await asyncio.sleep(1.0)
                try:
                    await send(address, message, *args, **options)
                except Evicted:
                    if not self._scenario.faults and self._scenario.deposes_main_in is None:
                        self._run.loop.violations.append(f"{worker.name} lacks a dropped total")
                    raise
                for name in [peer.name for peer in self._run.peers if peer.shard]:
                    self._run.crash(name)
            return await send(address, message, *args, **options)

        pool.request = request  # type: ignore[method-assign]

    def before_collective(self, worker: WorkerProcess, step: int) -> None:
        """Hold back for a second what a shard sends to a worker."""
        assert worker.member is not None
        if step != self._scenario.interrupts or worker.member.is_main:
            return
        if self._is_first("withheld totals"):
            loop = self._run.loop
            shards = [peer.name for peer in self._run.peers if peer.shard]
            self._withheld = (loop.random.choice(shards), worker.name)
            self._fabric.silent.add(self._withheld)
            context = loop.default_process.context.copy()
            loop.call_later(1.0, self._fabric.heal, self._withheld, context=context)

    def after_collective(self, worker: WorkerProcess, workers: list[str]) -> None:
        """Kill the shard whose totals one of the ``workers`` lacks, and perhaps a third worker."""
        if self._withheld is None:
            return
        shard, lacking = self._withheld
        self._withheld = None
        self._run.events["interrupted totals"] += worker.name != lacking
        self._fabric.cut(shard, lacking)
        others = [name for name in workers if name not in (worker.name, lacking)]
        for name in (shard, *others[:1]):
            self._run.crash(name)
