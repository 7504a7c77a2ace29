"""The `Compute` of the built-in models: gathers minibatches from a dataset and feeds a `Learner`."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from nodes.builtin.data import Dataset
from nodes.builtin.data.encoded import IdBatch, Labels
from nodes.builtin.inference.metric_state import (
    MetricState,
    compute_state,
    merge_states,
    serialize_state,
)
from nodes.builtin.learning.accumulation import ALONE, Accumulation
from nodes.builtin.learning.learner import MAX_ENQUEUED_STEPS, Learner, Minibatch
from nodes.builtin.learning.options import BatchPosition, GradientClip
from nodes.builtin.learning.read_ahead import ReadAhead
from nodes.builtin.models import Model
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.models.row_buffers import SparseInput
from paramserver.base import Floats, Span
from paramserver.config import BATCH_NORM_EXAMPLES
from paramserver.scheduler import Split
from paramserver.training import FULL_BATCH, LocalSteps, MicrobatchInfo, RowGradient, StepResult
from paramserver_kernels.codec import CodecRunner
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.optimizer import OptimizerSpec

log = logging.getLogger(__name__)

EVAL_BATCH_SIZE = 1024
MAX_STAGED_BYTES = 16 << 20
"""The maximum host memory for minibatches that wait for the device during local steps."""

Examples = tuple[Floats, Labels, Floats, SparseInput | None]
"""The inputs, targets, sample weights and sparse input of one pass of `Learner.gradient`."""


class ModelCompute:
    """Computes the gradients, local steps and metrics of a built-in model on a dataset.

    This class implements `paramserver.training.task.Compute`, `OverlapCompute` and `SummingCompute`.

    Args:
        engine: The device to compute on.
        model: The model.
        dataset: Its data.
        seed: The run's seed, which keys shuffling and dropout.
        max_batch: Examples in the largest expected microbatch.
        gradient_chunks: Split each microbatch into this many passes, to save device memory.
        splits_to_fit: True if a larger microbatch than the device has room for may take more passes.
        clip: Gradient clipping.
        local: The optimizer of the local steps, if the run takes them.
        pretraining: The layer-wise pretraining schedule.
        class_weights: float32 [classes]; weights the training and validation losses.
        has_second_core: True if another thread may gather examples while the device computes.
    """

    checks_finite = True
    overlaps_transfers = True

    def __init__(
        self,
        engine: Engine,
        model: Model,
        dataset: Dataset,
        *,
        seed: int,
        max_batch: int,
        gradient_chunks: int = 1,
        splits_to_fit: bool = False,
        clip: GradientClip | None = None,
        local: OptimizerSpec | None = None,
        pretraining: Pretraining | None = None,
        class_weights: Floats | None = None,
        has_second_core: bool = False,
    ) -> None:
        self._model = model
        self._codec_runner = CodecRunner(engine.info)
        self._pretraining = pretraining
        self._dataset = dataset
        self._seed = seed
        self._class_weights = class_weights
        reads_ahead = has_second_core and dataset.schema.ids is None
        self._read_ahead = ReadAhead(dataset, seed) if reads_ahead else None
        eval_rows = min(EVAL_BATCH_SIZE, max(len(dataset.test), len(dataset.validation), 1))
        self._gradient_chunks = gradient_chunks
        self._splits_to_fit = splits_to_fit
        self._is_full = False
        self._partial: Floats | None = None
        self._rows = max(-(-max_batch // gradient_chunks), model.max_batch_rows(eval_rows))
        self._pass_rows = self._rows
        self._learner = Learner(
            engine,
            model,
            self._rows,
            clip=clip,
            local=local,
            pretraining=pretraining,
            class_weights=class_weights,
            sample_weighted=dataset.manifest.weighted,
        )
        extra_vectors = self._learner.extra_vectors
        if gradient_chunks > 1:  # the passes of a microbatch take one of them
            extra_vectors -= 1
        self.max_subtree = 1 << max(extra_vectors, 0)
        staged_rows = 0
        if local is not None:
            row_bytes = 4 * dataset.features
            staged_rows = min(max_batch * MAX_ENQUEUED_STEPS, MAX_STAGED_BYTES // row_bytes)
        self._x, self._y, self._w = self._buffers(max(self._rows, staged_rows))

    def _buffers(self, rows: int) -> tuple[Floats, Labels, Floats]:
        """Allocate arrays for the features, the labels and the sample weights of ``rows`` examples."""
        return *self._dataset.buffers(rows), np.ones(rows, np.float32)

    def codec_runner(self) -> CodecRunner:
        """Return the runner that compresses and decompresses vectors on this worker's device."""
        return self._codec_runner

    def release_buffers(self) -> None:
        """Drop all references to the arrays of earlier calls."""
        self._learner.release_buffers()

    def initial_weights(self, seed: int) -> Floats:
        """Return the model's initial weights for a seed."""
        if self._pretraining is not None:
            return self._pretraining.initial_weights(seed)
        return self._model.initial_weights(seed)

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Write the gradient of the examples at positions ``[start, stop)`` of an epoch to ``out``.

        The gradient is summed over the examples. An empty range gives zeros, which happens when a BSP
        step has fewer examples than microbatches.
        """
        if info.transfers is None:
            return self._sum_passes(weights, epoch, start, stop, out, info)
        if stop <= start or self._passes(stop - start) > 1:  # only a single pass can overlap
            if weights is not None:
                info.transfers.wait_for_weights(0, len(weights))
            info = info._replace(transfers=None)
        with np.errstate(all="ignore"):  # an abandoned microbatch has arbitrary weights
            return self._sum_passes(weights, epoch, start, stop, out, info)

    def _passes(self, examples: int) -> int:
        """Return the number of passes in which to compute a microbatch with this many ``examples``.

        Microbatches grow when workers are lost. This method then enlarges the device's buffers or, if
        the device has no room, chooses more passes.
        """
        rows = -(-examples // self._gradient_chunks)
        if rows <= self._pass_rows or not self._splits_to_fit:
            return self._gradient_chunks
        if not self._is_full and self._learner.try_reserve(rows):
            self._pass_rows = rows
            return self._gradient_chunks
        passes = -(-examples // self._pass_rows)
        is_small = self._model.uses_batch_statistics and examples < passes * BATCH_NORM_EXAMPLES
        if is_small and not self._is_full:
            log.warning("for lack of memory, batch_norm sees only %d examples", examples // passes)
        self._is_full = True
        return passes

    def _sum_passes(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo,
    ) -> StepResult:
        """Compute the result of `gradient` in one or more passes."""
        accumulation = Accumulation.of(info)
        if stop <= start:
            return self._empty_result(weights, out, accumulation)
        self._prepare("train", epoch, start, stop)
        passes = self._passes(stop - start)
        if passes == 1:
            return self._gradient(weights, epoch, Span(start, stop), out, info, accumulation)
        # A short minibatch takes fewer passes: batch normalization cannot use a single example.
        passes = min(passes, (stop - start) // self._model.min_batch_rows)
        first, *others = Span(start, stop).split(max(passes, 1))
        on_host = not self._learner.extra_vectors
        plan = iter(accumulation.split(1 if on_host else 1 + len(others)))
        result = self._gradient(weights, epoch, first, out, info, next(plan))
        info = info._replace(examples=0)  # advance persistent Gibbs chains only once
        parts = [result.rows]
        for span in others:
            if on_host:
                if self._partial is None:
                    self._partial = np.empty_like(out)
                part = self._gradient(None, epoch, span, self._partial, info, ALONE)
                np.add(out, self._partial, out=out)
            else:
                part = self._gradient(None, epoch, span, out, info, next(plan))
            result += part
            parts.append(part.rows)
        return replace(result, rows=_join_rows(parts)) if others else result

    def _gradient(
        self,
        weights: Floats | None,
        epoch: int,
        span: Span,
        out: Floats,
        info: MicrobatchInfo,
        accumulation: Accumulation,
    ) -> StepResult:
        """Compute the summed gradient of the examples in ``span``, in one forward and backward pass."""
        x, y, w, sparse = self._examples("train", epoch, span)
        position = BatchPosition(self._seed, epoch, span.start, info)
        return self._learner.gradient(
            weights, x, y, out, position, sparse=sparse, sample_weights=w, accumulation=accumulation
        )

    def _prepare(self, split: Split | Literal["train"], epoch: int, start: int, stop: int) -> None:
        """Let a subclass load the data that the examples ``[start, stop)`` need, before they are used.

        `SparseModelCompute` reads the rows of its sparse tables here. This base method does nothing.
        """

    def _examples(self, split: Split | Literal["train"], epoch: int, span: Span) -> Examples:
        """Return the examples at the positions ``span`` of a split.

        The arrays are reused, so they are valid only until the next call.
        """
        rows = len(span)
        if rows > len(self._x):
            self._x, self._y, self._w = self._buffers(rows)
        x = self._learner.input_buffer(rows)
        y = self._y[:rows]
        w = self._w[:rows]
        self._read(split, epoch, span, x, y, w)
        return x, y, w, None

    def _read(
        self,
        split: Split | Literal["train"],
        epoch: int,
        span: Span,
        x: Floats,
        y: Labels,
        w: Floats,
    ) -> IdBatch | None:
        """Copy examples into ``x``, ``y`` and ``w``, and return their ids if they have any."""
        if split == "train" and self._read_ahead is not None:
            self._read_ahead.read(epoch, span, (x, y, w))
            return None
        if split == "train":
            return self._dataset.minibatch(self._seed, epoch, span.start, span.stop, x, y, w)
        rows = self._dataset.test if split == "test" else self._dataset.validation
        return rows.read(span.start, span.stop, x, y, w)

    def write_weights(self, start: int, values: Floats) -> None:
        """Copy ``values`` to the weights of the local steps; see `LocalCompute.write_weights`."""
        self._learner.write_weights(start, values)

    def read_weights(self, start: int, out: Floats) -> None:
        """Copy weights of the local steps to ``out``; see `LocalCompute.read_weights`."""
        self._learner.read_weights(start, out)

    def train_locally(self, steps: LocalSteps) -> StepResult:
        """Take one local optimizer step for each minibatch."""
        minibatches = self._minibatches(steps.epoch, steps.batches)
        return self._learner.local_steps(minibatches, steps.optimizer_steps, steps.max_norm)

    def _empty_result(
        self, weights: Floats | None, out: Floats, accumulation: Accumulation
    ) -> StepResult:
        """Produce a gradient of zeros, and return the result of a call that had no examples.

        Any new ``weights`` are still loaded, because later calls may pass None to reuse them.
        """
        if weights is not None:
            self._learner.load(weights)
        if accumulation != ALONE:
            return self._learner.add_zeros(out, accumulation)
        out[:] = 0
        return StepResult(0, {"loss": 0.0})

    def _minibatches(self, epoch: int, batches: Sequence[Span]) -> Iterator[Minibatch]:
        """Load each minibatch in ``batches``, and yield it.

        The minibatches share one host buffer. Before reusing a part of it, the method waits until the
        device has finished reading that part.
        """
        used = 0
        for span in batches:
            rows = len(span)
            if used + rows > len(self._x):
                self._learner.wait()
                used = 0
            if rows > len(self._x):
                self._x, self._y, self._w = self._buffers(rows)
            part = slice(used, used + rows)
            x = self._x[part]
            y = self._y[part]
            w = self._w[part]
            self._dataset.minibatch(self._seed, epoch, span.start, span.stop, x, y, w)
            used += rows
            yield x, y, BatchPosition(self._seed, epoch, span.start), w

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Compute the metrics over examples ``[start, stop)`` of a split."""
        total = StepResult(0, {"loss": 0.0})
        states = []
        self._prepare(split, 0, start, stop)
        for first in range(start, stop, self._rows):
            x, y, w, sparse = self._examples(split, 0, Span(first, min(first + self._rows, stop)))
            outputs = np.empty((len(x), self._model.width), np.float32) if split == "test" else None
            total += self._learner.evaluate(
                weights, x, y, outputs, weighted=split != "test", sparse=sparse, sample_weights=w
            )
            weights = None
            if outputs is not None and np.isfinite(outputs).all():
                states.append(self._metric_state(outputs, y, w))
        if not states:
            return total
        return replace(total, measured=serialize_state(merge_states(states)))

    def _metric_state(
        self, outputs: npt.NDArray[Any], targets: npt.NDArray[Any], w: Floats
    ) -> MetricState:
        """Return the mergeable state of the test metrics for one batch of outputs and targets.

        Standardized regression outputs and targets are first converted back to their original units.
        """
        schema = self._dataset.schema
        if schema.task == "regression":
            outputs = self._model.predictions(outputs)
        if schema.target is not None:
            outputs = schema.target.inverse(outputs)
            targets = schema.target.inverse(targets)
        test = self._dataset.test
        return compute_state(schema, outputs, targets, len(test), w if test.weighted else None)


def _join_rows(parts: Sequence[Mapping[str, RowGradient]]) -> dict[str, RowGradient]:
    """Concatenate the row gradients of several passes, for each sparse table.

    An id that occurs in several passes is repeated in the result.
    """
    return {
        name: RowGradient(
            np.concatenate([part[name].ids for part in parts]),
            np.concatenate([part[name].values for part in parts]),
        )
        for name in parts[0]
    }
