"""Training steps on one device: forward pass, loss, backward pass and local updates."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.learning.accumulation import ALONE, Accumulation
from nodes.builtin.learning.host_vectors import HostVectors, Spans
from nodes.builtin.learning.local_optimizer import LocalOptimizer, sum_squares
from nodes.builtin.learning.options import (
    DEFAULT_POSITION,
    BatchPosition,
    GradientClip,
)
from nodes.builtin.learning.targets import Targets
from nodes.builtin.models import Model
from nodes.builtin.models.config import CLASSIFICATION_LOSSES
from nodes.builtin.models.execution import (
    Activations,
    Parameters,
    Segment,
    plan_activations,
    plan_segments,
)
from nodes.builtin.models.forward import download_outputs
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.models.pretraining.pretrainer import Pretrainer
from nodes.builtin.models.row_buffers import SparseInput
from nodes.errors import ModelError
from paramserver.base import Floats
from paramserver.training import OptimizerStep, RowGradient, StepResult, Transfers
from paramserver_kernels.engine.arrays import Array, StagingArray
from paramserver_kernels.engine.interface import GATE_SLOTS, Engine, Replay
from paramserver_kernels.engine.magnitude import euclidean_norm, is_finite
from paramserver_kernels.errors import DeviceOutOfMemory
from paramserver_kernels.ops import reductions, vectors
from paramserver_kernels.ops.random import rng_state
from paramserver_kernels.optimizer import OptimizerSpec

Minibatch = (
    tuple[Floats, npt.NDArray[Any], BatchPosition]
    | tuple[Floats, npt.NDArray[Any], BatchPosition, Floats]
)
"""The inputs, targets, position and any sample weights of a minibatch; see `Learner.gradient`."""
StepStats = list[list[float]]
"""One step's summed loss and correct predictions, [heads, 2]."""

MAX_REPLAYS = 256
"""The maximum number of cached recordings of kernel launches. A full cache is cleared."""
MAX_ENQUEUED_STEPS = GATE_SLOTS
"""The most local steps that are enqueued before the host waits for the device, and reads their metrics.

Each of them has its own slot for metrics and in the optimizer's gate, and so its own recording. Later
steps use the slots again.
"""
MIN_SIZE_CHECKED_ON_DEVICE = 1 << 21
"""The smallest model, in parameters, whose gradient is checked for NaN and infinity on the device.

From this size on, the device's cores do the check faster than one host thread.
"""
SEGMENT_SIZE = 1 << 19
"""The fewest parameters (2 MiB) in a segment of a pass that overlaps with transfers.

Smaller segments let transfers start sooner, but each costs one wait for the device.
"""


