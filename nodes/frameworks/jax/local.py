"""The optimizers that take DiLoCo's local steps in JAX: optax, or a `paramserver.Optimizer`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import xxhash

from nodes.frameworks.jax import jax
from paramserver.config import Optimizer, optimizer_spec
from paramserver.errors import UserError
from paramserver_kernels.engine.optimizer import Coefficients, coefficients, state_count

SCHEDULE_STATES = {
    *("ScaleByScheduleState", "WeightDecaySchedule", "WrappedScheduleState"),
    *("InjectHyperparamsState", "InjectStatefulHyperparamsState"),
}
"""The names of the optax state classes whose field ``count`` is passed to a schedule."""
SKIPPING_STATES = {"MultiStepsState", "ConditionallyTransformState"}
"""The names of the optax state classes whose inner transformation does not run at every step."""


class WeightedMean:
    """A running weighted mean of lists of arrays, such as the gradients of a step's microbatches.

    If only one list is added, the mean is that list itself, without any rounding.
    """

    def __init__(self) -> None:
        self._leaves: list[Any] = []
        self._weight = 0.0

    def add(self, leaves: list[Any], weight: float) -> None:
        """Add one microbatch's arrays to the mean. They are ignored if ``weight`` is 0."""
        if weight:
            first, self._weight = not self._weight, self._weight + weight
            self._leaves = leaves if first else _lerp(self._leaves, leaves, weight / self._weight)

    def pop(self) -> list[Any]:
        """Return the mean and reset it. The result is an empty list if nothing was added."""
        leaves, self._leaves, self._weight = self._leaves, [], 0.0
        return leaves


@jax.jit  # type: ignore[untyped-decorator]
def _lerp(old: list[Any], new: list[Any], share: float) -> list[Any]:
    wide = [leaf.astype(np.float32) for leaf in old]
    return [mean + (leaf - mean) * share for mean, leaf in zip(wide, new, strict=True)]


def is_transformation(optimizer: object) -> bool:
    """Return True if ``optimizer`` has ``init`` and ``update``, like an optax transformation."""
    return all(callable(getattr(optimizer, name, None)) for name in ("init", "update"))


class OptaxOptimizer:
    """An optax transformation and its state.

    The transformation's schedules are evaluated at the run's global step. Its other counters, such as
    the one for Adam's bias correction, count only the steps that this worker has taken.

    Attributes:
        summary: A description of the optimizer, which must be the same on all workers.

    Raises:
        UserError: A schedule counts something other than steps.
    """

    def __init__(self, transformation: Any, params: Any) -> None:
        self._state = transformation.init(params)
        for skipping in _find(self._state, SKIPPING_STATES):
            if _find(skipping, SCHEDULE_STATES):
                raise UserError(
                    f"a schedule inside optax's {type(skipping).__name__} cannot follow the run's "
                    "step: to accumulate gradients, pass microbatches= to prepare()"
                )
        self.summary = f"optax with {len(jax.tree.leaves(self._state))} arrays of state"

        def update(params: Any, grads: Any, state: Any, step: Any) -> tuple[Any, Any]:
            updates, state = transformation.update(grads, _at_step(state, step), params)
            return jax.tree.map(lambda p, u: (p + u).astype(p.dtype), params, updates), state

        self._update = jax.jit(update)

    def rate_at(self, step: int) -> None:
        """Return None, because optax does not expose its learning rate."""

    def step(self, params: Any, grads: Any, step: int) -> Any:
        """Take a local step and return the new parameters. ``step`` is the run's global step."""
        params, self._state = self._update(params, grads, self._state, np.int32(step))
        return params


def _is_one_of(names: set[str]) -> Callable[[object], bool]:
    return lambda node: any(kind.__name__ in names for kind in type(node).__mro__)


def _find(state: Any, names: set[str]) -> list[Any]:
    matches = _is_one_of(names)
    return [node for node in jax.tree.leaves(state, is_leaf=matches) if matches(node)]


