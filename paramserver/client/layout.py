"""Finds a table's arrays in a user's values, and by their names, at a small cost for each array.

`paramserver.client.values` can take any value apart, but builds the path of every array to do so. A
handle's pushes and pulls all have the table's structure, so its `TableLayout` works that out once.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np

from paramserver.base import Floats, join_first, numpy_dtype
from paramserver.client.selection import ElementSelection, Gradient
from paramserver.client.values import (
    MAX_LISTED,
    NamedTuples,
    as_array,
    flatten,
    format_mismatch,
    non_finite_error,
    rebuild_sequence,
)
from paramserver.config import ITEMSIZE, SEQUENCE_TAGS, TableSpec, index_path, key_path
from paramserver.errors import UserError
from paramserver_kernels.engine.magnitude import is_finite

MIN_UNJOINED_SIZE = 1 << 13
"""The mean size of a gradient's arrays, in elements, from which they are sent without being joined."""
_FLOAT32 = np.dtype(np.float32)
_FLOATS = {_FLOAT32, np.dtype(np.float64), np.dtype(np.float16)}


@dataclass(slots=True)
class _Node:
    """An array, or a dict, list or tuple, which has the table's arrays ``[first, stop)``."""

    path: str
    first: int
    stop: int
    kind: str  # "array", "dict", "list" or "tuple"
    children: dict[Any, _Node]


class Wanted(NamedTuple):
    """The arrays that a pull names.

    Attributes:
        nodes: What each name stands for.
        indices: The positions of their arrays in the table, ascending.
        selection: The elements of those.
    """

    nodes: dict[str, _Node]
    indices: list[int]
    selection: ElementSelection


class _Irregular(Exception):
    """Signals that a value does not plainly have the table's structure."""


