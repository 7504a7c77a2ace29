"""The plan of a script's workers: who takes part in the steps, and with how many microbatches.

The scheduler is not on the path of a script's steps. It publishes one plan at a time, and the workers
agree among themselves at which boundary they adopt it; see docs/concepts/scripts.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from paramserver.base import PeerId
from paramserver.scheduler.advice import microbatches_setting
from paramserver.scheduler.dispatch.balancing import planned_shares
from paramserver.scheduler.messages import ReplicaPlan, ReplicaProgress
from paramserver.scheduler.state.records import Worker
from paramserver.scheduler.state.serialization import Peer
from paramserver.scheduler.state.workers import Workers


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
        lost: True if the attempt has failed in a way that the next attempt repairs.
    """

    plan: ReplicaPlan | None = None
    starts: dict[Peer, ReplicaPlan] = field(default_factory=dict)
    progress: dict[Peer, ReplicaProgress] = field(default_factory=dict)
    published: ReplicaPlan | None = None
    examples: int = 0
    disabled: list[str] = field(default_factory=list)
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
        if workers.spec.elastic_microbatches:
            usable = len(_usable(members, workers))
            count = max(count, min(usable, self.examples or usable))
        self.publish(members, count, workers, now)
        return True

    def usable(self, workers: Workers) -> list[Worker]:
        """Return the members that may get microbatches, in the order of the plan."""
        return _usable(self.plan.members, workers) if self.plan else []

    def publish(self, members: list[PeerId], count: int, workers: Workers, now: float) -> None:
        """Make a new plan, which divides `count` microbatches by the members' planned speeds."""
        assert self.plan is not None
        if count != self.plan.microbatches:
            message = (
                f"a step now has {count} microbatches; set {microbatches_setting(workers.spec)} for "
                "bit-identical results"
            )
            workers.journal.record_microbatches(count, message, now)
        usable = _usable(members, workers)
        shares = planned_shares(usable, count, (self.examples or count) / count)
        by_peer = {worker.id: share for worker, share in zip(usable, shares, strict=True)}
        shares = [by_peer.get(peer, 0) for peer in members]
        self.plan = ReplicaPlan(self.plan.generation + 1, members, shares)


def _usable(members: list[PeerId], workers: Workers) -> list[Worker]:
    """Return the members that may get microbatches: the enabled ones, or else all."""
    everyone = [workers.active[peer] for peer in members if peer in workers.active]
    return [worker for worker in everyone if not workers.is_disabled(worker)] or everyone
