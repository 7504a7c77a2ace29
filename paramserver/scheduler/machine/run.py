"""The state that every kind of run has: its workers, journal, statistics, checkpoints and outcome.

The scheduler never reads a clock: callers pass monotonic time in seconds as `now`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Annotated, Any

from pydantic import ConfigDict, PlainSerializer, PlainValidator, with_config

from paramserver.base import PeerId
from paramserver.config import Phase, RunSpec
from paramserver.errors import ParamserverError
from paramserver.scheduler.gaps import Gap
from paramserver.scheduler.machine.instructions import EvictWorker, Instruction
from paramserver.scheduler.machine.progress import SavedProgress
from paramserver.scheduler.machine.saved import SavedTotals, convert
from paramserver.scheduler.messages import BestWeights, DriftReport
from paramserver.scheduler.run_document import (
    EvictionCause,
    Metrics,
    SpeedDocument,
    Validations,
)
from paramserver.scheduler.state.journal import Journal
from paramserver.scheduler.state.records import Checkpoints, Safeguard, Worker
from paramserver.scheduler.state.serialization import Spec
from paramserver.scheduler.state.spares import SpareReview
from paramserver.scheduler.state.statistics import PushTotals, Statistics, Totals
from paramserver.scheduler.state.workers import Eviction, Workers

_CONFIG = ConfigDict(
    extra="forbid", ser_json_bytes="base64", val_json_bytes="base64", ser_json_inf_nan="constants"
)


@dataclass(frozen=True, kw_only=True)
class Details:
    """The part of a run's status that depends on its kind; see `RunDocument` and `Directive`.

    The defaults describe a run that lacks the feature.
    """

    consistency: str
    step: int
    final_step: int | None
    validation: Validations
    pretraining: str | None = None
    test_metrics: Metrics = field(default_factory=dict)
    pushes: PushTotals = field(default_factory=PushTotals)
    staleness_bound: int | None = None
    local_steps: int | None = None
    waits_for: str | None = None
    deferred: list[str] = field(default_factory=list)
    main_gaps: list[Gap] = field(default_factory=list)
    not_bit_identical: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    turned_away: dict[str, str] = field(default_factory=dict)
    save_best: BestWeights | None = None
    lost: bool = False


@with_config(_CONFIG)
@dataclass(init=False, repr=False, kw_only=True)
class BaseRun(ABC):
    """The state that `TableRun` and `ScriptRun` share.

    A joining replica receives a run's whole state as a snapshot; a checkpoint stores only `progress`.

    Attributes:
        spec: The run's spec.
        batch_size: Current minibatch size.
        kinds: Kinds of device that have worked on the run, over all attempts.
        workers: Membership and failure detection.
        statistics: Counters, metrics and training time.
        checkpoints: The latest checkpoint that was requested, and the latest that was written.
        safeguard: Whether the checkpoints would survive the only host in use.
        spare_review: The state of the policy that sets workers aside.
        instructions: Output of the event being handled; not serialized.
        phase: Current phase.
        status: "running", "done", "stopped" or "failed".
        error: Why the run failed.
        cause: The name of the class of that error.
        exit_code: Exit code for the driver.
        revision: Incremented on every user-visible change.
        commands: Number of events handled.
        time: Time of the last event.
        review_due: Time of the next review of the run's speed.
        reviewed_step: The step at which the shares were last reviewed.
        explanations: The recent explanations of the speed of the hosts in use, the newest last.
        explanation_due: The training time at which the next one is built.
        drift: The latest that a worker has reported.
        has_advised: Whether a hint has given an explanation's advice in this attempt.
        has_stalled_worker: Whether the last tick has spared a worker that makes no progress, because
            the shards were in doubt. The service then probes them, and ticks again if they all respond.
        is_moving: Whether the leader has yet to finish moving the run's replicas or reducers.
        hosts_in_use: The number of hosts in use when the spares last changed. A loss does not lower it,
            because the leader would take that as permission to keep fewer replicas.
        stop_reason: Why the user stopped the run.
        snapshot: The result of `progress` that was saved for the last checkpoint request.
    """

    spec: Spec[RunSpec]
    batch_size: int
    kinds: set[str]
    workers: Workers
    statistics: Statistics
    checkpoints: Checkpoints
    safeguard: Safeguard
    spare_review: SpareReview
    instructions: Annotated[
        list[Instruction], PlainValidator(lambda _: []), PlainSerializer(lambda _: None)
    ]
    phase: Phase = Phase.INITIALIZE
    status: str = "running"
    error: str | None = None
    cause: str | None = None
    exit_code: int = 0
    revision: int = 0
    commands: int = 0
    time: float = 0.0
    review_due: float = 0.0
    reviewed_step: int = 0
    explanations: tuple[SpeedDocument, ...] = ()
    explanation_due: float = 0.0
    drift: DriftReport | None = None
    has_advised: bool = False
    has_stalled_worker: bool = False
    is_moving: bool = False
    hosts_in_use: int = 0
    stop_reason: str | None = None
    snapshot: dict[str, Any] | None = None

    def __init__(
        self, spec: RunSpec, statistics: Statistics, now: float, *, worker_command: str
    ) -> None:
        self.spec = spec
        self.statistics = statistics
        self.kinds = set()
        self.workers = Workers(spec, Journal(now), now, worker_command)
        self.checkpoints = Checkpoints()
        self.safeguard = Safeguard()
        self.spare_review = SpareReview()
        self.instructions = []

    def __repr__(self) -> str:
        return (
            f"<{type(self).__name__} {self.spec.name}: {self.phase.value}, {self.status}, "
            f"step {self.statistics.steps}, "
            f"{self.statistics.examples} examples, {len(self.workers.active)} workers>"
        )

    @property
    def journal(self) -> Journal:
        """The user-visible events of this attempt."""
        return self.workers.journal

    @property
    def finished(self) -> bool:
        """True if the run has ended."""
        return self.phase is Phase.FINISHED

    @property
    def stopped_because(self) -> str | None:
        """Why the run is ending early, or None if nothing has stopped it."""
        return self.stop_reason

    @property
    def waits_for_driver(self) -> bool:
        """True if nothing happens until the driver acts."""
        return self.finished

    @property
    def unfenced(self) -> Collection[PeerId]:
        """The evicted workers whose examples cannot be reassigned until the shards reject them."""
        return ()

    @property
    @abstractmethod
    def microbatches(self) -> int:
        """The current number of microbatches per step."""

    @property
    @abstractmethod
    def max_microbatches(self) -> int:
        """The most microbatches that a step can have, if their number is elastic."""

    @abstractmethod
    def details(self) -> Details:
        """Return the part of the status that depends on the kind of run."""

    @property
    def stride(self) -> int:
        """The number of examples in one step."""
        return self.batch_size

    def seconds(self, now: float) -> float:
        """Return the training time so far in seconds."""
        return self.statistics.seconds(now)

    def reschedule(self) -> None:
        """Record a change that may affect what the workers must do."""
        self.revision += 1

    # Spares

    @property
    def may_have_spares(self) -> bool:
        """False if the number of workers is part of the run's algorithm."""
        return True

    def set_spares(self, spares: dict[str, str], now: float) -> None:
        """Replace the run's spares. ``spares`` has the reason for each, by the worker's name."""
        self.workers.spares = spares
        seen = self.spare_review.seen  # it also has the workers that are restarting
        hosts = {host for name, (host, _) in seen.items() if name not in spares}
        self.hosts_in_use = len(hosts | {worker.host for worker in self.workers.in_use})
        self.reschedule()

    @property
    def main_worker(self) -> str | None:
        """The name of a script's main worker, if there is one."""
        return None

    @property
    def has_main_code(self) -> bool:
        """True if a script's main worker runs code that the other workers skip."""
        return False

    @property
    def required_workers(self) -> frozenset[str]:
        """The names of the workers that cannot be set aside at present."""
        return frozenset()

    @property
    def is_switching(self) -> bool:
        """True while workers or their data are on the move, so that steps are not typical."""
        return self.is_moving

    # Phases

    def start_training(self, now: float) -> None:
        """Start training and its clock, unless the run has started already."""
        if self.phase is Phase.INITIALIZE:
            self.journal.record_phase(Phase.TRAIN, "training started", now)
            self.statistics.start(now)
            self._continue_training(now)

    def _continue_training(self, now: float) -> None:
        self.phase = Phase.TRAIN
        self.reschedule()

    def finish(self, status: str, now: float) -> None:
        """End the run with ``status``, unless it has already ended."""
        if self.finished:
            return
        if self.statistics.started is not None and self.statistics.ended is None:
            self.statistics.ended = now
        self.phase = Phase.FINISHED
        self.status = status
        self.journal.record_phase(self.phase, f"run {status}", now)
        self.reschedule()

    def fail(self, error: ParamserverError, now: float) -> None:
        """End the run with an error, unless it has already ended."""
        if not self.finished:
            self.error = error.text
            self.cause = error.cause
            self.exit_code = error.exit_code
            self.finish("failed", now)

    def stop(self, reason: str, now: float) -> None:
        """Ask the run to stop gracefully. It ends at once if no worker is training."""
        if self.finished or self.stop_reason is not None:
            return
        self.stop_reason = reason
        self.revision += 1
        if self.phase is Phase.INITIALIZE or not self.workers.enabled_count:
            self.finish("stopped", now)

    # Checkpoints

    @abstractmethod
    def progress(self, now: float) -> dict[str, Any]:
        """Return the part of the run's state that a checkpoint saves, as JSON-compatible values."""

    def _save_shared(self, now: float) -> SavedProgress:
        """Return the part of `progress` that every kind of run saves."""
        return SavedProgress(
            **vars(convert(self.statistics, SavedTotals)),
            disabled=sorted(self.workers.disabled),
            microbatches=self.microbatches,
            seconds=self.seconds(now),
            kinds=sorted(self.kinds),
        )

    def _restore_shared(self, saved: SavedProgress, now: float) -> None:
        """Restore what every kind of run saves: its statistics, training time and disabled workers."""
        vars(self.statistics).update(vars(convert(saved, Totals)))
        self.kinds.update(saved.kinds)
        self.statistics.start(now, elapsed=saved.seconds)
        for worker in self.workers.active.values():
            worker.seconds_at_join = saved.seconds  # its throughput excludes earlier attempts
        self.journal.record_phase(Phase.TRAIN, f"training resumed after {saved.seconds:.0f} s", now)
        for name in saved.disabled:
            self.workers.disable(name, now)

    # Eviction

    def evict(
        self,
        peer: PeerId,
        reason: str,
        now: float,
        *,
        cause: EvictionCause = "failed",
        ban: bool = False,
    ) -> None:
        """Remove a failed or departing worker from the run.

        The worker may rejoin as a new incarnation, unless `ban` tells it to exit.
        """
        worker = self.workers.remove(peer, Eviction(cause, reason), now, ban=ban)
        if worker is None:
            return
        self.reschedule()
        self.instructions.append(EvictWorker(peer, self.workers.eviction_error(peer)))
        self._after_eviction(worker, cause, now)

    def _after_eviction(self, worker: Worker, cause: EvictionCause, now: float) -> None:
        """End a stopping run that has lost its last worker."""
        if self.stop_reason is not None and not self.workers.enabled_count:
            self.finish("stopped", now)
