"""Snapshots: a run's state as plain values, to be stored in a checkpoint and restored later.

A snapshot in bsp is the state between two steps. In ssp and asp it may be taken at any time: what is
lent and not reported counts as not done, and is lent again after the restore. Floats keep every bit,
because JSON text written by Python reads back as the same number.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Annotated

from pydantic import Field, field_validator, model_validator

from paramserver.base.histogram import Histogram
from paramserver.base.identity import Consistency
from paramserver.config.untrusted import parse_strict
from paramserver.errors import BadCheckpoint, InvalidDocument
from paramserver.scheduler.run import FORMAT, Run
from paramserver.scheduler.state import MAX_POINTS, Curve, MetricSums
from paramserver.spec.run import MAX_EXAMPLES, MAX_METRICS, MetricName
from paramserver.spec.table import FrozenModel

Count = Annotated[int, Field(ge=0, le=1 << 53)]
Number = Annotated[float, Field(allow_inf_nan=False)]
SavedMetrics = Annotated[dict[MetricName, Number], Field(max_length=MAX_METRICS)]
SavedSums = tuple[Count, SavedMetrics]
"""A number of examples, and the sums of their metrics by name."""
SavedPoint = tuple[Count, Number, Count, SavedMetrics]
"""A point of a curve: the run's examples, its learning rate, and the point's `SavedSums`."""
SavedCurve = tuple[
    Annotated[int, Field(gt=0)], Count, Annotated[list[SavedPoint], Field(max_length=MAX_POINTS)]
]


class _SavedValidation(FrozenModel):
    epoch: Count
    steps: Count
    metrics: SavedMetrics


class _EarlyStopping(FrozenModel):
    best: _SavedValidation | None
    last: _SavedValidation | None
    since: Count


class _Leases(FrozenModel):
    """``undone`` has (epoch, start, stop), ``epochs`` has (epoch, lent, done)."""

    next: Count
    undone: list[tuple[Count, Count, Count]]
    epochs: list[tuple[Count, Count, SavedSums]]

    def contradiction(self, examples: int, epochs_done: int) -> str | None:
        """Return what does not fit in epochs of so many examples, None if all does."""
        left = Counter[int]()
        for epoch, start, stop in self.undone:
            if not start < stop <= examples:
                return f"{start} to {stop} is no range of an epoch"
            left[epoch] += stop - start
        for epoch, lent, done in self.epochs:
            whole = lent == examples if epoch < self.next else lent < examples
            if epoch > self.next or not whole or lent != done[0] + left.pop(epoch, 0):
                return f"epoch {epoch} does not add up"
        earlier = {epoch for epoch, _, _ in self.epochs if epoch < self.next}
        if left or epochs_done != self.next - len(earlier):
            return "the epochs done are not those that were lent"
        return None


class RunState(FrozenModel):
    """The state that `Run.progress` returns.

    A manifest's checksum finds damage, not intent: a state that contradicts itself would leave a run
    that waits for examples that were never lent.
    """

    format: Count
    consistency: Consistency
    examples_an_epoch: Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]
    batch_size: Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]
    step: Count
    epoch: Count
    position: Count
    epochs_done: Count
    steps: Count
    examples: Count
    repeated_examples: Count
    pushes: tuple[Count, Count, Count]
    versions: tuple[Count, Count]
    staleness: tuple[list[tuple[Count, Count]], Count, Count, Count]
    last_epoch: SavedSums
    epoch_sums: SavedSums
    leases: _Leases
    early_stopping: _EarlyStopping
    total_epochs: Count
    solver_ended: bool = False
    seconds: Annotated[Number, Field(ge=0)]
    longest_pause: Annotated[Number, Field(ge=0)]
    kinds: list[str] = Field(default_factory=list)
    curves: tuple[SavedCurve, SavedCurve] | None = None

    @field_validator("format")
    @classmethod
    def _is_known(cls, found: int) -> int:
        if found != FORMAT:  # no ValueError: the other keys may differ too, and are not damaged
            raise BadCheckpoint(
                f"the run's state has format {found}, and this version reads {FORMAT}: resume with the "
                "version of paramserver that wrote it"
            )
        return found

    @model_validator(mode="after")
    def _check(self) -> RunState:
        if self.position >= self.examples_an_epoch:
            raise ValueError(f"position {self.position} is beyond the epoch's examples")
        if self.consistency != "bsp":
            wrong = self.leases.contradiction(self.examples_an_epoch, self.epochs_done)
            if wrong is not None:
                raise ValueError(wrong)
        return self

    @property
    def updates(self) -> int:
        """The step in bsp; the server's updates in ssp and asp."""
        return self.step if self.consistency == "bsp" else self.steps


def restore(run: Run, state: Mapping[str, object], updates: int, now: float) -> None:
    """Let a fresh run go on from a state that `Run.progress` returned.

    ``updates`` is the number of updates that the weights hold. In ssp and asp they may hold pushes
    that the state does not count: those examples are trained again, and counted as repeated.

    Raises:
        BadCheckpoint: the state is damaged, or of another run or format.
    """
    try:
        found = parse_strict(RunState, state)
    except InvalidDocument as error:
        raise BadCheckpoint(f"the run's state in the checkpoint is damaged: {error}") from error
    ours = (run.spec.table.consistency, run.spec.examples)
    theirs = (found.consistency, found.examples_an_epoch)
    if ours != theirs:
        raise BadCheckpoint(
            f"the checkpoint is of a run in {theirs[0]} with {theirs[1]} examples, this one is in "
            f"{ours[0]} with {ours[1]}: resume with the same recipe and data"
        )
    statistics, stopping = run.statistics, run.early_stopping
    run.batch_size = found.batch_size
    run.step.number = found.step
    run.step.epoch = found.epoch
    run.step.position = found.position
    run.step.epoch_sums = MetricSums(*found.epoch_sums)
    statistics.epochs_done = found.epochs_done
    statistics.steps = found.steps
    statistics.examples = found.examples
    statistics.pushes = list(found.pushes)
    statistics.versions = list(found.versions)
    statistics.staleness = Histogram.load(found.staleness)
    statistics.last_epoch = MetricSums(*found.last_epoch)
    statistics.longest_pause = found.longest_pause
    run.leases.restore(found.leases.model_dump())
    stopping.restore(found.early_stopping.model_dump())
    if run.spec.epochs <= found.total_epochs:  # a run with more epochs goes on
        stopping.reason = stopping.verdict()
        run.solver_ended = found.solver_ended
    run.kinds |= set(found.kinds)
    if found.curves is not None:
        statistics.training, statistics.validation = map(Curve.load, found.curves)
    again = (updates - statistics.steps) * run.stride if ours[0] != "bsp" else 0
    statistics.repeated_examples = max(found.repeated_examples, again)
    if run.spec.resumed:  # the minibatch may change between two attempts
        run.batch_size = run.spec.batch_size
    run.resume(found.seconds, now)
