"""Loads the batches that a run assigns to a JAX script."""

from __future__ import annotations

from typing import Any

import numpy as np

from nodes.frameworks.description import DataInfo
from nodes.frameworks.jax import jax
from nodes.frameworks.worker.probes import probe_dataset
from nodes.frameworks.worker.sampling import seed_python_and_numpy
from paramserver.errors import UserError


class BatchedDataset:
    """Loads batches of a pytree of arrays, or of a map-style dataset."""

    def __init__(self, source: Any, what: str, collate: Any) -> None:
        self._source, self._collate = source, collate
        if isinstance(source, list):
            self._columns = False
            if collate is None and source and _is_array(source[0]):
                raise UserError(
                    f"{what} is a list of arrays: stack them if they are examples, or pass a tuple "
                    "if each has one row per example"
                )
        else:
            self._columns = _is_array(source) or not jax.tree_util.all_leaves([source])
        if self._columns:
            leaves = jax.tree.leaves(source, is_leaf=_is_list)
            lengths = {len(leaf) if _is_array(leaf) and leaf.ndim else -1 for leaf in leaves}
            if len(lengths) != 1 or -1 in lengths:
                found = [getattr(leaf, "shape", type(leaf).__name__) for leaf in leaves[:5]]
                raise UserError(f"{what} must have arrays with one row per example, not {found}")
            self._source, self._length = jax.tree.map(np.asarray, source), lengths.pop()
        elif hasattr(source, "__len__") and hasattr(source, "__getitem__"):
            self._length = len(source)
        else:
            raise UserError(
                f"{what} is a {type(source).__name__}: a run needs __len__ and __getitem__, or arrays"
            )
        if not self._length:
            raise UserError(f"{what} is empty")

    def _get(self, index: Any) -> Any:
        if self._columns:
            return jax.tree.map(lambda array: array[index], self._source)
        return self._source[index]

    def describe(self, **batching: Any) -> DataInfo:
        """Return the dataset's length and summaries of a few examples, for comparison between workers.

        ``batching`` holds the other `DataInfo` fields, which the script set.
        """

        def example(index: int) -> object:
            seed_python_and_numpy(index)
            return jax.tree.leaves(self._get(index), is_leaf=_is_list)

        probes = probe_dataset(self._length, example, _to_array)
        return DataInfo(length=self._length, probes=probes, **batching)

    def load(self, indices: list[int], seed: int) -> Any:
        """Return a batch of examples, after seeding the global generators."""
        seed_python_and_numpy(seed)
        if self._columns and self._collate is None:
            return self._get(np.array(indices))
        examples = [self._get(index) for index in indices]
        if self._collate is not None:
            return self._collate(examples)
        try:
            return jax.tree.map(lambda *leaves: np.stack(leaves), *examples, is_leaf=_is_list)
        except ValueError as error:
            reason = str(error).partition("\n")[0]
            raise UserError(f"cannot stack the examples ({reason:.200}): pass collate_fn") from None


def _is_array(value: Any) -> bool:
    return isinstance(value, np.ndarray | jax.Array)


def _is_list(value: Any) -> bool:
    """Return True for a list, so that JAX treats it as one leaf instead of as a pytree of scalars.

    A list inside an example, such as a list of token IDs, stands for one array.
    """
    return isinstance(value, list)


def _to_array(value: Any) -> Any:
    if not _is_array(value):
        return None
    return np.asarray(value, np.float32 if value.dtype == jax.numpy.bfloat16 else None)
