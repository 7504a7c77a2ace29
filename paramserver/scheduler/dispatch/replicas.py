"""The plan of a script's workers: who takes part in the steps, and with how many microbatches.

The scheduler is not on the path of a script's steps. It publishes one plan at a time, and the workers
agree among themselves at which boundary they adopt it; see docs/concepts/scripts.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median_low

from paramserver.base import PeerId
from paramserver.scheduler.advice import microbatches_setting
from paramserver.scheduler.dispatch.balancing import balance, makespan, suggest_microbatches
from paramserver.scheduler.messages import ReplicaPlan, ReplicaProgress, Speed
from paramserver.scheduler.state.records import Worker
from paramserver.scheduler.state.serialization import Peer
from paramserver.scheduler.state.workers import Workers

MIN_GAIN, MIN_IMBALANCE_SECONDS = 0.1, 3.0
"""Shares become unequal only if that would have shortened the steps by this fraction, for this long."""
RETRY_IDLE_AFTER = 60.0
"""Seconds after which the speed of a worker without microbatches is forgotten, so that it gets some."""


@dataclass
class Replicas:
    """The workers of a script, and their plan.

    Attributes:
        plan: The newest plan; None until the first worker has been chosen.
        starts: The *replicas*, which are the members that have been given a state to start from, each
            with the plan under which it starts. The other members are *joiners*.
        progress: The last report of each active worker, without its records.
        published: The plan for whose joiners the main worker has published its state.
        examples: The most examples that a step has had; 0 until the first step.
        disabled: The names of the workers that were disabled when the plan was made.
        unbalanced_since: The time since which other shares would have been better.
        lost: True if the attempt has failed in a way that the next attempt repairs.
    """

    plan: ReplicaPlan | None = None
    starts: dict[Peer, ReplicaPlan] = field(default_factory=dict)
    progress: dict[Peer, ReplicaProgress] = field(default_factory=dict)
    published: ReplicaPlan | None = None
    examples: int = 0
    disabled: list[str] = field(default_factory=list)
    unbalanced_since: float | None = None
    lost: bool = False

    @property
    def joiners(self) -> list[PeerId]:
        """The members that wait for a state."""
        return [peer for peer in self.plan.members if peer not in self.starts] if self.plan else []

    def found(self, founder: PeerId, microbatches: int) -> None:
        """Make the first plan, whose only member starts from the checkpoint or the script's top."""
        self.plan = self.starts[founder] = ReplicaPlan(1, [founder], [microbatches])

    def admit(self) -> bool:
        """Let the joiners start for which a state is published; return True if there are any.

        They must wait until every replica has reached the same boundary. Until then, a total that the
        state includes could still be lost, and be computed again with a different result.
        """
        plan = self.published
        if plan is None or any(
            max(start.generation, self.progress[peer].generation) < plan.generation
            for peer, start in self.starts.items()
        ):
            return False
        admitted = [peer for peer in self.joiners if peer in plan.members]
        self.starts |= dict.fromkeys(admitted, plan)
        self.published = None
        return bool(admitted)

    def follow_members(self, workers: Workers, now: float) -> bool:
        """Make a new plan if the workers have changed; return True if so."""
        assert self.plan is not None
        members = [peer for peer in self.plan.members if peer in workers.active]
        if len(members) == len(self.plan.members) == len(workers.active):
            if self.disabled == sorted(workers.disabled):
                return False
        else:
            members += [peer for peer in workers.active if peer not in self.plan.members]
        self.disabled, count = sorted(workers.disabled), self.plan.microbatches
        usable = _usable(members, workers)
        if workers.spec.elastic_microbatches:
            count = max(count, min(len(usable), self.examples or len(usable)))
        # Speeds that have not yet made the shares unequal must not do so now.
        positive = [share for share in self.plan.shares if share]
        is_even = max(positive) - min(positive) <= 1
        speeds = [Speed(1.0)] * len(usable) if is_even else _speeds(usable)
        shares = balance(speeds, count, (self.examples or count) / count).counts
        self._publish(members, usable, shares, workers, now)
        return True

    def follow_speeds(self, workers: Workers, now: float) -> bool:
        """Make a new plan if other shares have been better for a while; return True if so."""
        if (plan := self.plan) is None or not self.examples:
            return False
        usable = _usable(plan.members, workers)
        by_peer = dict(zip(plan.members, plan.shares, strict=True))
        current, count = [by_peer[worker.id] for worker in usable], plan.microbatches
        for worker, share in zip(usable, current, strict=True):
            if not share and now >= worker.calibrate_at:
                worker.speed = None
        speeds, examples = _speeds(usable), self.examples
        limit = (1 - MIN_GAIN) * makespan(speeds, current, examples / count)
        best = balance(speeds, count, examples / count)
        if workers.spec.elastic_microbatches and len(usable) > 1:
            other = suggest_microbatches(speeds, examples, count, examples)
            other = max(other, workers.spec.table.microbatches)
            finer = balance(speeds, other, examples / other)
            best = finer if finer.seconds < (1 - MIN_GAIN) * best.seconds else best
        is_even = max(best.counts) - min(best.counts) <= 1
        evens_out = is_even and max(current) - min(current) > 1
        if best.seconds >= limit and not evens_out:
            self.unbalanced_since = None
        elif self.unbalanced_since is None:
            self.unbalanced_since = now
        elif now - self.unbalanced_since >= MIN_IMBALANCE_SECONDS:
            self._publish(plan.members, usable, best.counts, workers, now)
            return True
        return False

    def _publish(
        self,
        members: list[PeerId],
        usable: list[Worker],
        shares: list[int],
        workers: Workers,
        now: float,
    ) -> None:
        assert self.plan is not None
        if (count := sum(shares)) != self.plan.microbatches:
            message = (
                f"a step now has {count} microbatches; set {microbatches_setting(workers.spec)} for "
                "bit-identical results"
            )
            workers.journal.record_microbatches(count, message, now)
        for worker in usable:
            worker.calibrate_at = now + RETRY_IDLE_AFTER
        by_peer = {worker.id: share for worker, share in zip(usable, shares, strict=True)}
        shares = [by_peer.get(peer, 0) for peer in members]
        self.plan = ReplicaPlan(self.plan.generation + 1, members, shares)
        self.unbalanced_since = None


def _usable(members: list[PeerId], workers: Workers) -> list[Worker]:
    """Return the members that may get microbatches: the enabled ones, or else all."""
    everyone = [workers.active[peer] for peer in members]
    return [worker for worker in everyone if not workers.is_disabled(worker)] or everyone


def _speeds(workers: list[Worker]) -> list[Speed]:
    """Return each worker's speed, which is the median for a worker that has not been measured.

    A worker waits for a total until the slowest has sent its sums. So only the shortest wait measures
    the network, and it covers both directions.
    """
    known = {w.id: w.speed for w in workers if w.speed and w.speed.warm and w.speed.example}
    typical = median_low([speed.example for speed in known.values()] or [1.0])
    transfer = min([speed.transfer for speed in known.values()], default=0.0) / 2
    return [Speed(known[w.id].example if w.id in known else typical, transfer) for w in workers]
