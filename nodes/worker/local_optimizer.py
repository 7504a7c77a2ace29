"""The optimizer of local training, on the worker's device."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver_kernels.factory import Array, Engine
from paramserver_kernels.ops import vectors
from paramserver_kernels.optimizer import OptimizerSpec, state_count


class LocalOptimizer:
    """Applies an optimizer to flat vectors like the cluster's table; it has the optimizer's state.

    The last ``state`` of ``size`` elements are no weights: what the gradient has for them is
    subtracted, as the shards do it.
    """

    def __init__(self, engine: Engine, spec: OptimizerSpec, size: int, state: int) -> None:
        self._engine = engine
        self._weights, self._others = size - state, state
        self._apply = engine.optimizer(spec)
        self._subtract = engine.optimizer(OptimizerSpec("sgd")) if state else None
        self._kept = [engine.empty((self._weights,)) for _ in range(state_count(spec.name))]

    def begin(self) -> None:
        """Set the optimizer's state to zero."""
        for array in self._kept:
            vectors.fill(self._engine, array, 0.0)

    def __call__(
        self,
        vector: Array,
        out: Array,
        gradient: Array,
        *,
        scale: float,
        rate: float,
        step: int,
        momentum: float | None,
        learning: Sequence[tuple[int, int]] | None = None,
    ) -> None:
        """Enqueue one update of ``vector`` into ``out``; see `paramserver_kernels.engine.interface`.

        Of the weights only the spans ``learning`` change; None: all.
        """
        if self._subtract is not None:
            at, others = self._weights, (self._others,)
            self._subtract(
                vector.view(at, others),
                out.view(at, others),
                gradient.view(at, others),
                [],
                scale=scale,
                rate=1.0,
                step=1,
            )
            vector, out, gradient = (one.view(0, (at,)) for one in (vector, out, gradient))
        spans = learning if learning is not None else [(0, self._weights)]
        if sum(stop - start for start, stop in spans) < self._weights:
            vectors.affine(self._engine, vector, out)
        for start, stop in spans:
            shape = (stop - start,)
            self._apply(
                vector.view(start, shape),
                out.view(start, shape),
                gradient.view(start, shape),
                [one.view(start, shape) for one in self._kept],
                scale=scale,
                rate=rate,
                step=step,
                momentum=momentum,
            )
