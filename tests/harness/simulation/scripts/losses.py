"""The loss of several hosts at once, and the check that the survivors go on without a restart."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from nodes.frameworks.messages import ScriptEnd
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.scripts.launcher import LaunchedPeer, LaunchedWorker
from tests.harness.simulation.scripts.scenario import RUN, HostLoss
from tests.harness.simulation.scripts.worker import WorkerProcess

if TYPE_CHECKING:
    from tests.harness.simulation.scripts.run import ScriptRun

MAX_PAUSE = 15.0
"""The most seconds for which a loss may stall the survivors: half of the recovery timeout."""


class HostLosses:
    """Injects the ``losses`` of a scenario, which has no other faults.

    A loss may cost a restart only if it leaves no confirmed worker, takes all replicas of a slice, or
    takes the main worker of a script with code under ``is_main``.
    """

    def __init__(self, run: ScriptRun) -> None:
        self._run = run
        self._waiting = list(run.scenario.losses)
        self._may_restart = False
        self._survivors: list[WorkerProcess] = []
        self._steps = 0  # the most that any worker has taken
        self._stepped_at: float | None = None

    def before_step(self, worker: WorkerProcess, step: int) -> None:
        """Start the losses that are due, and check that the run neither stalls nor goes back."""
        run = self._run
        while self._waiting and self._waiting[0].step <= step:
            run.disturb(self._inject(self._waiting.pop(0)))
        now = run.loop.time()
        if self._survivors and not self._may_restart:
            if step < self._steps:
                run.loop.violations.append(f"{worker.name} repeats step {step}")
            if self._stepped_at is not None and now - self._stepped_at > MAX_PAUSE:
                run.loop.violations.append(f"step {step} is {now - self._stepped_at:.0f} s late")
        self._steps = max(self._steps, step)
        self._stepped_at = now

    async def _inject(self, loss: HostLoss) -> None:
        run = self._run
        await asyncio.sleep(loss.delay)
        lost: list[LaunchedPeer] = []
        for name in loss.hosts:
            placed = zip(run.peers, run.scenario.hosts, strict=True)
            peers = [peer for peer, host in placed if host == name and not peer.down]
            if loss.only is not None:
                peers = [peer for peer in peers if (peer.shard, peer.worker) == loss.only][-1:]
            lost += peers
        run.cluster.record(f"fault: {loss}")
        self._judge(lost)
        left = {peer.worker for peer in run.peers if not peer.is_lost and peer not in lost}
        has_other_host = len(left) == 2  # a shard and a worker
        for peer in lost:
            peer.crash(silently=loss.is_silent)
            peer.is_lost = loss.seconds is None and has_other_host
        await asyncio.sleep(loss.seconds or 1.0)
        for peer in lost:
            peer.start()

    def _judge(self, lost: list[LaunchedPeer]) -> None:
        """Decide what the loss of some peers may cost."""
        run = self._run
        names = {peer.name for peer in lost}
        processes = [peer.current for peer in run.peers if isinstance(peer, LaunchedWorker)]
        workers = [one for one in processes if one is not None and one.is_alive]
        survivors = [
            one
            for one in workers
            if one.name not in names
            and one.peer.join_status.is_confirmed
            and not self._is_switching(one)
        ]
        self._survivors = [one for one in self._survivors if one.name not in names] + survivors
        loses_main = any(one.name in names and one.member and one.member.is_main for one in workers)
        if self._loses_slice(names):
            cost = "a slice"
        elif not survivors:
            cost = "all confirmed workers"
        elif loses_main and run.scenario.uses_main:
            cost = "the main worker's code"
        else:
            run.events["harmless losses"] += bool(lost) and not self._may_restart
            return
        run.events[f"losses of {cost}"] += 1
        self._may_restart = True

    def _is_switching(self, worker: WorkerProcess) -> bool:
        """Return True if a worker has left in a switch, or is about to."""
        member = worker.member
        return member is not None and member.must_switch and member.restarts_in_switch

    def _loses_slice(self, names: set[str]) -> bool:
        run = self._run
        driver = run.cluster.host.peer
        if not run.scenario.has_rows or driver is None or RUN not in driver.view.map.runs:
            return False
        running = [one for one in run.peers if one.is_running and one.name not in names]
        alive = {one.peer.me for one in running if one.peer is not None}
        chains = driver.view.map.chains_of_run(RUN)
        # The leader may complete a move before it learns that the move's target is lost.
        holders = [one for chain in chains for one in (chain.members, chain.target) if one]
        return any(alive.isdisjoint(member.id for member in one) for one in holders)

    def check_result(self) -> None:
        """Check that the confirmed survivors have finished the run's first attempt."""
        run = self._run
        if self._may_restart or not self._survivors:
            return
        if run.sessions > 1 or run.results[0].restarts:
            raise InvariantViolation("the run has restarted, although a confirmed worker survived")
        for worker in self._survivors:
            if worker.peer.dismissal != ScriptEnd(0) and not self._is_switching(worker):
                raise InvariantViolation(f"the healthy {worker.name} has not finished the run")
