"""What a worker computes for one run: on its device, with its data. One thread owns it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data import Dataset
from nodes.inference.metric_state import MetricState, compute_state, merge_states, serialize_state
from nodes.models import Model
from nodes.pretraining.plan import Pretraining
from nodes.worker.learner import Learner
from nodes.worker.step import Clip, Local, Place
from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.scheduler.evaluation import Split
from paramserver.training.task import FULL_BATCH, MicrobatchInfo, StepResult
from paramserver_kernels.factory import Engine

ORDERS_KEPT = 3
EVALUATE_ROWS = 1024
HELD_BYTES = 16 << 20
"""The most bytes of minibatches kept on the host for local steps that the device has yet to do."""
STEPS_AHEAD = 64
"""Local steps that are enqueued before the host waits for the device."""


class ModelCompute:
    """Computes with one of this package's models on one of its datasets."""

    def __init__(
        self,
        engine: Engine,
        model: Model,
        dataset: Dataset,
        *,
        seed: int,
        largest: int,
        pieces: int = 1,
        clip: Clip | None = None,
        local: Local | None = None,
        pretraining: Pretraining | None = None,
    ) -> None:
        self._model = model
        self._pretraining = pretraining
        self._dataset = dataset
        self._seed = seed
        held = max(len(dataset.test_x), len(dataset.validation_x), 1)
        self._pieces = pieces
        self._piece: Floats | None = None
        self._rows = max(-(-largest // pieces), model.max_batch_rows(min(EVALUATE_ROWS, held)))
        self._learner = Learner(
            engine, model, self._rows, clip=clip, local=local, pretraining=pretraining
        )
        self._orders: OrderedDict[int, npt.NDArray[np.int64]] = OrderedDict()
        wanted = (
            min(largest * local.local_steps, HELD_BYTES // (4 * dataset.features)) if local else 0
        )
        self._x, self._y = dataset.buffers(max(self._rows, wanted))

    def __repr__(self) -> str:
        return f"<ModelCompute of {self._model!r} on {self._dataset!r}>"

    def release_buffers(self) -> None:
        """Let go of the arrays that calls have brought."""
        self._learner.forget()

    def initial_weights(self, seed: int) -> Floats:
        """Make the model's first weights from the run's seed."""
        return (self._pretraining or self._model).initial_weights(seed)

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Compute the gradient summed over positions ``[start, stop)`` of the epoch's order.

        An empty range gives zeros: a bsp step may have fewer examples than microbatches.
        """
        if stop <= start:
            return self._nothing(weights, out)
        rows = -(-(stop - start) // self._pieces)
        result = self._gradient(weights, epoch, Span(start, min(start + rows, stop)), out, info)
        info = info._replace(examples=0)  # persistent chains go on once
        for first in range(start + rows, stop, rows):
            if self._piece is None:
                self._piece = np.empty_like(out)
            span = Span(first, min(first + rows, stop))
            result += self._gradient(None, epoch, span, self._piece, info)
            np.add(out, self._piece, out=out)
        return result

    def _gradient(
        self, weights: Floats | None, epoch: int, span: Span, out: Floats, info: MicrobatchInfo
    ) -> StepResult:
        """Compute the gradient summed over some positions at once."""
        rows = len(span)
        if rows > len(self._x):
            self._x, self._y = self._dataset.buffers(rows)
        order = self._order(epoch)[span.start : span.stop]
        self._dataset.batch(order, self._x[:rows], self._y[:rows])
        place = Place(self._seed, epoch, span.start, info)
        return self._learner.gradient(weights, self._x[:rows], self._y[:rows], out, place)

    def train_locally(
        self,
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        rate: float,
        out: Floats,
        momentum: float | None = None,
    ) -> StepResult:
        """Train from ``weights`` by one local step on each piece of the epoch's order.

        Empty pieces are skipped. If all are empty, the result is zeros, of no weight.
        """
        pieces = [piece for piece in pieces if len(piece)]
        if not pieces:
            return self._nothing(weights, out)
        minibatches = self._minibatches(epoch, pieces)
        return self._learner.local_steps(weights, minibatches, rate, out, momentum)

    def accumulate(
        self,
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        rate: float,
        out: Floats,
        more: bool = False,
    ) -> StepResult:
        """Take one step of plain SGD on each piece, which has an example at least."""
        minibatches = self._minibatches(epoch, pieces)
        return self._learner.accrue(weights, minibatches, rate, out, more=more)

    def _nothing(self, weights: Floats | None, out: Floats) -> StepResult:
        """Write the result of no examples; the weights are for the following calls."""
        if weights is not None:
            self._learner.load(weights)
        out[:] = 0
        return StepResult(0, {"loss": 0.0})

    def _minibatches(
        self, epoch: int, pieces: Sequence[Span]
    ) -> Iterator[tuple[Floats, npt.NDArray[Any], Place]]:
        """Gather one piece after the other, next to pieces that the device may still read."""
        order = self._order(epoch)
        used = ahead = 0
        for piece in pieces:
            rows = len(piece)
            if used + rows > len(self._x) or ahead == STEPS_AHEAD:
                self._learner.wait()
                used = ahead = 0
            if rows > len(self._x):
                self._x, self._y = self._dataset.buffers(rows)
            x, y = self._x[used : used + rows], self._y[used : used + rows]
            self._dataset.batch(order[piece.start : piece.stop], x, y)
            used += rows
            ahead += 1
            yield x, y, Place(self._seed, epoch, piece.start)

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Compute the metrics over examples ``[start, stop)`` of a split."""
        batch = self._dataset.test_batch if split == "test" else self._dataset.validation_batch
        total = StepResult(0, {"loss": 0.0})
        states = []
        for first in range(start, stop, self._rows):
            last = min(first + self._rows, stop)
            rows = last - first
            batch(first, last, self._x[:rows], self._y[:rows])
            outputs = np.empty((rows, self._model.width), np.float32) if split == "test" else None
            total += self._learner.evaluate(weights, self._x[:rows], self._y[:rows], outputs)
            weights = None
            if outputs is not None and np.isfinite(outputs).all():
                states.append(self._count(outputs, self._y[:rows]))
        return replace(total, measured=serialize_state(merge_states(states))) if states else total

    def _count(self, outputs: npt.NDArray[Any], answers: npt.NDArray[Any]) -> MetricState:
        """Count the outputs for some test examples, in a regression in the targets' own units."""
        schema, outputs = self._dataset.schema, self._model.predictions(outputs)
        if schema.target is not None:
            outputs, answers = schema.target.inverse(outputs), schema.target.inverse(answers)
        return compute_state(schema, outputs, answers, len(self._dataset.test_x))

    def _order(self, epoch: int) -> npt.NDArray[np.int64]:
        order = self._orders.get(epoch)
        if order is None:
            order = self._orders[epoch] = self._dataset.order(self._seed, epoch)
            if len(self._orders) > ORDERS_KEPT:
                self._orders.popitem(last=False)
        return order