def _at_step(state: Any, step: Any) -> Any:
    is_schedule = _is_one_of(SCHEDULE_STATES)

    def visit(node: Any) -> Any:
        if not is_schedule(node):
            return node
        return node._make(_at_step(tuple(node), step))._replace(count=step)

    return jax.tree.map(visit, state, is_leaf=is_schedule)


class BuiltinOptimizer:
    """A `paramserver.Optimizer` and its state, computed in JAX with the same formulas as on the shards.

    Attributes:
        summary: A description of the optimizer, which must be the same on all workers.

    Raises:
        UserError: The optimizer sets ``reset_every`` or ``phases``.
    """

    def __init__(self, optimizer: Optimizer, params: Any) -> None:
        if optimizer.reset_every is not None or optimizer.phases:
            raise UserError("reset_every and phases cannot be combined with the mode diloco")
        self._optimizer, self._spec, self._steps = optimizer, optimizer_spec(optimizer), 0
        self._state = [
            [jax.numpy.zeros_like(leaf, np.float32) for _ in range(state_count(optimizer.name))]
            for leaf in jax.tree.leaves(params)
        ]
        checksum = xxhash.xxh3_64_hexdigest(optimizer.model_dump_json().encode())
        self.summary = f"{optimizer.name} with checksum {checksum}"
        self._compiled = jax.jit(self._update, donate_argnames="state")

    def rate_at(self, step: int) -> float:
        """Return the learning rate of the run's step ``step``."""
        return self._optimizer.rate_at(step)

    def step(self, params: Any, grads: Any, step: int) -> Any:
        """Take a local step and return the new parameters. ``step`` is the run's global step."""
        rate, momentum, _ = self._optimizer.hyperparameters_at(step)
        self._steps += 1
        scalars = coefficients(self._spec, 1.0, rate, self._steps, momentum)
        params, self._state = self._compiled(params, grads, self._state, scalars)
        return params

    def _update(self, params: Any, grads: Any, state: Any, c: Coefficients) -> tuple[Any, Any]:
        optimizer, (leaves, structure) = self._optimizer, jax.tree.flatten(params)
        grads = [leaf.astype(np.float32) for leaf in jax.tree.leaves(grads)]
        if optimizer.clip_value is not None:
            grads = [leaf.clip(-optimizer.clip_value, optimizer.clip_value) for leaf in grads]
        if optimizer.clip_norm is not None:
            norm = jax.numpy.sqrt(sum((leaf**2).sum() for leaf in grads))
            scale = jax.numpy.minimum(optimizer.clip_norm / (norm + 1e-6), 1)
            grads = [leaf * scale for leaf in grads]
        new = [self._update_leaf(c, *one) for one in zip(leaves, grads, state, strict=True)]
        return structure.unflatten([leaf for leaf, _ in new]), [own for _, own in new]

    def _update_leaf(self, c: Coefficients, leaf: Any, g: Any, state: Any) -> tuple[Any, Any]:
        """Return one leaf's new value and optimizer state, given its gradient ``g``.

        The formulas must match those in `paramserver_kernels.reference.optimizer`.
        """
        name, w, sqrt = self._optimizer.name, leaf.astype(np.float32), jax.numpy.sqrt
        w, g = (w * c.decay_factor, g) if name == "adamw" else (w, g + w * c.decay)
        g += jax.numpy.sign(w) * c.l1
        if name in ("momentum", "nesterov"):
            state = [state[0] * c.beta1 + g]
            g = state[0] if name == "momentum" else g + state[0] * c.beta1
        elif name in ("adagrad", "rmsprop"):
            old, new = (1, 1) if name == "adagrad" else (c.beta1, c.one_minus_beta1)
            state = [state[0] * old + g * g * new]
            g /= sqrt(state[0]) + c.epsilon
        elif name in ("adam", "adamw"):
            mean = state[0] * c.beta1 + g * c.one_minus_beta1
            state = [mean, state[1] * c.beta2 + g * g * c.one_minus_beta2]
            g = mean / (sqrt(state[1]) * c.correction + c.epsilon)
        return (w - g * c.rate).astype(leaf.dtype), state