class TableLayout:
    """Converts between a user's values and the elements of the table ``name``.

    Args:
        name: The table's name, for error messages.
        spec: Its specification.
        named_tuples: The classes of those of its tuples that are named.
    """

    def __init__(self, name: str, spec: TableSpec, named_tuples: NamedTuples) -> None:
        self.spec = spec
        self._name = name
        self._named_tuples = named_tuples
        self._paths = [*spec.arrays]
        self._shapes = [*spec.arrays.values()]
        self._ranges = [*pairwise(accumulate(map(math.prod, self._shapes), initial=0))]
        if spec.is_versioned:  # whole pairs of words, so that packing keeps every dtype aligned
            self._ranges = [
                (one.start // 8 * 2, min(-(-one.stop // 8) * 2, spec.size)) for one in spec.layout
            ]
        self._views = [
            (slice(*span), None if len(shape) == 1 else shape)
            for span, shape in zip(self._ranges, self._shapes, strict=True)
        ]
        self._nodes: dict[str, _Node] = {}
        self._root = self._index([spec.size] if spec.shapes is None else spec.shapes, "", 0)
        is_plain = self._root.kind == "array" and not spec.is_versioned
        self._plain_shape = self._shapes[0] if is_plain else None  # of a table that is one array

    def _index(self, shapes: Any, path: str, first: int) -> _Node:
        """Return the node at ``path``, which begins at array ``first``, and add it by its path."""
        node = _Node(path, first, first, "array", {})
        inner: list[tuple[Any, str, Any]] = []
        if isinstance(shapes, dict):
            node.kind = "dict"
            node.children = dict.fromkeys(shapes, node)  # a pull keeps the creator's order of keys
            inner = [(key, key_path(path, key), shapes[key]) for key in sorted(shapes)]
        elif shapes and shapes[0] in SEQUENCE_TAGS:
            node.kind = shapes[0]
            inner = [(at, index_path(path, at), item) for at, item in enumerate(shapes[1:])]
        else:
            node.stop += 1
        for key, child_path, child_shapes in inner:
            node.children[key] = self._index(child_shapes, child_path, node.stop)
            node.stop = node.children[key].stop
        if node.kind == "array" or path not in self._nodes:
            self._nodes[path] = node
        return node

    # Pushes

    def gather(self, value: object) -> Gradient:
        """Convert a gradient, in which a dict may lack items, and any item may be None.

        A list or tuple must have all of its items, or the others would shift.

        Raises:
            UserError: The value has something that the table lacks, or with another shape.
            NonFinite, Rejected: See `flatten`.
        """
        if type(value) is Gradient:
            return value
        if (
            type(value) is np.ndarray
            and value.shape == self._plain_shape
            and value.dtype is _FLOAT32
        ):
            flat = value.ravel()
            if is_finite(flat):
                return Gradient([flat])
        if self._root.kind == "array" or value is None or self.spec.is_versioned:
            return Gradient([flatten(self._name, value, self.spec)])
        found: dict[int, Any] = {}
        try:
            self._take(self._root, value, found)
        except _Irregular:
            # It may still be a whole gradient, and otherwise this says what is wrong.
            return Gradient([flatten(self._name, value, self.spec)])
        indices = sorted(found)
        arrays = [
            array
            if type(array := found[at]) is np.ndarray and array.dtype in _FLOATS
            else as_array(self._name, self._paths[at], array)
            for at in indices
        ]
        is_whole = len(indices) == len(self._paths)
        shapes = self._shapes if is_whole else [self._shapes[at] for at in indices]
        if [array.shape for array in arrays] != shapes:
            mismatches = [
                format_mismatch(self._paths[at], shape, array.shape)
                for at, shape, array in zip(indices, shapes, arrays, strict=True)
                if array.shape != shape
            ]
            raise UserError(
                f"table {self._name!r} expects {join_first(mismatches, MAX_LISTED, '; ')}"
            )
        selection = None if is_whole else self._select(indices)
        pieces = _pieces(arrays, self.spec.size if selection is None else selection.size)
        if not all(map(is_finite, pieces)):
            each = zip(indices, (_pieces([array], 0)[0] for array in arrays), strict=True)
            raise non_finite_error(
                self._name, next(self._paths[at] for at, one in each if not is_finite(one))
            )
        return Gradient(pieces, selection)

    def flatten(self, value: object) -> Floats:
        """Convert a value that must have all of the table's arrays to float32 [size]; see `gather`."""
        gradient = self.gather(value)
        selection = gradient.selection
        if selection is not None:
            for path, shape, span in zip(self._paths, self._shapes, self._ranges, strict=True):
                if span[0] < span[1] and not selection.within(*span):
                    raise UserError(
                        f"table {self._name!r} expects {format_mismatch(path, shape, None)}"
                    )
        return gradient.joined()

    def _take(self, node: _Node, value: Any, found: dict[int, Any]) -> None:
        """Add the leaves of ``value``, a container at ``node``, to ``found`` by their positions."""
        children = node.children
        items: Iterable[tuple[Any, Any]]
        if type(value) is dict or isinstance(value, Mapping):
            items = value.items()
        elif (
            node.kind != "dict" and isinstance(value, list | tuple) and len(value) == len(children)
        ):
            items = enumerate(value)
        else:
            raise _Irregular
        for key, item in items:
            child = children.get(key) or self._nodes.get(key_path(node.path, key))
            if (
                child is None
                and node.kind == "dict"
                and not isinstance(item, Mapping | list | tuple)
            ):
                raise self._unknown_name(key_path(node.path, key))
            if child is None or child is node:
                raise _Irregular
            if item is None:
                continue
            if child.kind != "array":
                self._take(child, item, found)
            elif child.first in found:
                raise _Irregular
            else:
                found[child.first] = item

    def _select(self, indices: Iterable[int]) -> ElementSelection:
        return ElementSelection([self._ranges[at] for at in indices])

    def _unknown_name(self, name: object) -> UserError:
        known = join_first([f"{path!r:.80}" for path in self._paths], MAX_LISTED)
        has = "it is a single array" if self._root.kind == "array" else f"it has {known}"
        return UserError(f"table {self._name!r} has no array named {name!r:.80}: {has}")

    # Pulls

    def find(self, names: str | Iterable[str] | None) -> Wanted | None:
        """Look up the paths of some arrays, dicts, lists or tuples. None stands for the whole table.

        Raises:
            UserError: The table has no such path.
        """
        if names is None:
            return None
        nodes = {}
        for name in (
            names if isinstance(names, Iterable) and not isinstance(names, str) else [names]
        ):
            if not isinstance(name, str) or name not in self._nodes:
                raise self._unknown_name(name)
            nodes[name] = self._nodes[name]
        indices = sorted({at for node in nodes.values() for at in range(node.first, node.stop)})
        return Wanted(nodes, indices, self._select(indices))

    def unflatten(self, flat: Floats, wanted: Wanted | None = None) -> Any:
        """Return the table's value, or a dict of what is ``wanted``, as views of ``flat``."""
        if wanted is not None:
            found = {at: self._view(flat, at, wanted.selection) for at in wanted.indices}
            return {name: self._build(node, found) for name, node in wanted.nodes.items()}
        if self._plain_shape is not None:
            return flat if len(self._plain_shape) == 1 else flat.reshape(self._plain_shape)
        if self.spec.is_versioned:
            arrays = [self._view(flat, at, None) for at in range(len(self._paths))]
        else:
            arrays = [flat[at] if to is None else flat[at].reshape(to) for at, to in self._views]
        return self._build(self._root, arrays)

    def _view(self, flat: Floats, index: int, selection: ElementSelection | None) -> Any:
        """Return array number ``index`` as a view of ``flat``, which has the elements ``selection``."""
        start, stop = self._ranges[index]
        shift = 0 if selection is None else selection.position(start) - start
        if not self.spec.is_versioned:
            return flat[start + shift : stop + shift].reshape(self._shapes[index])
        packed = self.spec.layout[index]
        content = flat.view(np.uint8)[
            packed.start + ITEMSIZE * shift : packed.stop + ITEMSIZE * shift
        ]
        return content.view(numpy_dtype(packed.dtype)).reshape(packed.shape)

    def _build(self, node: _Node, arrays: Sequence[Any] | Mapping[int, Any]) -> Any:
        if node.kind == "array":
            return arrays[node.first]
        items = {
            key: arrays[child.first] if child.kind == "array" else self._build(child, arrays)
            for key, child in node.children.items()
        }
        if node.kind == "dict":
            return items
        return rebuild_sequence(node.kind, [*items.values()], self._named_tuples.get(node.path))


def _pieces(arrays: list[Any], size: int) -> list[Floats]:
    """Convert numeric arrays with ``size`` elements in all to the pieces of a `Gradient`."""
    is_small = size <= MIN_UNJOINED_SIZE * len(arrays)
    if is_small and {array.dtype for array in arrays} <= {_FLOAT32}:
        try:
            return [np.frombuffer(bytearray().join(arrays), np.float32)]  # much faster than NumPy
        except TypeError:  # an array is not contiguous
            pass
    with np.errstate(over="ignore"):
        if is_small:
            return [np.concatenate([a.ravel() for a in arrays], dtype=np.float32, casting="unsafe")]
        return [np.ascontiguousarray(array, np.float32).reshape(-1) for array in arrays]
