"""The plan of a script's workers: who takes part in the steps, and with how many microbatches.

The scheduler is not on the path of a script's steps. It publishes one plan at a time, and the workers
agree among themselves at which boundary they adopt it; see docs/concepts/scripts.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from paramserver.base import PeerId, pluralize
from paramserver.config import MAX_TABLE_MICROBATCHES, ScriptRunSpec
from paramserver.scheduler.advice import microbatches_option
from paramserver.scheduler.dispatch.balancing import planned_shares
from paramserver.scheduler.dispatch.microbatches import fit_microbatches
from paramserver.scheduler.dispatch.previews import Previews
from paramserver.scheduler.messages import (
    LinkSpeed,
    MemberPlan,
    MemberProgress,
    Place,
    PlanSwitch,
    Readiness,
)
from paramserver.scheduler.state.records import Worker
from paramserver.scheduler.state.serialization import Peer
from paramserver.scheduler.state.workers import Workers


@dataclass
class Vacancy:
    """The state of a script's run that has lost its main worker and is waiting for a new one.

    It is kept until the new main worker is confirmed.

    Attributes:
        since: The time at which the wait for the next replacement began.
        lost_replacements: The number of replacements that were lost before they were confirmed.
        restarting: The member that was asked to restart.
        is_given_up: True if the run is stopping, so that no replacement is sought.
    """

    since: float
    lost_replacements: int = 0
    restarting: Peer | None = None
    is_given_up: bool = False


@dataclass
class Handover:
    """A planned change of the main worker, because the current one has become a spare.

    The new main worker restarts its script in order to take the role.

    Attributes:
        old_main: The spare, which stays a member until the new main worker is confirmed.
        new_main: The name of the new main worker.
        since: The time at which that worker was told to start again.
        heard_at: The time of its last heartbeat while it starts.
    """

    old_main: Peer
    new_main: str
    since: float
    heard_at: float


@dataclass
class WorkerGroup:
    """The scheduler's record of a script's workers: which of them take part, and in which roles.

    Attributes:
        plan: The newest plan; None until the first worker has been chosen.
        starts: The members that have been given a state to start from, each with the plan under which
            it starts. The plan's other workers are `awaiting_state`.
        progress: The last report of each active worker, without its records.
        published: The plan for whose newcomers the source has published its state.
        published_at: The place at which it has saved that state.
        newcomers: The workers in ``starts`` that are not confirmed yet, with where each has joined.
        previews: What the workers outside the plan get ready from.
        deferred: The workers that enter the plan once the members hold at the start of an epoch.
        behind: The names of the workers that could not catch up within an epoch, until they join.
        has_rejected: True if a worker was not admitted, and no newcomer has been confirmed since.
        vacancy: The search for a main worker, if there is one.
        switch: See `MemberPlan`.
        handover: The handover that is in progress, if any.
        appointed: The member to which the next plan gives the main role, because of a switch.
        required_until: The members that could not be set aside, each with the time of the next try.
        main_left_at: See `MemberPlan`.
        out_of_memory_at: See `MemberPlan`.
        examples: The most examples that a step has had; 0 until the first step.
        max_microbatches: The most microbatches into which the script would divide such a step.
        unused: The names of the workers that were disabled or spares when the plan was made.
        link: See `PlanState`.
        lost: True if the attempt has failed in a way that the next attempt repairs.
    """

    plan: MemberPlan | None = None
    starts: dict[Peer, MemberPlan] = field(default_factory=dict)
    progress: dict[Peer, MemberProgress] = field(default_factory=dict)
    published: MemberPlan | None = None
    published_at: Place = "step"
    newcomers: dict[Peer, Place] = field(default_factory=dict)
    previews: Previews = field(default_factory=Previews)
    deferred: list[Peer] = field(default_factory=list)
    behind: list[str] = field(default_factory=list)
    has_rejected: bool = False
    vacancy: Vacancy | None = None
    switch: PlanSwitch | None = None
    handover: Handover | None = None
    appointed: Peer | None = None
    required_until: dict[Peer, float] = field(default_factory=dict)
    main_left_at: int | None = None
    out_of_memory_at: int | None = None
    examples: int = 0
    max_microbatches: int = MAX_TABLE_MICROBATCHES
    unused: list[str] = field(default_factory=list)
    link: LinkSpeed | None = None
    lost: bool = False

    @property
    def awaiting_state(self) -> list[PeerId]:
        """The workers in the plan that are still waiting for another worker's state to start from."""
        return [peer for peer in self.plan.members if peer not in self.starts] if self.plan else []

    @property
    def outside(self) -> list[PeerId]:
        """The active workers that are not in the plan."""
        members = set(self.plan.members if self.plan else ())
        return [peer for peer in self.progress if peer not in members]

    @property
    def confirmed(self) -> list[PeerId]:
        """The workers that have started and are not newcomers, so that their state can be trusted."""
        return [peer for peer in self.starts if peer not in self.newcomers]

    @property
    def lacks_main(self) -> bool:
        """True if the attempt has started, and its newest plan has no main worker."""
        return self.plan is not None and self.plan.main is None

    def is_holding(self, place: Place) -> bool:
        """Return True if a confirmed worker waits for a new plan at the boundary ``place``."""
        return any(self.progress[peer].holding == place for peer in self.confirmed)

    def forget(self, peer: PeerId) -> None:
        """Drop what is known about a worker that is no longer active."""
        del self.progress[peer]
        self.starts.pop(peer, None)
        self.newcomers.pop(peer, None)
        self.required_until.pop(peer, None)
        self.previews.assigned.pop(peer, None)

    def start(self, first: PeerId, microbatches: int) -> None:
        """Create the attempt's first plan, in which ``first`` is the only worker and the main one.

        That worker starts from the last checkpoint, or else from the beginning of the script.
        """
        self.plan = MemberPlan(1, [first], [microbatches], [0], main=first, source=first)
        self.starts[first] = self.plan

    def admit(self) -> bool:
        """Let the joining workers start whose initial state is uploaded; return True if any did.

        They may start only once every member has reached the boundary at which that state was saved.
        Until then, a sum of gradients that the state includes could still be lost, and be computed
        again with a different result.
        """
        plan = self.published
        if plan is None or any(
            max(start.generation, self.progress[peer].generation) < plan.generation
            for peer, start in self.starts.items()
        ):
            return False
        admitted = [peer for peer in self.awaiting_state if peer in plan.members]
        self.starts |= dict.fromkeys(admitted, plan)
        for peer in admitted:
            self.previews.assigned.pop(peer, None)
        # A worker that joins at `prepare` skips nothing, so its state is as good as the first worker's.
        if self.published_at != "prepare":
            self.newcomers |= dict.fromkeys(admitted, self.published_at)
        self.published = None
        return bool(admitted)

    def choose_members(self, workers: Workers, now: float, *, is_starting: bool) -> list[PeerId]:
        """Return the workers for the next plan: the current members that are active, then new ones.

        The members wait for every worker in the plan, so a worker enters it only once it is ready.
        There are two exceptions: the workers of an attempt that ``is_starting``, and one that replaces
        a lost main worker. A worker that can join only at the start of an epoch is listed in `deferred`
        until the others wait there. A spare enters only as such a replacement.
        """
        assert self.plan is not None
        members = [peer for peer in self.plan.members if peer in workers.active]
        deferred = []
        # The order of the members is the order in which they succeed a lost main worker.
        for peer in sorted(self.outside, key=lambda one: workers.active[one].is_tunneled):
            if peer.name in workers.spares and not self._needs_new_main(members):
                continue
            readiness = self._readiness(peer, members, is_starting=is_starting)
            if readiness is None:
                continue
            if readiness == "step" or self.is_holding("epoch_start"):
                members.append(peer)
                self.behind = [name for name in self.behind if name != peer.name]
                continue
            deferred.append(peer)
            has_tried = self.progress[peer].is_deferred or peer.name in self.behind
            if has_tried and peer not in self.deferred:
                workers.journal.record_worker("deferred", peer.name, now)
        self.deferred = deferred
        return members

    def _readiness(
        self, peer: PeerId, members: list[PeerId], *, is_starting: bool
    ) -> Readiness | None:
        """Return the kind of boundary at which a worker may join ``members``, or None if not yet."""
        progress = self.progress[peer]
        if self.handover is not None and peer.name != self.handover.new_main:
            return None
        is_at_prepare = peer not in self.previews.assigned
        if self._needs_new_main(members):
            # A worker with a preview has begun its set-up as an ordinary worker.
            if not is_at_prepare or progress.skipped_setup:
                return None
            return "epoch_start" if progress.is_deferred else "step"
        if is_starting and is_at_prepare and not progress.is_deferred:
            return "step"
        return progress.readiness

    def _needs_new_main(self, members: list[PeerId]) -> bool:
        """Return True if none of ``members`` can be the main worker; see `choose_main`."""
        assert self.plan is not None
        if self.handover is not None:
            return all(peer.name != self.handover.new_main for peer in members)
        if self.appointed is not None:
            return False
        return all(
            self.progress[peer].skipped_setup
            for peer in members
            if peer in (self.plan.main, members[0]) or peer not in self.starts
        )

    def update_previews(self, workers: Workers, *, resumed: bool) -> bool:
        """Provide previews for the workers that stay outside the plan; return True on any change."""
        assert self.plan is not None
        wanted = {
            peer: self.progress[peer].wanted_preview
            for peer in self.outside
            if self.progress[peer].wanted_preview
            and peer not in self.deferred
            and peer.name not in workers.spares
        }
        source = self.plan.source or self.plan.members[0]
        return self.previews.update(wanted, source, resumed=resumed)

    def _assign_roles(
        self, members: list[PeerId], main: PeerId | None, *, waits_for_main: bool
    ) -> MemberPlan:
        """Return the newest plan with these members and their roles, but with the old shares."""
        assert self.plan is not None
        hold: Place | None = "epoch_start" if self.deferred else None
        source = main if main in self.confirmed else members[0]
        restarting = None
        waits_for_main |= self.handover is not None
        if main is None and self.vacancy is not None:
            restarting = self.vacancy.restarting
            if self.vacancy.is_given_up or restarting == source:
                hold = "loop_end"  # the source must get past an epoch's start to save a checkpoint
            elif waits_for_main:
                hold = "epoch_start"
            elif not self.deferred:  # otherwise, one of those fills the vacancy
                hold = "loop_end"
        return self.plan._replace(
            members=members,
            main=main,
            source=source,
            hold=hold,
            restarting=restarting,
            awaits_main=main is None and waits_for_main,
            switch=self.switch,
            main_left_at=self.main_left_at,
            out_of_memory_at=self.out_of_memory_at,
        )

    def revise(
        self,
        members: list[PeerId],
        main: PeerId | None,
        workers: Workers,
        now: float,
        *,
        waits_for_main: bool,
    ) -> bool:
        """Make a new plan if the workers or their roles have changed; return True if so."""
        assert self.plan is not None
        draft = self._assign_roles(members, main, waits_for_main=waits_for_main)
        unused = sorted({*workers.disabled, *workers.spares})
        if draft == self.plan and self.unused == unused:
            return False
        self.unused = unused
        self.publish(draft, self.fitting_microbatches(members, workers, now), workers, now)
        return True

    def fitting_microbatches(self, members: list[PeerId], workers: Workers, now: float) -> int:
        """Return the number of microbatches for a plan with ``members``; see `fit_microbatches`."""
        assert self.plan is not None
        count = self.plan.microbatches
        usable = _usable(members, workers)
        examples = self.examples or count
        return fit_microbatches(workers, usable, count, self.max_microbatches, examples, now)

    def record_step(self, examples: int, max_microbatches: int) -> None:
        """Record a step's number of examples, and the most microbatches into which it can be split.

        A short step, such as an epoch's last, does not lower the recorded values.
        """
        if not examples:
            return
        limit = min(max_microbatches or examples, MAX_TABLE_MICROBATCHES)
        if examples >= self.examples or limit > self.max_microbatches:
            self.max_microbatches = limit
        self.examples = max(self.examples, examples)

    def usable(self, workers: Workers) -> list[Worker]:
        """Return the workers among which a step's microbatches are divided, in the plan's order."""
        return _usable(self.plan.members, workers) if self.plan else []

    def publish(self, draft: MemberPlan, count: int, workers: Workers, now: float) -> None:
        """Make `draft` the current plan, and divide `count` microbatches per step among its workers.

        The workers' shares follow their `planned_speeds`.
        """
        assert self.plan is not None
        is_exact = isinstance(workers.spec, ScriptRunSpec) and not workers.spec.takes_local_steps
        if count != self.plan.microbatches and is_exact:
            message = (
                f"a step now has {pluralize(count, 'microbatch', 'microbatches')}, which changes the "
                f"rounding; set {microbatches_option()} for bit-identical results"
            )
            workers.journal.record_microbatches(count, message, now)
        usable = _usable(draft.members, workers)
        shares = planned_shares(usable, count, (self.examples or count) / count)
        by_peer = {worker.id: share for worker, share in zip(usable, shares, strict=True)}
        shares = [by_peer.get(peer, 0) for peer in draft.members]
        hosts = _host_ranks(draft.members, workers)
        self.plan = draft._replace(generation=self.plan.generation + 1, shares=shares, hosts=hosts)

    def update_link(self, workers: Workers) -> None:
        """Set `link` from the latest measurements of the hosts that share the steps."""
        self.link = workers.slowest_link(self.usable(workers))


def _host_ranks(members: list[PeerId], workers: Workers) -> list[int]:
    """Return `MemberPlan.hosts`. A member that has just been evicted counts as a host of its own."""
    first_ranks: dict[object, int] = {}
    return [
        first_ranks.setdefault(workers.active[peer].host if peer in workers.active else peer, rank)
        for rank, peer in enumerate(members)
    ]


def _usable(members: list[PeerId], workers: Workers) -> list[Worker]:
    """Return the members that may get microbatches.

    Spares are included only if no other member is enabled, and disabled members only if all are
    disabled.
    """
    everyone = [workers.active[peer] for peer in members if peer in workers.active]
    enabled = [worker for worker in everyone if not workers.is_disabled(worker)]
    return [worker for worker in enabled if not workers.is_spare(worker)] or enabled or everyone