class Learner:
    """Computes a model's gradients on an engine, as one flat vector in the table's layout.

    Use a learner only from the engine's thread. It owns the device buffers for one minibatch's inputs,
    targets, activations and activation gradients. For local steps, it also holds a copy of the weights
    and the optimizer's state.

    Args:
        engine: The device to compute on.
        model: The model.
        max_batch: Initial capacity in rows; a larger minibatch reallocates the buffers.
        clip: Gradient clipping, applied to every minibatch.
        local: The optimizer of `local_steps`, which requires it.
        pretraining: The layer-wise pretraining schedule of the first epochs.
        class_weights: float32 [classes]; the factor of each class in the loss.
        sample_weighted: True if every minibatch comes with sample weights. Otherwise they are ignored.

    Attributes:
        extra_vectors: The largest `Accumulation.held` that the device supports.
    """

    def __init__(
        self,
        engine: Engine,
        model: Model,
        max_batch: int,
        *,
        clip: GradientClip | None = None,
        local: OptimizerSpec | None = None,
        pretraining: Pretraining | None = None,
        class_weights: Floats | None = None,
        sample_weighted: bool = False,
    ) -> None:
        self._engine = engine
        self._class_weights = class_weights
        self._sample_weighted = sample_weighted
        self._pretraining = pretraining
        self._model = model
        self._stochastic = model.is_stochastic
        self._clip = clip if clip is not None else GradientClip()
        self._weights = model.size - model.state
        self._replays: dict[tuple[Any, ...], list[Replay]] = {}
        self._host = HostVectors(engine, model)
        self._segments = plan_segments(model, SEGMENT_SIZE)
        # Clipping and pretraining change the gradient outside of the vertices' backward passes.
        self._overlaps = (
            len(self._segments) > 1
            and self._host.transfers_ranges
            and self._clip == GradientClip()
            and not (model.sparse_tables or model.extras or (pretraining and pretraining.stages))
        )
        free = engine.free_memory()
        self._allocate(max_batch)
        self._row_bytes = (free - engine.free_memory()) / max_batch
        steps = 1
        if local is not None:
            steps = MAX_ENQUEUED_STEPS
            self._trained = Parameters(model, engine.empty((model.size,)))
            self._optimizer = LocalOptimizer(engine, local, model.size, model.state)
            self._gate = engine.staging((GATE_SLOTS + 1,))
        self._stats = engine.staging((steps, len(model.heads), 2))
        self._streams = np.zeros((steps, 4), np.int32)
        self._sums = reductions.workspace(engine, model.size)
        on_device = model.size >= MIN_SIZE_CHECKED_ON_DEVICE and engine.info.compute_units > 1
        self._square_sum = engine.staging((1,)) if on_device else None
        self._compile()
        self.extra_vectors = self._host.extra_vectors()

    def release_buffers(self) -> None:
        """Drop all references to host arrays passed to earlier calls."""
        self._replays.clear()
        self._host.release_buffers()

    def try_reserve(self, rows: int) -> bool:
        """Make room for a minibatch of ``rows`` examples; return False if the device has too little.

        A GPU reports a lack of memory only when a buffer is used, so a wide margin stays free.
        """
        before = self._max_batch
        if rows <= before:
            return True
        if rows * self._row_bytes > self._engine.free_memory() // 2:
            return False
        try:
            self._reserve(rows)
        except DeviceOutOfMemory:
            self._allocate(before)
            return False
        return True

    def input_buffer(self, rows: int) -> Floats:
        """Return a float32 [rows, inputs] array to fill and pass to the next `gradient` or `evaluate`.

        A CPU device computes directly in this array, so the minibatch is not copied again.
        """
        self._reserve(rows)
        return self._input.host[:rows]

    def gradient(
        self,
        weights: Floats | None,
        x: Floats,
        y: npt.NDArray[Any],
        out: Floats,
        position: BatchPosition = DEFAULT_POSITION,
        *,
        sparse: SparseInput | None = None,
        sample_weights: Floats | None = None,
        accumulation: Accumulation = ALONE,
    ) -> StepResult:
        """Compute the gradient of the loss, summed over the examples, and wait for the device.

        Args:
            weights: float32 [size], or None to reuse the previous call's weights. The array must not
                change until other weights are passed.
            x: float32 [rows, inputs].
            y: int32 labels [rows] or [rows, positions], or float32 targets [rows, outputs].
            out: float32 [size]; receives the gradient.
            position: Selects the random numbers and the pretraining stage. If its microbatch has
                ``transfers``, the call keeps the promises of an `OverlapCompute`.
            sparse: The examples' ids and their rows, if the model has sparse layers.
            sample_weights: float32 [rows]; the factor of each example in the loss and the accuracy.
            accumulation: The sums on the device to add the gradient to, and whether the result stays
                there. If it does, ``out`` is not written, and only the loss is checked to be finite.

        Returns:
            The metrics summed over the examples, and the gradients of the rows.
        """
        rows = self._load(x, y, sample_weights, sparse)
        self._seed_rng(0, position)
        pushed = None
        square_sum = None
        if not accumulation.keep:
            pushed = out
            square_sum = self._square_sum
        transfers = position.microbatch.transfers
        if transfers is not None:
            if self._overlaps:
                self._run_segments(weights, rows, out, transfers, accumulation)
                return self._finish(rows, pushed, position, square_sum)
            if weights is not None:
                transfers.wait_for_weights(0, self._model.size)
        given = self._host.upload(weights)
        gradient, total = self._gradient_vectors(out, accumulation)

        def compute() -> None:
            self._enqueue_gradient(given, rows, 0, gradient, position)
            self._host.add_up(accumulation, 0, self._model.size)
            if not accumulation.keep:
                self._enqueue_square_sum(total)

        stage_key = self._pretrainer.replay_key(self._stage_at(position), position.microbatch)
        self._replay(("gradient", stage_key, rows, id(given), id(gradient), accumulation), compute)
        if not accumulation.keep:
            self._host.download(total, out)
        if sparse is None or self._activations.sparse is None:
            return self._finish(rows, pushed, position, square_sum)
        tables = self._activations.sparse.download_gradients()
        result = self._finish(rows, pushed, position, square_sum)
        return replace(
            result,
            finite=result.finite and all(is_finite(one.reshape(-1)) for one in tables.values()),
            rows={name: RowGradient(sparse.batch.ids, one) for name, one in tables.items()},
        )

    def add_zeros(self, out: Floats, accumulation: Accumulation) -> StepResult:
        """Do the accumulation of `gradient` for an empty microbatch, whose gradient is zero."""
        gradient, total = self._gradient_vectors(out, accumulation)
        vectors.fill(self._engine, gradient.flat, 0.0)
        self._host.add_up(accumulation, 0, self._model.size)
        if not accumulation.keep:
            self._host.download(total, out)
        self._engine.wait()
        return StepResult(0, {"loss": 0.0}, accumulation.keep or is_finite(out))

    def write_weights(self, start: int, values: Floats) -> None:
        """Copy ``values``, float32 [n], to the weights of the local steps, from ``start`` on."""
        self._engine.upload(self._trained.flat.view(start, values.shape), values)
        self._engine.wait()

    def read_weights(self, start: int, out: Floats) -> None:
        """Copy the weights of the local steps from ``start`` on to ``out``, float32 [n]."""
        self._engine.download(self._trained.flat.view(start, out.shape), out)
        self._engine.wait()

    def local_steps(
        self,
        minibatches: Iterable[Minibatch],
        optimizer_steps: Sequence[OptimizerStep],
        max_norm: float | None = None,
    ) -> StepResult:
        """Take one local optimizer step per minibatch, as `LocalCompute.train_locally` describes.

        Waiting for each gradient's norm would slow a small model by a tenth or more. So the device
        writes the squared norms to the optimizer's gate, which skips all steps from the first one whose
        norm is too large.

        The minibatches' arrays must not change until this call or `wait` returns.

        Args:
            minibatches: At least one minibatch.
            optimizer_steps: The hyperparameters for each minibatch.
            max_norm: See `LocalSteps`.

        Returns:
            The metrics summed over the steps that were taken. Only the loss is checked to be finite.
        """
        gate = np.zeros(GATE_SLOTS + 1, np.float32)
        limit = math.inf if max_norm is None else max_norm
        gate[-1] = min(limit * abs(limit), float(np.finfo(np.float32).max))
        taken = len(optimizer_steps)
        rows: list[int] = []
        stats: list[StepStats] = []
        squares: list[float] = []
        for number, minibatch in enumerate(minibatches, 1):
            slot = len(rows) - len(stats)
            if not slot:
                self._gate.put(gate)
            step = optimizer_steps[number - 1]
            rows.append(self._local_step(slot, minibatch, step, is_gated=max_norm is not None))
            # The gate cannot skip a reset of the optimizer, so the host looks at it before one.
            goes_on = number < len(optimizer_steps) and optimizer_steps[number].number != 1
            if goes_on and slot + 1 < MAX_ENQUEUED_STEPS:
                continue
            self._gate.fetch()
            stats += self._read_stats(slot + 1)
            squares += self._gate.host[: slot + 1].tolist()
            passed = [square <= float(gate[-1]) for square in squares]
            if max_norm is not None and not all(passed):
                taken = passed.index(False)
                break
        result = self._result(sum(rows[:taken]), stats[:taken], minibatch[2])
        return replace(result, step_norms=list(map(math.sqrt, squares[: taken + 1])))

    def evaluate(
        self,
        weights: Floats | None,
        x: Floats,
        y: npt.NDArray[Any],
        outputs: Floats | None = None,
        *,
        weighted: bool = False,
        sparse: SparseInput | None = None,
        sample_weights: Floats | None = None,
    ) -> StepResult:
        """Run the forward pass in inference mode, and return the metrics summed over the examples.

        If ``outputs`` [rows, width] is given, it receives the model's outputs. The class weights apply
        only if ``weighted`` is True. The other arguments are as in `gradient`.
        """
        rows = self._load(x, y, sample_weights, sparse)
        given = self._host.upload(weights)

        def compute() -> None:
            self._forward(given, rows, 0, training=False, weighted=weighted)

        self._replay(("evaluate", weighted, rows, id(given)), compute)
        if outputs is not None:
            download_outputs(self._engine, self._activations.outputs(rows), outputs)
        return self._finish(rows)

    def load(self, weights: Floats) -> None:
        """Set the weights for the following calls. The array must not change until it is replaced."""
        self._host.upload(weights)

    def wait(self) -> None:
        """Block until the device has finished all enqueued work."""
        self._engine.wait()

    def _compile(self) -> None:
        """Compile every kernel that a step uses, so that no step waits for the compiler.

        Recording a step compiles its kernels without running the step. The recording is then discarded.
        """
        weights, gradient = self._host.warmup_buffers()
        with self._engine.recording():
            begins = self._pretraining.start_epochs if self._pretraining is not None else (0,)
            for epoch in begins:
                self._enqueue_gradient(weights, 1, 0, gradient, BatchPosition(0, epoch, 0))
            self._enqueue_square_sum(gradient)
            if not self._engine.zero_copy:
                vectors.fill(self._engine, gradient.flat, 0.0)
                vectors.affine(self._engine, gradient.flat, gradient.flat)

    def _gradient_vectors(
        self, out: Floats, accumulation: Accumulation
    ) -> tuple[Parameters, Parameters]:
        """Return the device vectors for a pass's gradient, and for the sum that ``out`` receives."""
        total = self._host.result(out)
        if accumulation.held:
            return self._host.stack_vector(accumulation.held), total
        return total, total

    def _run_segments(
        self,
        weights: Floats | None,
        rows: int,
        out: Floats,
        transfers: Transfers,
        accumulation: Accumulation,
    ) -> None:
        """Compute a gradient segment by segment, while weights arrive and finished ranges are sent.

        The launches and their order are those of `_enqueue_gradient`, so the result is bit-identical.
        During the forward pass, the device computes one segment while the host waits for the next one's
        weights. During the backward pass, the host waits for each segment's part of the result.
        """
        host = self._host
        activations = self._activations
        segments = self._segments
        given = host.upload(weights, by_range=True)
        gradient, total = self._gradient_vectors(out, accumulation)
        x = self._inputs(rows)
        forward = partial(activations.forward_vertices, training=True)

        def backward(segment: Segment) -> None:
            activations.backward(segment.vertices, x, given, gradient)
            for start, stop in segment.spans:
                host.add_up(accumulation, start, stop)

        replays = iter(
            self._recordings(
                ("segments", rows, id(given), id(gradient), accumulation),
                *(partial(forward, one.vertices, x, given) for one in segments),
                partial(self._enqueue_loss, rows, 0, weighted=True),
                *(partial(backward, one) for one in reversed(segments)),
                partial(self._enqueue_square_sum, total),
            )
        )

        def receive(spans: Iterable[tuple[int, int]]) -> None:
            if weights is not None:
                for start, stop in spans:
                    transfers.wait_for_weights(start, stop)
                    host.upload_range(weights, start, stop)

        def backward_pass() -> Iterator[Spans]:
            for segment in reversed(segments):
                receive(segment.state_spans)
                next(replays)()
                yield segment.spans

        for segment in segments:
            receive(segment.forward_spans)
            next(replays)()
        next(replays)()  # the loss
        if accumulation.keep:
            list(backward_pass())
            return
        for start, stop in host.download_ranges(total, out, backward_pass()):
            transfers.gradient_ready(start, stop)
        next(replays)()  # the sum of squares

    def _local_step(
        self, step: int, minibatch: Minibatch, optimizer_step: OptimizerStep, *, is_gated: bool
    ) -> int:
        """Enqueue one local step, and return its number of examples.

        ``step`` is its slot for metrics, random numbers and the norm of its gradient.
        """
        weights = self._trained
        gradient = self._host.stack_vector(0)
        x, y, position = minibatch[:3]
        rows = self._load(x, y, minibatch[3] if len(minibatch) == 4 else None)
        stage = self._stage_at(position)
        self._seed_rng(step, position)
        stage_key = self._pretrainer.replay_key(stage, position.microbatch)

        def compute() -> None:
            self._enqueue_gradient(weights, rows, step, gradient, position)
            self._enqueue_step_norm(gradient, rows, step)

        self._replay(("local", stage_key, rows, step), compute)
        trainable = None
        if self._pretraining is not None:
            trainable = self._pretraining.trainable_spans(stage)
        if optimizer_step.number == 1:
            self._optimizer.reset()
        if optimizer_step.clip is not None:
            self._optimizer.clip(gradient.flat, rows, optimizer_step.clip, self._gate.array, step)
        self._optimizer(
            weights.flat,
            gradient.flat,
            optimizer_step,
            scale=1.0 / rows,
            gate=self._gate.array if is_gated else None,
            trainable=trainable,
        )
        return rows

    def _enqueue_step_norm(self, gradient: Parameters, rows: int, step: int) -> None:
        """Enqueue the squared norm of a mean gradient, without running statistics, for the gate."""
        engine = self._engine
        total = sum_squares(engine, gradient.flat.view(0, (self._weights,)), self._sums)
        vectors.affine(engine, total, self._gate.array.view(step, (1,)), scale=1 / rows**2)

    def _enqueue_gradient(
        self,
        weights: Parameters,
        rows: int,
        step: int,
        gradient: Parameters,
        position: BatchPosition,
    ) -> None:
        """Enqueue the computation and the clipping of the loaded minibatch's gradient."""
        stage = self._stage_at(position)
        x = self._inputs(rows)
        if stage is not None:
            stats = self._stats_of(step)
            self._pretrainer.enqueue(
                stage, x, self._activations, weights, gradient, stats, position.microbatch
            )
        else:
            self._forward(weights, rows, step, training=True, weighted=True)
            self._activations.backward(range(len(self._model.vertices)), x, weights, gradient)
            self._pretrainer.zero_frozen_gradients(gradient)
        # The gradient is a sum over the rows; the bounds apply to its mean.
        clipped = gradient.flat.view(0, (self._weights,))
        if self._clip.value is not None:
            vectors.clip_value(self._engine, clipped, self._clip.value * rows)
        if self._clip.norm is not None:
            limit = self._clip.norm * rows
            vectors.clip_norm(self._engine, clipped, limit, self._sums)

    def _enqueue_square_sum(self, gradient: Parameters) -> None:
        """Enqueue the sum of the gradient's squares, from which `_finish` learns that it is finite.

        This method does nothing if the gradient is checked on the host instead, as for small models.
        """
        if self._square_sum is not None:
            total = reductions.square_sum(self._engine, gradient.flat, self._sums)
            vectors.affine(self._engine, total, self._square_sum.array)

    def _replay(self, key: tuple[Any, ...], compute: Callable[[], None]) -> None:
        """Enqueue the kernel launches of ``compute`` by replaying the recording stored under ``key``.

        ``compute`` runs only if there is no such recording yet. A recording fixes the buffers, shapes
        and scalars of its launches (see `paramserver_kernels.device.kernel`), so ``key`` must include
        everything that they depend on. Otherwise a replay would silently compute with another call's
        arguments. For the same reason, code that replaces a buffer must clear ``_replays``.

        For example, a worker on a CPU computes 1,000 examples in minibatches of 64, and its caller
        alternates between two weight arrays A and B, which are mapped into the device. It records the
        step three times: for 64 rows with A, for 64 rows with B, and for the last 40 rows. Without the
        rows in the key, the last gradient would include 24 leftover examples of the previous minibatch.
        Without the weights in the key, a step that was given B would compute with the old weights in A.
        """
        self._recordings(key, compute)[0]()

    def _recordings(self, key: tuple[Any, ...], *parts: Callable[[], None]) -> list[Replay]:
        """Return one recording for each of ``parts``, cached under ``key`` as `_replay` describes."""
        replays = self._replays.get(key)
        if replays is None:
            replays = []
            for part in parts:
                with self._engine.recording() as replay:
                    part()
                replays.append(replay)
            if len(self._replays) >= MAX_REPLAYS:
                self._replays.clear()
            self._replays[key] = replays
        return replays

    def _load(
        self,
        x: Floats,
        y: npt.NDArray[Any],
        sample_weights: Floats | None,
        sparse: SparseInput | None = None,
    ) -> int:
        """Validate a minibatch, upload it to the device, and return its number of examples."""
        rows = len(x)
        if not rows:
            raise ModelError("the minibatch is empty")
        if len(y) != rows:
            raise ModelError(f"{rows} rows of inputs with {len(y)} of targets")
        self._reserve(rows)
        buffers = self._activations.sparse
        if buffers is not None:
            if sparse is None or len(sparse.batch) != rows:
                raise ModelError(f"the model needs the ids of all {rows} examples")
            if buffers.load(sparse):
                self._replays.clear()
        self._input.put(x)
        self._targets.put(y, sample_weights)
        return rows

    def _seed_rng(self, step: int, position: BatchPosition) -> None:
        """Upload the random state for the minibatch at ``position``.

        The state consists of the seed, the epoch and the position of the first example, so an example
        gets the same random numbers on every worker (see `paramserver_kernels.ops.random`). Each local
        step has its own row ``step`` of ``_streams``, because the upload of an earlier step's state may
        still be pending.
        """
        stage = self._stage_at(position)
        if stage is None and not self._stochastic:
            return
        self._streams[step] = rng_state(position.seed, position.epoch, position.position)
        if stage is None:
            self._activations.set_rng_stream(self._streams[step])
        else:
            self._pretrainer.set_rng_streams(
                stage, self._streams[step], position.seed, position.microbatch
            )

    def _stage_at(self, position: BatchPosition) -> int | None:
        """Return the index of the pretraining stage at ``position``, or None outside pretraining."""
        return None if self._pretraining is None else self._pretraining.stage_at(position.epoch)

    def _reserve(self, rows: int) -> None:
        """Enlarge the buffers if a minibatch of ``rows`` examples does not fit."""
        if rows > self._max_batch:
            self._engine.wait()  # for steps that still use the present buffers
            self._allocate(rows)

    def _allocate(self, rows: int) -> None:
        """Allocate the buffers for minibatches of up to ``rows`` examples."""
        engine = self._engine
        model = self._model
        self._replays.clear()
        self._max_batch = 0  # nothing fits if one of these allocations fails
        self._input = engine.staging((rows, model.inputs))
        self._targets = Targets(
            engine, model, rows, self._class_weights, sample_weighted=self._sample_weighted
        )
        self._activations = Activations(engine, model, plan_activations(model, rows, training=True))
        self._pretrainer = Pretrainer(engine, self._pretraining, rows)
        self._max_batch = rows

    def _forward(
        self, weights: Parameters, rows: int, step: int, *, training: bool, weighted: bool
    ) -> None:
        """Enqueue the forward pass and the loss."""
        self._activations.forward(self._inputs(rows), weights, training=training)
        self._enqueue_loss(rows, step, weighted=weighted)

    def _enqueue_loss(self, rows: int, step: int, *, weighted: bool) -> None:
        """Enqueue the loss of the forward pass's outputs, and its gradient with respect to them."""
        outputs = self._activations.outputs(rows)
        stats = self._stats_of(step)
        self._targets.compute_loss(outputs, self._activations, stats, weighted=weighted)

    def _inputs(self, rows: int) -> Array:
        """Return the device array of the minibatch's inputs."""
        return self._input.array.view(0, (rows, self._model.inputs))

    def _stats_of(self, step: int) -> Array:
        """Return the [heads, 2] buffer for one local step's summed loss and correct predictions."""
        heads = len(self._model.heads)
        return self._stats.array.view(2 * heads * step, (heads, 2))

    def _read_stats(self, steps: int) -> list[StepStats]:
        """Wait for the device, and return the metrics in the first ``steps`` slots."""
        self._stats.fetch()
        self._engine.wait()
        stats: list[StepStats] = self._stats.host[
            :steps
        ].tolist()  # NumPy is slow on so few numbers
        return stats

    def _finish(
        self,
        examples: int,
        pushed: Floats | None = None,
        position: BatchPosition | None = None,
        square_sum: StagingArray | None = None,
    ) -> StepResult:
        """Wait for the device, and return the result of one pass, which is checked to be finite.

        ``pushed`` is the host array that the worker will push. If the device computed its
        ``square_sum`` and that sum is finite, every element is finite too. Otherwise the host checks
        the elements, because the sum may merely have overflowed.
        """
        if square_sum is not None:
            square_sum.fetch()
        self._host.release_weights()
        result = self._result(examples, self._read_stats(1), position)
        if square_sum is not None and math.isfinite(square_sum.host[0]):
            norm = math.sqrt(square_sum.host[0])
            # A GPU has measured its own copy, so the shards check what has arrived on the host.
            if self._engine.info.type != "cpu":
                return replace(result, device_norm=norm)
        elif pushed is not None:
            norm = euclidean_norm(pushed)
        else:
            return result
        return StepResult(examples, result.sums, result.finite and not math.isnan(norm), norm=norm)

    def _result(
        self, examples: int, stats: Sequence[StepStats], position: BatchPosition | None
    ) -> StepResult:
        """Return the summed metrics of some steps, of which only the loss is checked to be finite."""
        loss = sum(head[0] for step in stats for head in step)
        sums = {"loss": loss}
        score = sum(step[0][1] for step in stats)
        stage = None if position is None else self._stage_at(position)
        if stage is None:
            if self._model.loss in CLASSIFICATION_LOSSES:  # averaged over a sequence's positions
                sums["accuracy"] = score / self._model.positions
        elif self._pretraining is not None and self._pretraining.stages[stage].is_binary:
            sums["pseudo_likelihood"] = -score  # the kernel sums the negative log
        return StepResult(examples, sums, math.isfinite(loss))
