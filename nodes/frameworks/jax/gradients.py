"""Adds up the gradients of a step's microbatches, and turns their total into a pytree again.

The gradients are added on their device, in float32. Only the sum over a worker's microbatches is copied
to the host.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from nodes.frameworks.group import Collective, Total
from nodes.frameworks.jax.statistics import (
    AuxStatistics,
    SummedStatistics,
    find_in_aux,
    match_state,
)
from nodes.frameworks.jax.variables import Changes, are_equal, mean_of
from nodes.frameworks.loop import Microbatch, Precision, SubtreeAccumulator
from paramserver.errors import UserError
from paramserver.shard import STORAGE_TYPES
from paramserver.shard.reducer.messages import FloatType

FLOAT_TYPES = ("float32", "bfloat16", "float16")
"""The types of gradient that float32 represents exactly."""


@dataclass(frozen=True)
class Structure:
    """The pytree structure, shapes and types of the values that ``run.accumulate`` receives.

    Attributes:
        grads: The tree structure of the gradient.
        aux: That of the auxiliary values.
        leaves: The shape and the type of each leaf of the gradient.
        statistics: The auxiliary values that may be running statistics.
    """

    grads: Any
    aux: Any
    leaves: tuple[tuple[tuple[int, ...], Any], ...]
    statistics: AuxStatistics = field(default=(), compare=False)


@jax.jit
def _flatten(leaf: Any, factor: Any) -> Any:
    return leaf.astype(jnp.float32).reshape(-1) * factor


@partial(jax.jit, static_argnums=2)
def _scale(array: Any, factor: Any, dtype: str) -> Any:
    # The sign of a zero would depend on where the microbatches without a gradient were added.
    return jnp.where(array == 0, 0, array * factor).astype(dtype)


@partial(jax.jit, static_argnums=0)
def _unflatten(leaves: Any, arrays: list[Any], scale: Any) -> list[Any]:
    grads = []
    for (shape, dtype), array in zip(leaves, arrays, strict=True):
        if array is None:
            grads.append(jnp.zeros(shape, dtype))
        elif dtype == jnp.float32:
            grads.append(_scale(array, scale, "float32").reshape(shape))
        else:  # without the copy, the result could share a borrowed array's memory
            grads.append(jnp.copy(array.view(dtype)).reshape(shape))
    return grads


class JaxGradients:
    """Sums the JAX gradients of one loop over a step's microbatches; implements `Gradients`.

    Args:
        changes: The script's state at the start of the loop.
        structure: The form of the gradient, or None if the loop has none, or is being rehearsed.
        stays_on_device: True if there are no other workers, so that nothing needs to reach the host.

    Attributes:
        result: The step's gradient and auxiliary values, once the loop has ended.
    """

    sizes: Sequence[int]
    dtypes: Sequence[FloatType]
    statistics_checksum = 0
    expects_overflow = False

    def __init__(
        self, changes: Changes, structure: Structure | None, *, stays_on_device: bool
    ) -> None:
        self._changes = changes
        self.structure = structure
        self._stays_on_device = stays_on_device
        self.sizes = [int(np.prod(shape)) for shape, _ in structure.leaves] if structure else []
        self.dtypes = [dtype.name for _, dtype in structure.leaves] if structure else []
        self._leaves = len(self.sizes)
        before = changes.before
        self._variables = SummedStatistics(
            {k: v for k, v in before.items() if changes.is_statistic(k)}
        )
        self._in_aux = SummedStatistics(
            match_state(structure.statistics, before) if structure else {}
        )
        self.statistics = 0
        if self._variables.size or self._in_aux.size:
            self.statistics = 2
            self.sizes = [*self.sizes, self._variables.size, self._in_aux.size]
            self.dtypes = [*self.dtypes, "float32", "float32"]
        self.result: tuple[Any, Any] | None = None
        self._copying: list[tuple[Collective, int, Any]] = []

    def start(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> None:
        """Begin a microbatch: clear its gradient, and seed the NNX random streams for it."""
        # The gradient is these leaves times the factor. Scaling all at once would take a further copy.
        self._fresh: list[Any] = []
        self._factor = 1.0
        self._aux: list[Any] | None = None
        self._changes.seed(microbatch)

    def add(self, microbatch: Microbatch, grads: Any, aux: Any, factor: float) -> None:
        """Add ``grads`` times ``factor`` to the current microbatch's gradient."""
        leaves, tree = jax.tree.flatten(grads)
        self._aux, aux_tree = jax.tree.flatten(aux)
        if wrong := [one for one in leaves if str(getattr(one, "dtype", "")) not in FLOAT_TYPES]:
            kind = getattr(wrong[0], "dtype", type(wrong[0]).__name__)
            raise UserError(f"a gradient is of type {kind}, but gradients are added in float32")
        structure = Structure(tree, aux_tree, tuple((one.shape, one.dtype) for one in leaves))
        if self.structure is None and microbatch.is_probe:
            self.structure = replace(structure, statistics=find_in_aux(aux))
        if structure != self.structure:
            raise UserError(
                "run.accumulate() got other pytrees than in this loop's first step: give each "
                "model its own loop over the batch, and call prepare() again for a new phase"
            )
        if microbatch.is_probe:
            precisions = [Precision.of(leaf.dtype) for leaf in leaves]
            microbatch.precision = max([microbatch.precision, *precisions])
        if factor and self._fresh:
            for index, leaf in enumerate(leaves):
                self._fresh[index] = self._take(index) + _flatten(leaf, np.float32(factor))
            self._factor = 1.0
        elif factor:
            self._fresh = leaves
            self._factor = factor

    def _take(self, index: int) -> Any:
        leaf = self._fresh[index]
        self._fresh[index] = None
        return _flatten(leaf, np.float32(self._factor))

    def stop(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> Any:
        """End a microbatch, and add its gradient to ``sums``.

        The result, for `apply`, has its number of examples, whether its statistics are in the sums,
        its other auxiliary values, and the other NNX variables that it has changed.
        """
        changed = self._changes.take()
        has_arrays = any(map(np.ndim, self._aux or ()))
        microbatch.normalizes = has_arrays or any(map(self._changes.is_statistic, changed))
        for index in range(self._leaves):
            sums.add(index, self._take(index) if self._fresh else None)
        aux = self._aux if microbatch.weight else None
        terms = [None] * self.statistics
        is_summed = microbatch.following is not None
        if is_summed:
            terms = [
                self._variables.term(changed, microbatch.examples),
                self._in_aux.term(dict(enumerate(aux or ())), microbatch.examples),
            ]
            changed = {k: v for k, v in changed.items() if k not in self._variables.before}
            if aux is not None:
                aux = [None if i in self._in_aux.before else one for i, one in enumerate(aux)]
        for index, term in enumerate(terms, self._leaves):
            sums.add(index, term)
        for collective, index, array in self._copying:
            on_host = np.asarray(array)
            collective.send(index, on_host.view(STORAGE_TYPES[array.dtype.name]))
        self._fresh = []
        self._copying = []
        return microbatch.examples, is_summed, aux, changed

    def widen(self, array: Any) -> Any:
        """Return the array, which has become float32 with its microbatch's factor."""
        return array

    def round(self, index: int, array: Any, factor: float | None) -> Any:
        """See `Gradients.round`."""
        if factor is None:
            return array.astype(self.dtypes[index])
        return _scale(array, np.float32(factor), self.dtypes[index])

    def offload(self, array: Any) -> Callable[[], Any]:
        """Copy a partial sum to the host, and return a function that brings it back to its device."""
        # A committed gradient would make the script's own functions compile again.
        return partial(jax.device_put, np.array(array), array.sharding if array.committed else None)

    def send(self, collective: Collective, index: int, array: Any) -> None:
        """Start copying a finished sum to the host, from where `stop` passes it to the collective."""
        if array is None or self._stays_on_device:
            collective.send(index, array)
        else:
            if array.dtype != self.dtypes[index]:
                # Rounding loses nothing for one microbatch whose factor is a power of two.
                rounded = self.round(index, array, None)
                if jnp.array_equal(rounded, array):
                    array = rounded
            array.copy_to_host_async()
            self._copying.append((collective, index, array))

    def can_apply(self, trees: Sequence[Any]) -> bool:
        """Return True, because a mean over the microbatches always follows from their sum."""
        return True

    def apply(self, total: Total, scale: float, loss_scale: float, trees: Sequence[Any]) -> None:
        """Store the step's gradient in `result`, and merge all microbatches' changes to variables."""
        assert loss_scale == 1, "a JAX script scales its own loss"
        examples, summed, auxes, changes = zip(*trees, strict=True)
        self._changes.apply(changes, examples)
        if all(summed):
            self._changes.assign(self._variables.means(total.arrays[-2], sum(examples)))
        if self.structure is None:
            return
        leaves = _unflatten(
            self.structure.leaves, list(total.arrays[: self._leaves]), np.float32(scale)
        )
        if total.is_borrowed:  # the device must have read the arrays before this method returns
            jax.block_until_ready(leaves)
        grads = self.structure.grads.unflatten(leaves)
        weights = [count for count, aux in zip(examples, auxes, strict=True) if aux is not None]
        columns = zip(*(aux for aux in auxes if aux is not None), strict=True)
        means = [_mean(column, weights) for column in columns]
        if all(summed) and weights:
            for index, mean in self._in_aux.means(total.arrays[-1], sum(weights)).items():
                means[index] = mean
        self.result = grads, self.structure.aux.unflatten(means) if weights else None

    def close(self) -> None:
        """Drop the partial sums."""
        self._fresh = []
        self._copying = []


def _mean(values: Sequence[Any], weights: Sequence[int]) -> Any:
    if are_equal(values):
        return values[0]
    if len(set(map(np.shape, values))) > 1 or not jnp.issubdtype(
        jnp.result_type(values[0]), np.floating
    ):
        raise UserError("aux= is averaged over the microbatches, so pass floats of a fixed shape")
    return mean_of(values, weights)
