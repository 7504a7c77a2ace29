"""Combines the changes that a step's microbatches make to the variables of Flax NNX objects.

Every microbatch starts from the variables as they were at the start of the step, except that it has
random streams of its own. All workers then learn what each microbatch made of the other variables:

- The running mean and variance of batch normalization become the mean over the microbatches, as with
  ``jax.lax.pmean``. They thus move once per step, however many microbatches there are.
- The changes of a metric's total and count add up, and so do those of any other integer scalar.
- Any other variable must get the same value from every microbatch, as that of spectral normalization
  does, apart from rounding. Otherwise no combination would be right, and the script is refused.

Parameters, an optimizer's state and the plain pytrees in ``run.state`` must not change at all.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from nodes.frameworks.jax.noise import constant_keys
from nodes.frameworks.jax.state import JAX, is_statistic, is_variable, named_leaves, value_of
from nodes.frameworks.loop import Microbatch
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import encode
from nodes.frameworks.state.trees import is_kind
from paramserver.errors import UserError


def keys_for(keys: Sequence[Any], microbatch: Microbatch) -> list[Any]:
    """Derive a microbatch's arrays of random keys from ``keys``."""
    if microbatch.without_noise:
        return [constant_keys(key.shape) for key in keys]
    words = np.array(divmod(microbatch.seed, 1 << 32), np.uint32)
    return list(_fold_in(list(keys), words)) if keys else []


@jax.jit
def _fold_in(keys: list[Any], words: Any) -> list[Any]:
    fold: Any = jax.vmap(
        lambda key: jax.random.fold_in(jax.random.fold_in(key, words[0]), words[1])
    )
    return [fold(key.reshape(-1)).reshape(key.shape) for key in keys]


@jax.jit
def _differ(pairs: list[tuple[Any, Any]]) -> Any:
    """Tell for each pair of arrays whether they differ. Here NaN equals NaN."""
    return jnp.stack([((a != b) & ((a == a) | (b == b))).any() for a, b in pairs])


def mean_of(values: Sequence[Any], weights: Sequence[float]) -> Any:
    """Return the weighted mean of some arrays, in their type."""
    mean = np.average(np.asarray(values, np.float64), axis=0, weights=weights)
    return jnp.asarray(mean.astype(jnp.result_type(values[0])))


def are_equal(values: Sequence[Any]) -> bool:
    """Return True if some small trees are bit-identical."""
    return len(values) == 1 or len({encode(value, JAX) for value in values}) == 1


class Changes:
    """Detects, undoes and merges the changes that microbatches make to a JAX script's state.

    The state is a dict of pytrees. Call `take` after each microbatch, and `apply` after the step.

    Attributes:
        before: The value of each leaf at the start of the step, by name.
    """

    def __init__(self, state: dict[str, Any]) -> None:
        self._state = state
        self._leaves = self._find()
        self.before = {name: value_of(leaf) for name, leaf in self._leaves.items()}

    def _find(self) -> dict[str, Any]:
        """Return the leaves by name. A variable that several objects share appears once."""
        leaves = named_leaves(self._state).items()
        return dict({id(v) if is_variable(v) else k: (k, v) for k, v in leaves}.values())

    def is_statistic(self, name: str) -> bool:
        """Return True if a leaf is the running mean or variance of an NNX layer."""
        return is_statistic(name, self._leaves[name])

    def seed(self, microbatch: Microbatch) -> None:
        """Give the random streams the keys of a microbatch."""
        names = [name for name, leaf in self._leaves.items() if is_kind(leaf, "RngKey")]
        keys = keys_for([self.before[name] for name in names], microbatch)
        for name, key in zip(names, keys, strict=True):
            self._leaves[name].set_raw_value(key)

    def find(self, *ignored: str) -> dict[str, Any]:
        """Return the new value of each changed leaf, except for variables of the ``ignored`` kinds.

        ``nnx.jit`` replaces the arrays that it has not changed too, so their values are compared.
        """
        leaves = self._find()
        arrays = {}
        changed = dict.fromkeys(sorted(leaves.keys() ^ self._leaves.keys()))
        for name, old in self.before.items():
            new = value_of(leaves.get(name))
            if new is old or is_kind(leaves.get(name), *ignored):
                continue
            if isinstance(old, jax.Array) and old.is_deleted():
                raise UserError(f"{name} was donated, but the step's next microbatch needs it")
            if JAX.is_tensor(old) and JAX.is_tensor(new) and old.shape == new.shape:
                arrays[name] = old, new
            elif not (isinstance(old, int | float | str) and np.array_equal(old, new)):
                changed[name] = new
        differ = np.asarray(_differ(list(arrays.values()))) if arrays else ()
        return changed | {k: v[1] for (k, v), d in zip(arrays.items(), differ, strict=True) if d}

    def take(self) -> dict[str, Any]:
        """Return the new values of the variables that a microbatch has changed, and restore the old."""
        changed = self.find("RngState")
        for name, value in changed.items():
            leaf = self._leaves.get(name)
            is_replaced = not is_variable(leaf) or value_of(leaf) is not value
            if is_replaced or is_kind(leaf, "Param", "OptState"):
                raise UserError(
                    f"{name} was changed in the loop over the microbatches, which not every worker "
                    "executes: apply the optimizer to run.grads after that loop, pass batch "
                    "statistics to run.accumulate() as aux=, and metrics to run.log()"
                )
        for name, leaf in self._leaves.items():
            if is_variable(leaf):
                leaf.set_raw_value(self.before[name])
        return changed

    def assign(self, values: dict[str, Any]) -> None:
        """Set variables by name."""
        for name, value in values.items():
            self._leaves[name].set_raw_value(value)

    def apply(self, changes: Sequence[dict[str, Any]], examples: Sequence[int]) -> None:
        """Update the variables from the results of `take` for all microbatches, in order."""
        for name in dict.fromkeys(name for changed in changes for name in changed):
            variable = self._leaves[name]
            old = self.before[name]
            role = name.rpartition(".")[2]
            values = [changed.get(name, old) for changed in changes]
            is_metric = is_kind(variable, "MetricState")
            is_counter = (
                JAX.is_tensor(old) and not old.ndim and jnp.issubdtype(old.dtype, np.integer)
            )
            is_additive = role in ("total", "count") if is_metric else is_counter
            if len(values) == 1:
                new = values[0]
            elif self.is_statistic(name):
                new = mean_of(values, examples)
            elif is_additive:
                start, *ends = jax.device_get([old, *values])
                new = jnp.asarray(sum((end - start for end in ends), start))
            elif not is_metric and (are_equal(values) or script_of(JAX).drift.agree(name, values)):
                new = values[0]
            else:
                raise UserError(
                    f"the run cannot combine the values that the microbatches give {name}: update "
                    "it after the loop over the batch, or pass microbatches=1 to prepare()"
                )
            variable.set_raw_value(new)
