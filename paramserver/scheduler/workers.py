"""The workers of a run: which are active, which were dropped and why, and which are silent.

Times are seconds of a monotonic clock given by the caller as ``now``.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.base.identity import PeerId, stable_name
from paramserver.base.timing import (
    DISCONNECT_GRACE_HEARTBEATS,
    HEARTBEAT_TIMEOUT_FRACTION,
    MIN_DISCONNECT_GRACE,
)
from paramserver.errors import Banned, Evicted
from paramserver.scheduler.journal import Journal
from paramserver.scheduler.state import Worker
from paramserver.scheduler.statistics import Statistics
from paramserver.spec.run import RunSpec

DIVERGENCE_WINDOW = 100
"""Results that are not finite, of two workers within so many steps, end the run."""
MAX_EVICTION_RECORDS = 1024
"""Incarnations that were dropped and are remembered: the oldest are long gone."""


LEFT = "told to leave"
"""The reason that stands for a worker which left in good order."""


class Workers:
    """Workers by incarnation: the ``active`` ones, and why the others were ``dropped``.

    ``pace`` has the seconds that each worker took for the work that it brought last, by name.
    ``journal`` tells people who came and went, and other events of the run.
    """

    def __init__(self, spec: RunSpec, now: float) -> None:
        self._spec = spec
        self.journal = Journal(now)
        self.active: dict[PeerId, Worker] = {}
        self._named: dict[str, PeerId] = {}
        self.dropped: dict[PeerId, str] = {}
        self._barred: set[PeerId] = set()
        self.pace: dict[str, float] = {}
        self._unable: dict[PeerId, str] = {}
        self._strikes: list[tuple[int, float, str, str]] = []
        self._alone_since = now

    def __repr__(self) -> str:
        return f"<Workers: {len(self.active)} active, {len(self.dropped)} dropped>"

    # Joining and leaving

    def raise_if_evicted(self, who: PeerId) -> None:
        """Raise `refusal` if this incarnation was dropped."""
        if who in self.dropped:
            raise self.refusal(who)

    def refusal(self, who: PeerId) -> Evicted:
        """Return the error for an incarnation that was dropped; Barred if that was its own fault."""
        text = f"{who.name} was dropped from run {self._spec.name} ({self.dropped[who]})"
        if who in self._barred:
            return Banned(f"{text}: start it again to join anew")
        return Evicted(text)

    def hear(self, who: PeerId, now: float) -> None:
        """Note that a worker is alive.

        Raises:
            Evicted: this incarnation was dropped.
        """
        self.raise_if_evicted(who)
        if who in self.active:
            self.active[who].hear(now)

    def record_preparing(self, who: PeerId, activity: str, now: float) -> None:
        """Record a heartbeat of a worker that has yet to join; the run keeps waiting for it."""
        self._alone_since = now

    def earlier(self, who: PeerId) -> PeerId | None:
        """Return the active incarnation that a worker replaces by joining, None if there is none.

        Raises:
            Barred: a later incarnation is active already.
        """
        other = self._named.get(who.name)
        if other is not None and other.incarnation > who.incarnation:
            raise Banned(f"{who} was replaced by the later incarnation {other}")
        return other

    def add(
        self, who: PeerId, device: str, kind: str, now: float, *, step: int, trained: float
    ) -> Worker:
        """Add a worker that begins at ``step``, after ``trained`` seconds of training."""
        worker = self.active[who] = Worker(
            who, device, joined=now, heard=now, step=step, kind=kind, trained=trained
        )
        self._named[who.name] = who
        rejoined = any(other.name == who.name for other in self.dropped)
        self.journal.record_worker("recovered" if rejoined else "joined", who.name, now)
        return worker

    def go_on(self, trained: float) -> None:
        """Let all workers begin after ``trained`` seconds of training: those of earlier attempts."""
        for worker in self.active.values():
            worker.trained = trained

    def remove(self, who: PeerId, reason: str, now: float, *, bar: bool) -> Worker | None:
        """Drop an incarnation and return it, None if it was not active; see `Run.drop`."""
        worker = self.active.pop(who, None)
        if worker is not None:
            self.dropped[who] = reason
            del self._named[who.name]
            if reason == LEFT:
                self.journal.record_worker("left", who.name, now)
            else:
                self.journal.record_worker("evicted", who.name, now, reason)
            if bar:
                self._barred.add(who)
            if len(self.dropped) > MAX_EVICTION_RECORDS:
                oldest = next(iter(self.dropped))
                del self.dropped[oldest]
                self._barred.discard(oldest)
            if not self.active:
                self._alone_since = now
        return worker

    def is_eligible(self, worker: Worker) -> bool:
        """Return True if a worker is not late, or if every other is late too."""
        return worker.late is None or all(one.late is not None for one in self.active.values())

    def reliable(self) -> list[PeerId]:
        """Return the active workers that are not late; all of them if every one is."""
        found = [who for who, worker in self.active.items() if worker.late is None]
        return found or list(self.active)

    # Silence

    def connection_lost(self, who: PeerId, now: float) -> None:
        """Note that a worker's connection ended. It is silent unless it is heard of soon."""
        worker = self.active.get(who)
        if worker is not None:
            worker.disconnected = now

    def departed(self, who: PeerId) -> None:
        """Note that a worker's peer lost its slices to others: less silence proves its death."""
        if who in self.active:
            self.active[who].departed = True

    @property
    def silence(self) -> float:
        """The seconds of silence after which a worker is dropped."""
        return HEARTBEAT_TIMEOUT_FRACTION * self._spec.timeout

    def silent(self, now: float) -> Iterable[tuple[PeerId, str]]:
        """Yield the workers that were silent for too long, with the reason to drop them."""
        grace = max(
            MIN_DISCONNECT_GRACE, DISCONNECT_GRACE_HEARTBEATS * self._spec.heartbeat_interval
        )
        for who, worker in list(self.active.items()):
            ended, departed = worker.disconnected, worker.departed
            if ended is not None and now - ended > (0 if departed else grace):
                since = now - ended
                yield who, f"its connection ended {since:.1f} s ago, and it was not heard of since"
            elif now - worker.heard > (grace if departed else self.silence):
                yield who, f"not heard of for {now - worker.heard:.1f} s"

    def waits_for(self, now: float) -> str | None:
        """Return what a run without workers waits for; None if it has some."""
        if self.active:
            return None
        left = max(self._spec.recovery_timeout - (now - self._alone_since), 0.0)
        return f"a worker: there is none now, and the run ends without one in {left:.0f} s"

    # Failures that end the run

    def abandoned(self, now: float) -> str | None:
        """Return an error if the run has had no worker for ``recovery_timeout`` seconds."""
        if self.active or now - self._alone_since <= self._spec.recovery_timeout:
            return None
        last = {who.name: why for who, why in self.dropped.items()}
        gone = "; ".join(f"{name}: {why}" for name, why in last.items())
        return (
            f"no worker for {self._spec.recovery_timeout:g} s ({gone or 'none ever joined'}): "
            "start one with `paramserver worker`, or raise cluster.recovery_timeout"
        )

    def record_fatal_error(self, who: PeerId, reason: str) -> str | None:
        """Note that a dropped worker cannot work; return an error if none is left that can.

        Other workers may still be loading their data. So the run fails only once as many workers as it
        began with have said that they cannot work.
        """
        self._unable[who] = reason
        enough = max(self._spec.workers, self._spec.min_workers)
        # A worker that was started again is the same one.
        if self.active or len({one.name for one in self._unable}) < enough:
            return None
        reasons = "; ".join(f"{who.name}: {why}" for who, why in self._unable.items())
        return f"no worker can work on this run: {reasons}"

    def record_non_finite(
        self, worker: Worker, reason: str, statistics: Statistics, now: float
    ) -> str | None:
        """Note that a worker's result was not finite; return an error if that means divergence.

        It does if another worker had one in the last steps, or if there is no other. One that was
        started again after its first is no other: its device may be at fault.
        """
        step, section = statistics.steps, "train" if statistics.pretrained is None else "pretrain"
        name, told = stable_name(worker.id.name), f"{worker.id.name}: {reason}"
        others = [
            why
            for at, when, other, why in self._strikes
            if step - at <= DIVERGENCE_WINDOW and (other != name or worker.joined < when)
        ]
        self._strikes.append((step, now, name, told))
        alone = self._spec.min_workers == 1 and all(known == worker.id for known in self.active)
        if not others and not alone:
            return None
        return (
            f"training diverged at step {step}: {'; '.join([*others, told])}: lower "
            f"{section}.learning_rate, or look for values out of range in the data"
        )
