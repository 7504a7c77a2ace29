"""What workers with local steps tell each other in each exchange, beside their deltas. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import NamedTuple

import msgpack

from nodes.frameworks.loop.local_steps.schedule import Timing
from nodes.frameworks.loop.local_steps.stream import MAX_NORM
from nodes.frameworks.loop.step.sums import add_metrics, means_of
from paramserver.errors import UserError
from paramserver.worker import is_unexplained

MetricSums = dict[str, tuple[float, float]]
"""The weighted sum of each metric, and the sum of its weights."""

SAME_PATH = (
    "with local steps, leave a loop only on what the workers share: batch.loss, batch.metrics, or a "
    "validation with run.evaluate()"
)


class Note(NamedTuple):
    """One worker's note.

    Attributes:
        step: The step that it has reached.
        merges: True if it has stopped for a merge.
        path: A hash of the loops and batches of its steps.
        wants_boundary: True if it needs a boundary soon, as for a checkpoint.
        weight: Its weight in the mean, which is its part of the examples.
        sums: The metrics of each loop over microbatches since its last note, by the loop's place and
            the number of its execution within the step.
        loss_weights: The weight of the loss in each of those loops, and its examples.
        timing: The `Timing` of its previous exchange, if it had one since the last merge.
        most_steps: The longest cycle that the length of the run allows.
        examples: The encoded input of `compare_examples`, or None if that check is not due.
        learning_rate: See `FrameworkBackend.learning_rate`.
        wants_test: See `GradientClipper.wants_test`.
        largest_gradient: See `GradientClipper.largest_norm`.
        largest_delta: The largest norm of its earlier deltas that its gradients have explained.
        factor: Its `DriftControl.factor`.
        normalizes: See `FrameworkBackend.normalizes_steps`.
        delta: The L2 norm of the delta that it sends.
        distances: The `Distances` of its previous exchange, if it has applied that.
    """

    step: int
    merges: bool
    path: int
    wants_boundary: bool
    weight: float
    sums: dict[tuple[str, int], MetricSums]
    loss_weights: Mapping[tuple[str, int], tuple[float, int]]
    timing: tuple[float, float, int] | None
    most_steps: int
    examples: bytes | None
    learning_rate: float | None
    wants_test: bool
    largest_gradient: float
    largest_delta: float
    factor: float
    normalizes: bool
    delta: float = 0.0
    distances: tuple[float, float, float, float] | None = None

    def pack(self) -> bytes:
        """Return the note's bytes."""
        return bytes(msgpack.packb(self))


def read_notes(packed: Mapping[str, bytes], own: str) -> dict[str, Note]:
    """Return the notes of the workers that go on, by name. This worker's name is ``own``.

    A worker that stops for a merge before the others has left its loop, by a ``break`` or because of
    an exception. It raises an error, and the others go on without it.

    Raises:
        UserError: This worker has stopped early, or the workers have taken different paths.
    """
    unpack = partial(msgpack.unpackb, use_list=False, strict_map_key=False)
    notes = {name: Note(*unpack(one)) for name, one in packed.items()}
    progress = {name: (note.step, not note.merges) for name, note in notes.items()}
    furthest = max(progress.values())
    step = notes[own].step
    if progress[own] != furthest:
        raise UserError(f"{own} has left its loop at step {step}, before the others: {SAME_PATH}")
    notes = {name: note for name, note in notes.items() if progress[name] == furthest}
    for name, note in notes.items():
        if note.path != notes[own].path:
            raise UserError(
                f"{name} and {own} have had different batches or loops before step {step}: "
                f"all workers must load the same data, and {SAME_PATH}"
            )
    return notes


def unexplained(notes: Mapping[str, Note]) -> set[str]:
    """Return the workers whose deltas exceed what their gradients and the others' deltas explain."""
    usual = {k: (max(v.delta, v.largest_delta), v.largest_gradient) for k, v in notes.items()}
    return {
        name
        for name, note in notes.items()
        # When training diverges, one worker is the first whose delta counts as infinite.
        if is_unexplained(
            min(note.delta, MAX_NORM),
            note.largest_gradient,
            (norms for other, norms in usual.items() if other != name),
        )
    }


def common_timing(notes: Iterable[Note]) -> Timing | None:
    """Return the timing of the workers' previous exchange, if they had one.

    It is that of the slowest worker, for which the others wait. The others' durations include
    their wait for that worker.
    """
    return max((Timing(*note.timing) for note in notes if note.timing), default=None)


def mean_metrics(workers: Iterable[MetricSums]) -> dict[str, float]:
    """Return the mean of each metric over all workers."""
    sums: MetricSums = {}
    for name, (total, weight) in (item for own in workers for item in own.items()):
        add_metrics(sums, {name: total / weight}, weight)
    return means_of(sums)
