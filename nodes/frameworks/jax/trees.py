"""Moves the leaves of a pytree to and from their slots in the table."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

import numpy as np

from nodes.frameworks.description import Role, Slot, TensorInfo, overlapping
from nodes.frameworks.jax import jax
from paramserver.base import Floats, aligned
from paramserver.client import MAX_EXACT_INTEGER
from paramserver.errors import UserError

FLOAT_TYPES = ("float32", "bfloat16", "float16")
"""The floating-point types whose values float32 represents exactly."""


class Tree:
    """A pytree whose leaves are stored in the table: a script's parameters, or its state.

    Each leaf is named by its path in the pytree.
    """

    def __init__(self, tree: Any, role: Role) -> None:
        leaves, self._structure = jax.tree.flatten(tree)
        self.infos = [
            _describe_leaf(*pair, role) for pair in zip(_paths(tree), leaves, strict=True)
        ]
        self.leaves = [jax.numpy.asarray(leaf) for leaf in leaves]
        self._shardings = [leaf.sharding if leaf.committed else None for leaf in self.leaves]

    def value(self, leaves: Sequence[Any] | None = None) -> Any:
        """Return the pytree.

        If ``leaves`` is given, return a pytree of the same structure with those leaves instead.
        """
        return jax.tree.unflatten(self._structure, self.leaves if leaves is None else leaves)

    def assign(self, leaves: Sequence[Any]) -> None:
        """Replace the leaves by arrays of the same shapes.

        Each array is converted to the dtype of the original leaf.
        """
        self.leaves = [
            (new.round() if info.role == "counter" else new).astype(info.dtype)
            for info, new in zip(self.infos, leaves, strict=True)
        ]

    def store(self, table: Floats, slots: Sequence[Slot], span: slice) -> None:
        """Copy the leaves that overlap ``span`` into the table from which they were loaded."""
        for index in overlapping(slots, span):
            slot, values = slots[index], np.asarray(self.leaves[index])
            view = view_of(table, slot)
            if slot.tensor.role == "parameter" and values.dtype != np.float32:
                with np.errstate(over="ignore", invalid="ignore"):  # the worker checks the result
                    # The rounding of `load` must not count as a change.
                    view += np.subtract(values, view.astype(values.dtype), dtype=np.float32)
                    self.load(table, slots, slot.elements)
            else:
                view[...] = values

    def load(self, table: Floats, slots: Sequence[Slot], span: slice | None = None) -> None:
        """Replace all leaves, or those that overlap ``span``, by copies of their slots in ``table``.

        JAX reads NumPy arrays asynchronously, and on the CPU it keeps using an aligned array's memory.
        The table will be overwritten, so JAX must not get a view of it. Each leaf is therefore copied
        once, into aligned memory that JAX can then keep.
        """
        indices, copies = range(len(slots)) if span is None else overlapping(slots, span), []
        for index in indices:
            slot, self.leaves[index] = slots[index], None  # frees the old one first
            dtype, size = jax.numpy.dtype(slot.tensor.dtype), slot.tensor.size
            copy = aligned(-(-size * dtype.itemsize // 4)).view(dtype)[:size]
            values = table[slot.elements]
            copy[:] = np.rint(values) if slot.tensor.role == "counter" else values
            copies.append(copy.reshape(slot.tensor.shape))
        leaves = jax.device_put(copies, [self._shardings[index] for index in indices])
        for index, leaf in zip(indices, leaves, strict=True):
            self.leaves[index] = leaf

    def leaves_of(self, tree: Any, what: str) -> list[Any]:
        """Return the leaves of ``tree``, which must have the same structure and shapes as this pytree.

        Otherwise the method raises a `UserError`, whose message refers to ``tree`` as ``what``.
        """
        leaves, structure = jax.tree.flatten(tree)
        shapes = [np.shape(leaf) for leaf in leaves]
        if structure == self._structure and shapes == [info.shape for info in self.infos]:
            return list(leaves)
        found = (f"{path} {list(shape)}" for path, shape in zip(_paths(tree), shapes, strict=True))
        expected = (f"{info.names[0]} {list(info.shape)}" for info in self.infos)
        pairs = zip_longest(found, expected, fillvalue="nothing")
        mine, theirs = next((p for p in pairs if p[0] != p[1]), (structure, self._structure))
        raise UserError(f"run.push(): {what} has {mine!s:.200} where prepare() got {theirs!s:.200}")


def _paths(tree: Any) -> list[str]:
    paths = (path for path, _ in jax.tree_util.tree_leaves_with_path(tree))
    return [jax.tree_util.keystr(path, simple=True, separator=".") or "params" for path in paths]


def _describe_leaf(name: str, leaf: Any, role: Role) -> TensorInfo:
    numeric = isinstance(leaf, jax.Array | np.ndarray | np.generic | float | int)
    dtype = str(jax.numpy.result_type(leaf)) if numeric else type(leaf).__name__
    is_integer = dtype in ("int32", "int64") and not np.ndim(leaf)
    if role == "buffer" and is_integer and abs(leaf) < MAX_EXACT_INTEGER:
        role = "counter"
    elif dtype not in FLOAT_TYPES:
        raise UserError(
            f"{name} is {dtype}, but the master weights are float32: convert it, or if it is "
            "constant, pass it to the gradient function separately"
        )
    return TensorInfo(names=(name,), shape=np.shape(leaf), dtype=dtype, role=role)


def view_of(table: Floats, slot: Slot) -> Floats:
    """Return a view of a tensor's elements in the table, with the tensor's shape."""
    return table[slot.elements].reshape(slot.tensor.shape)
