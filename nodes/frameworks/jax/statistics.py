"""Averages the microbatches' batch statistics through a sum, which travels like a gradient.

What is added is each statistic's difference from its value in the script's state. So a frozen layer
keeps its bits, which a sum of equal values and a division would not ensure.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from nodes.frameworks.jax.state import named_leaves

NAMES = ("mean", "var", "average", "hidden")
"""What Flax and Haiku call the arrays of their running statistics."""

AuxStatistics = tuple[tuple[int, str, tuple[int, ...]], ...]
"""The index, the name and the shape of each leaf of ``aux=`` that may be a running statistic."""


def find_in_aux(aux: Any) -> AuxStatistics:
    """Return the leaves of ``aux`` that look like running statistics."""
    leaves = enumerate(named_leaves(aux, None).items())
    return tuple(
        (index, name, leaf.shape) for index, (name, leaf) in leaves if _is_named(name, leaf)
    )


def match_state(statistics: AuxStatistics, state: Mapping[str, Any]) -> dict[int, Any]:
    """Find each statistic's current value in ``state``, and return the values by index in ``aux``.

    The match is the leaf of the same shape whose dotted name shares the longest suffix with the
    statistic's. Statistics without a match are left out.
    """
    if not statistics:
        return {}
    known = {
        (ending, leaf.shape): leaf
        for name, leaf in state.items()
        if _is_named(name, leaf)
        for ending in _endings(name)
    }
    return {
        index: known[ending, shape]
        for index, name, shape in statistics
        for ending in _endings(name)
        if (ending, shape) in known
    }


def _is_named(name: str, leaf: Any) -> bool:
    is_float = str(getattr(leaf, "dtype", "")) == "float32"
    return is_float and leaf.ndim > 0 and name.rpartition(".")[2] in NAMES


def _endings(name: str) -> Iterator[str]:
    """Yield the suffixes of a dotted name, shortest first: "mean", "norm.mean", and so on."""
    keys = name.split(".")
    return (".".join(keys[start:]) for start in reversed(range(len(keys))))


class SummedStatistics:
    """Some arrays, whose values ``before`` a loop over microbatches are the same in all workers.

    Attributes:
        before: Those values, by the name of an NNX variable or by the index of a leaf of ``aux=``.
        size: The number of their elements.
    """

    def __init__(self, before: Mapping[Any, Any]) -> None:
        self.before = before
        self.size = sum(array.size for array in before.values())

    def term(self, after: Mapping[Any, Any], examples: int) -> Any:
        """Return a microbatch's changes to the statistics as one vector, multiplied by ``examples``.

        ``after`` has the new values. The result is None if it has none of the statistics.
        """
        if self.before.keys().isdisjoint(after):
            return None
        pairs = jax.device_get([(after.get(key, old), old) for key, old in self.before.items()])
        changes = [np.subtract(new, old, dtype=np.float32).ravel() for new, old in pairs]
        return jnp.asarray(np.concatenate(changes) * np.float32(examples))

    def means(self, total: Any, examples: int) -> dict[Any, Any]:
        """Return the new statistics, given the sum of all `term` results and of their examples."""
        if total is None or not examples:
            return dict(self.before)
        changes = np.asarray(total) / np.float32(examples)
        means = {}
        for key, old in self.before.items():
            new = np.asarray(old) + changes[: old.size].reshape(old.shape)
            means[key] = jnp.asarray(new.astype(old.dtype))
            changes = changes[old.size :]
        return means
