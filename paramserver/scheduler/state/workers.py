"""Worker membership of a run: joins, heartbeats, failure detection and evictions."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from paramserver.base import (
    DISCONNECT_GRACE_HEARTBEATS,
    HEARTBEAT_TIMEOUT_FRACTION,
    MIN_DISCONNECT_GRACE,
    PeerId,
    stable_name,
)
from paramserver.config import RunSpec
from paramserver.errors import Banned, Evicted, ModelTooLarge, NoContact, NoWorkers, UserError
from paramserver.scheduler.advice import learning_rate_key
from paramserver.scheduler.messages import KnownAnswer, LinkSpeed
from paramserver.scheduler.run_document import EvictionCause
from paramserver.scheduler.state.journal import Journal
from paramserver.scheduler.state.records import Worker
from paramserver.scheduler.state.serialization import Peer, Spec
from paramserver.scheduler.state.statistics import TableStatistics

DIVERGENCE_WINDOW = 100
"""The run has diverged if two workers report non-finite results within this many steps."""
MAX_EVICTION_RECORDS = 1024
"""Number of evicted incarnations to remember; older ones have long since exited."""
MAX_ACTIVITY_CHARS = 200
MAX_PREPARATION = 3600.0
"""The most seconds by which preparing workers can extend `recovery_timeout`. The limit is needed
because a worker may hang, or crash repeatedly, while it prepares.
"""
PREPARING_NOTICE_AFTER = 3.0
"""Seconds that a worker prepares before the journal first mentions it. Later notices come at doubling
intervals.
"""


@dataclass(frozen=True, slots=True)
class Eviction:
    """Why a worker was removed from a run. Decisions use ``cause``, and people read ``reason``."""

    cause: EvictionCause
    reason: str

    def __str__(self) -> str:
        if self.cause == "not_admitted":
            return f"not admitted: {self.reason}"
        return self.reason


@dataclass(frozen=True, slots=True)
class FatalError:
    """Why a worker cannot work on a run: the cause of its error, if it has sent one, and the text."""

    cause: str | None
    reason: str


@dataclass(slots=True)
class WorkerPreparation:
    """What a worker is doing before it joins the run, and when it was first and last heard from."""

    activity: str
    first_seen: float
    last_seen: float
    notice_after: float = PREPARING_NOTICE_AFTER


@dataclass
class Workers:
    """The active and evicted workers of a run, keyed by incarnation.

    Attributes:
        spec: The run's spec.
        journal: User-visible log of joins, evictions and other events of the run.
        empty_since: Time at which the run started or last lost its only enabled worker.
        command: The command with which a user starts a worker for the run.
        active: Active workers, in join order.
        preparing: Workers that are compiling kernels or loading data, by name.
        last_preparing: Time of the latest heartbeat of any preparing worker.
        by_name: The active incarnation of each worker name.
        evicted: The evictions, oldest first.
        earlier_examples: The examples of the incarnations that have left, by the name of each entry
            of ``evicted``.
        banned: Evicted workers that were at fault and must not rejoin automatically.
        devices: The first two combinations of a host and a kind of device that have joined.
        too_few_since: The time since which fewer workers share a step than it has microbatches.
        task_seconds: Duration of each worker's last task, by name.
        fatal_errors: Why each failed worker cannot work on this run.
        non_finite: (step, time, stable worker name, message) of each NaN or infinite result.
        disabled: Names of the workers that get no work. They stay active, and may rejoin.
        spares: Why each spare was set aside, by name. An entry outlasts a restart of its worker.
        hosts: The host of each worker that has joined, by name.
        links: The newest measurement of each host's link, by `Worker.host`.
        answers: Each worker's first answer to the known-answer test, by name, unless it was outvoted.
    """

    spec: Spec[RunSpec] = field(repr=False)
    journal: Journal
    empty_since: float
    command: str
    active: dict[Peer, Worker] = field(default_factory=dict)
    preparing: dict[str, WorkerPreparation] = field(default_factory=dict)
    last_preparing: float = 0.0
    by_name: dict[str, Peer] = field(default_factory=dict)
    evicted: dict[Peer, Eviction] = field(default_factory=dict)
    earlier_examples: dict[str, int] = field(default_factory=dict)
    banned: set[Peer] = field(default_factory=set)
    devices: set[str] = field(default_factory=set)
    too_few_since: float | None = None
    task_seconds: dict[str, float] = field(default_factory=dict)
    fatal_errors: dict[Peer, FatalError] = field(default_factory=dict)
    non_finite: list[tuple[int, float, str, str]] = field(default_factory=list)
    disabled: set[str] = field(default_factory=set)
    spares: dict[str, str] = field(default_factory=dict)
    hosts: dict[str, str] = field(default_factory=dict)
    links: dict[str, LinkSpeed] = field(default_factory=dict)
    answers: dict[str, KnownAnswer] = field(default_factory=dict)

    @property
    def enabled(self) -> list[Worker]:
        """The active workers that are not disabled, in join order."""
        return [worker for peer, worker in self.active.items() if peer.name not in self.disabled]

    @property
    def are_mixed(self) -> bool:
        """True if the workers have been on several hosts, or have had several kinds of device."""
        return len(self.devices) > 1

    @property
    def enabled_count(self) -> int:
        """The number of enabled workers. It is faster than ``len(enabled)`` for many workers."""
        return len(self.active) - sum(name in self.by_name for name in self.disabled)

    @property
    def in_use(self) -> list[Worker]:
        """The enabled workers that are not spares, in join order."""
        return [worker for worker in self.enabled if not self.is_spare(worker)]

    @property
    def spare_hosts(self) -> set[str]:
        """The hosts that have a spare, even one that is restarting, and no worker in use."""
        hosts = {self.hosts[name] for name in self.spares if name in self.hosts}
        return hosts - {worker.host for worker in self.in_use}

    def slowest_link(self, among: Iterable[Worker]) -> LinkSpeed | None:
        """Return the worst figures of these workers' links, or None if unknown or on a single host."""
        hosts = {worker.host for worker in among}
        links = [self.links[host] for host in hosts if host in self.links]
        if not links or len(hosts) < 2:
            return None
        return LinkSpeed(max(link.byte for link in links), max(link.round_trip for link in links))

    def is_spare(self, worker: Worker) -> bool:
        """Return True if the run has set a worker aside, so that no step should wait for it."""
        return worker.id.name in self.spares

    def is_disabled(self, worker: Worker) -> bool:
        """Return True if an operator has disabled a worker's name."""
        return worker.id.name in self.disabled

    def disable(self, name: str, now: float) -> None:
        """Stop giving work to the worker called `name`. The caller reassigns its current tasks."""
        self.disabled.add(name)
        self.journal.record_worker("disabled", name, now)
        if not self.enabled_count:  # only after a resume
            self.empty_since = now

    # Joining and leaving

    def raise_if_evicted(self, peer: PeerId) -> None:
        """Raise `Evicted` if this incarnation was evicted."""
        if peer in self.evicted:
            raise self.eviction_error(peer)

    def has_left_for(self, peer: PeerId, cause: EvictionCause) -> bool:
        """Return True if a worker was removed from the run for this cause."""
        return peer in self.evicted and self.evicted[peer].cause == cause

    def eviction_error(self, peer: PeerId) -> Evicted:
        """Return the error to send to an evicted worker: `Banned` if the worker was at fault."""
        if self.has_left_for(peer, "switching"):
            return Evicted(f"{peer.name} pauses in run {self.spec.name} ({self.evicted[peer]})")
        text = f"{peer.name} was evicted from run {self.spec.name} ({self.evicted[peer]})"
        return Banned(f"{text}: restart it to rejoin") if peer in self.banned else Evicted(text)

    def record_heartbeat(self, peer: PeerId, now: float) -> None:
        """Record that a worker is alive.

        Raises:
            Evicted: This incarnation was evicted.
        """
        self.raise_if_evicted(peer)
        if peer in self.active:
            self.active[peer].mark_alive(now)

    def record_preparing(self, peer: PeerId, activity: str, now: float) -> None:
        """Record a heartbeat of a worker that has yet to join; the run keeps waiting for it."""
        self.last_preparing = now
        self.preparing = self.live_preparations(now)
        state = self.preparing.setdefault(peer.name, WorkerPreparation(activity, now, now))
        state.activity = activity[:MAX_ACTIVITY_CHARS]
        state.last_seen = now
        elapsed = now - state.first_seen
        if elapsed >= state.notice_after and peer.name not in self.spares:
            state.notice_after = 2 * elapsed
            reason = f"{state.activity} ({elapsed:.0f} s so far)"
            self.journal.record_worker("preparing", peer.name, now, reason)

    def live_preparations(self, now: float) -> dict[str, WorkerPreparation]:
        """Return the workers that have yet to join and still send heartbeats, by name."""
        return {
            name: state
            for name, state in self.preparing.items()
            if now - state.last_seen <= self.heartbeat_timeout
        }

    def add(self, worker: Worker) -> None:
        """Register a worker that has joined."""
        self.active[worker.id] = worker
        self.by_name[worker.id.name] = worker.id
        name = worker.id.name
        self.hosts[name] = worker.host
        self.preparing.pop(name, None)
        if not self._is_switching(name):
            rejoined = any(other.name == name for other in self.evicted)
            self.journal.record_worker(
                "recovered" if rejoined else "joined", name, worker.joined_at
            )

    def _is_switching(self, name: str) -> bool:
        """Return True if the worker ``name`` last left the run for a planned restart, not a failure."""
        causes = [why.cause for peer, why in self.evicted.items() if peer.name == name]
        return causes[-1:] == ["switching"]

    def remove(self, peer: PeerId, eviction: Eviction, now: float, *, ban: bool) -> Worker | None:
        """Remove a worker from the active workers, record why, and return its record.

        The result is None if the worker was not active. With `ban`, the worker may not rejoin.
        """
        worker = self.active.pop(peer, None)
        if worker is not None:
            self.evicted[peer] = eviction
            del self.by_name[peer.name]
            earlier = self.earlier_examples.get(peer.name, 0)
            self.earlier_examples[peer.name] = earlier + worker.examples
            if eviction.cause == "left":
                self.journal.record_worker("left", peer.name, now)
            elif eviction.cause == "not_admitted":
                self.journal.record_worker("rejected", peer.name, now, eviction.reason)
            elif eviction.cause != "switching":
                self.journal.record_worker("evicted", peer.name, now, eviction.reason)
            if ban:
                self.banned.add(peer)
            if len(self.evicted) > MAX_EVICTION_RECORDS:
                oldest = next(iter(self.evicted))
                del self.evicted[oldest]
                self.banned.discard(oldest)
                if all(other.name != oldest.name for other in self.evicted):
                    self.earlier_examples.pop(oldest.name, None)
            if not self.is_disabled(worker) and not self.enabled_count:
                self.empty_since = now
        return worker

    def is_eligible(self, worker: Worker) -> bool:
        """Return True if a worker may get tasks; see `eligible`."""
        if self.is_disabled(worker):
            return False
        if worker.straggling is None and not self.is_spare(worker):
            return True
        return worker.id in self.eligible()

    def eligible(self) -> list[PeerId]:
        """Return the workers in use that are not stragglers.

        If there is none, the spares are returned, and failing that the stragglers, so that the run can
        go on.
        """
        enabled = self.enabled
        healthy = [worker for worker in enabled if worker.straggling is None]
        in_use = [worker for worker in healthy if not self.is_spare(worker)]
        return [worker.id for worker in in_use or healthy or enabled]

    # Failure detection

    def connection_lost(self, peer: PeerId, now: float) -> None:
        """Record that a worker's connection closed; it is evicted unless it reconnects soon."""
        if peer in self.active:
            self.active[peer].disconnected_at = now

    def suspect(self, peer: PeerId) -> None:
        """Mark a worker as probably dead, because its peer was removed from the replica chains.

        A suspected worker is evicted after a shorter heartbeat timeout.
        """
        if peer in self.active:
            self.active[peer].suspected = True

    @property
    def heartbeat_timeout(self) -> float:
        """Seconds without any message after which a worker is evicted."""
        return HEARTBEAT_TIMEOUT_FRACTION * self.spec.timeout

    def responds(self, worker: Worker, now: float) -> bool:
        """Return False if a worker has probably died, or has missed several heartbeats."""
        return not worker.is_doubtful and now - worker.last_seen < self.heartbeat_timeout / 2

    def timed_out(self, now: float) -> Iterable[tuple[PeerId, str]]:
        """Yield the workers that are presumed dead, each with the eviction reason."""
        interval = self.spec.heartbeat_interval
        grace = max(MIN_DISCONNECT_GRACE, DISCONNECT_GRACE_HEARTBEATS * interval)
        for peer, worker in list(self.active.items()):
            closed = worker.disconnected_at
            suspected = worker.suspected
            if closed is not None and now - closed > (0 if suspected else grace):
                yield peer, "connection closed, and no heartbeat followed"
            elif now - worker.last_seen > (grace if suspected else self.heartbeat_timeout):
                yield peer, f"no heartbeat for {now - worker.last_seen:.1f} s"

    def waits_for(self, now: float) -> str | None:
        """Describe what a run without enabled workers is waiting for; return None if it has any."""
        if self.enabled_count:
            return None
        for name, state in self.live_preparations(now).items():
            return f"a worker: {name} is {state.activity}"
        left = max(self._join_deadline - now, 0.0)
        if self.active:
            return f"an enabled worker: the run fails in {left:.0f} s unless you {self._remedy}"
        return f"a worker: the run fails if none joins within {left:.0f} s"

    # Failures that end the run

    @property
    def _remedy(self) -> str:
        """The advice that tells a user how to get an enabled worker for this run."""
        if self.active:
            return f"run `paramserver runs set workers.{next(iter(self.active)).name}.enabled=true`"
        return f"start one with `{self.command}`"

    @property
    def _join_deadline(self) -> float:
        """The time at which a run without enabled workers fails."""
        extension = min(max(self.last_preparing - self.empty_since, 0.0), MAX_PREPARATION)
        return self.empty_since + extension + self.spec.recovery_timeout

    def no_workers_error(self, now: float) -> NoWorkers | None:
        """Return an error if the run has had no worker for `recovery_timeout` seconds."""
        if now <= self._join_deadline or self.enabled_count:
            return None
        latest = {peer.name: str(eviction) for peer, eviction in self.evicted.items()}
        latest |= {name: f"still {state.activity}" for name, state in self.preparing.items()}
        latest |= {peer.name: "disabled" for peer in self.active}
        reasons = "; ".join(f"{name}: {reason}" for name, reason in latest.items())
        waited = self._join_deadline - self.empty_since
        problem = f"no worker for {waited:.0f} s"
        advice = f"{self._remedy}, or raise cluster.recovery_timeout"
        if not latest:
            return NoContact(f"{problem} (none has reached the run's scheduler): {advice}")
        return NoWorkers(f"{problem} ({reasons}): {advice}")

    def record_fatal_error(self, peer: PeerId, error: FatalError) -> UserError | None:
        """Record why an evicted worker cannot work; return an error if the run must fail.

        Other workers may still be loading their data, so the run fails only after as many workers
        as it started with have reported a fatal error.
        """
        self.fatal_errors[peer] = error
        names = {other.name for other in self.fatal_errors}  # a restarted worker counts once
        if self.active or len(names) < max(self.spec.workers, self.spec.min_workers):
            return None
        reasons = "; ".join(
            f"{other.name}: {why.reason}" for other, why in self.fatal_errors.items()
        )
        text = f"no worker can work on this run: {reasons}"
        if any(why.cause == ModelTooLarge.__name__ for why in self.fatal_errors.values()):
            return ModelTooLarge(text)
        return UserError(text)

    def record_non_finite(
        self, worker: Worker, reason: str, statistics: TableStatistics, now: float
    ) -> str | None:
        """Record a NaN or infinite result; return an error message if training has diverged.

        Training has diverged if the worker's device has passed the known-answer test afterward. In a
        run without that test, it has if another worker recently had such a result, or if this is the
        only worker. A restart of the same worker does not count as another: its device may be faulty.
        """
        step = statistics.steps
        rate = learning_rate_key(statistics.spec, pretraining=statistics.pretrained is not None)
        name = stable_name(worker.id.name)
        is_tested = worker.id.name in self.answers
        message = f"{'a worker' if is_tested else worker.id.name}: {reason}"
        others = [
            text
            for at_step, at_time, other, text in self.non_finite
            if step - at_step <= DIVERGENCE_WINDOW and (other != name or worker.joined_at < at_time)
        ]
        self.non_finite.append((step, now, name, message))
        alone = self.spec.min_workers == 1 and all(other is worker for other in self.enabled)
        if not (others or alone or is_tested):
            return None
        device = "" if others or len(self.answers) > 1 else ", and that device"
        return (
            f"training diverged at step {step}: {'; '.join([*others, message])}: lower "
            f"{rate}, or check the data for out-of-range values{device}"
        )
