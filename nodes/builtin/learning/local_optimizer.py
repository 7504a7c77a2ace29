"""The optimizer for local steps on the worker's device."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.client import StepClip
from paramserver.training import OptimizerStep
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops import reductions, vectors
from paramserver_kernels.optimizer import OptimizerSpec, state_count


def sum_squares(engine: Engine, values: Array, sums: Array) -> Array:
    """Like `reductions.square_sum`, which in NumPy would take longer than a whole local step."""
    if engine.info.type != "numpy":
        return reductions.square_sum(engine, values, sums)
    row = values.view(0, (1, values.size))
    engine.matmul(row, row, sums.view(0, (1, 1)), layout="nt")
    return sums.view(0, (1,))


class LocalOptimizer:
    """Applies an optimizer to flat parameter vectors, and owns the optimizer's state.

    The last ``state`` of the ``size`` elements are non-trainable buffers, such as running statistics.
    The gradient vector holds their updates, which are scaled and subtracted without a learning rate, as
    on the shards.
    """

    def __init__(self, engine: Engine, spec: OptimizerSpec, size: int, state: int) -> None:
        self._engine = engine
        self._weights = size - state
        self._apply = engine.optimizer(spec)
        self._subtract = engine.optimizer(OptimizerSpec("sgd")) if state else None
        self._state = [engine.empty((self._weights,)) for _ in range(state_count(spec.name))]
        self._excess: Array | None = None  # of the clipped gradients
        self._sums = reductions.workspace(engine, size)

    def reset(self) -> None:
        """Zero the optimizer's state."""
        for array in self._state:
            vectors.fill(self._engine, array, 0.0)
        if self._excess is not None:
            vectors.fill(self._engine, self._excess, 0.0)

    def clip(self, gradient: Array, rows: int, clip: StepClip, gate: Array, slot: int) -> None:
        """Enqueue the clipping of a step's ``gradient``; see `vectors.clip_step`."""
        engine = self._engine
        if self._excess is None:
            self._excess = engine.empty((self._weights,))
            vectors.fill(engine, self._excess, 0.0)
        square = sum_squares(engine, self._excess, self._sums)
        total = gradient.view(0, (self._weights,))
        vectors.clip_step(engine, total, self._excess, square, gate, slot, rows, *clip)

    def __call__(
        self,
        vector: Array,
        gradient: Array,
        step: OptimizerStep,
        *,
        scale: float,
        gate: Array | None = None,
        trainable: Sequence[tuple[int, int]] | None = None,
    ) -> None:
        """Enqueue one optimizer step, which updates the weights ``vector`` in place.

        If ``trainable`` is given, the optimizer updates only these (start, stop) ranges.
        `DeviceOptimizer` describes ``gate``.
        """

        def parts(start: int, stop: int, *arrays: Array) -> list[Array]:
            return [array.view(start, (stop - start,)) for array in arrays]

        if self._subtract is not None:
            values, update = parts(self._weights, vector.size, vector, gradient)
            self._subtract(values, values, update, [], gate=gate, scale=scale, rate=1.0, step=1)
        for start, stop in trainable if trainable is not None else [(0, self._weights)]:
            values, grad, *state = parts(start, stop, vector, gradient, *self._state)
            self._apply(
                values,
                values,
                grad,
                state,
                gate=gate,
                scale=scale,
                rate=step.rate,
                step=step.number,
                momentum=step.momentum,
                decay_rate=step.decay_rate,
            )
