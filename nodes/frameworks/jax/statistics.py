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
    """Return by index the leaf of ``state`` whose name ends most like a statistic's, if any does."""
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
    """Yield "mean", "norm.mean" and so on, up to the whole name."""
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
        """Return a microbatch's term of the sum, or None for zeros. ``after`` has its new values."""
        if self.before.keys().isdisjoint(after):
            return None
        pairs = jax.device_get([(after.get(key, old), old) for key, old in self.before.items()])
        changes = [np.subtract(new, old, dtype=np.float32).ravel() for new, old in pairs]
        return jnp.asarray(np.concatenate(changes) * np.float32(examples))

    def means(self, total: Any, examples: int) -> dict[Any, Any]:
        """Return the means over the microbatches, whose terms have this total and so many examples."""
        if total is None or not examples:
            return dict(self.before)
        changes = np.asarray(total) / np.float32(examples)
        means = {}
        for key, old in self.before.items():
            new = np.asarray(old) + changes[: old.size].reshape(old.shape)
            means[key] = jnp.asarray(new.astype(old.dtype))
            changes = changes[old.size :]
        return means
