"""Gives all workers what a microbatch has added to the lists and counters of a library's objects."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

from nodes.frameworks.state.trees import is_user_defined
from nodes.frameworks.state.variables import MAX_ELEMENTS, fingerprint
from nodes.frameworks.torch.internals import CHILD_TABLE, TENSOR_TABLES
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError

Key = tuple[Any, ...]
"""The name of an object, the name of its attribute, and any keys below that."""
_MAX_DEPTH = 4
_MAX_ENTRIES = 1000
_MAX_BYTES = 1 << 20


def helpers_of(owner: Any) -> dict[str, Any]:
    """Return the attributes that are objects of the user's, such as meters, but no data or models."""
    return {
        name: value
        for name, value in vars(owner).items()
        if is_user_defined(type(value)) and hasattr(value, "__dict__")
        if not any(hasattr(value, method) for method in ("__getitem__", "__iter__", "forward"))
    }


class Tallies:
    """Merges the changes that microbatches make to lists and counters, such as a trainer's metrics.

    Call `take_back` after each microbatch, to undo and collect its changes. After the step, every
    worker passes the changes of all microbatches to `apply`, in order. The values then are as if one
    process had computed the step. Lists and counters within dicts are tracked too.

    Args:
        owners: The objects by name.
        counters: The names of the numbers to which a microbatch adds. It must change no other number,
            because a sum, a moving average and a last value cannot be told apart.
    """

    def __init__(self, owners: Mapping[str, Any], counters: Collection[str]) -> None:
        self._root = {name: vars(one) for name, one in owners.items()}
        self._counters = counters
        self._before = {key: (value, mark) for key, _, value, mark in _walk(self._root, ())}

    def take_back(self) -> list[tuple[Key, bool, Any]]:
        """Undo a microbatch's changes to the lists and counters, and return them for `apply`.

        A change consists of the attribute's path, a flag that is True for an addition and False for a
        replacement, and the added or new value.

        Raises:
            UserError: Anything else has changed in place, or a number that is no counter.
        """
        changes = []
        for key, parent, value, mark in list(_walk(self._root, ())):
            old, old_mark = self._before.get(key, (None, None))
            if isinstance(value, list) and value is old and mark >= old_mark:
                if mark > old_mark:
                    changes.append((key, True, value[old_mark:]))
                del value[old_mark:]
            elif isinstance(value, list) and key not in self._before:
                changes.append((key, True, parent.pop(key[-1])))
            elif isinstance(value, list) and value is not old:
                changes.append((key, False, value))
                parent[key[-1]] = old
            elif key[-1] in self._counters:
                changes.append((key, True, value - old))
                parent[key[-1]] = old
            elif old_mark not in (None, mark) and (value is old or not getattr(value, "ndim", 0)):
                raise UserError(
                    f"a microbatch changes {'.'.join(map(str, key))}, but each worker computes only "
                    "some microbatches: append to a list, or change it in a hook of the whole step"
                )
        return changes

    def apply(self, changes: Iterable[tuple[Key, bool, Any]], factor: float = 1.0) -> None:
        """Redo the changes that `take_back` has collected for a microbatch, in any worker.

        The counters grow by ``factor`` times as much. With local steps, a worker's own microbatches
        thus stand for the whole step.
        """
        for (*path, name), is_addition, value in changes:
            parent: Any = self._root
            for part in path:
                parent = parent.setdefault(part, {})
            if name in self._counters and factor != 1:
                parent[name] += round(float(value) * factor)
            elif is_addition and name in parent:
                parent[name] += value
            else:
                parent[name] = value


def _walk(parent: dict[Any, Any], path: Key) -> Iterator[tuple[Key, dict[Any, Any], Any, Any]]:
    """Yield the lists, numbers and metrics in ``parent``, and in the dicts nested in it.

    Each item has the value's key, the dict that holds it, the value, and a summary for detecting
    changes, such as a list's length.
    """
    for name, value in parent.items():
        if name == CHILD_TABLE:  # whose metrics the adapter combines
            continue
        if isinstance(value, dict) and len(path) < _MAX_DEPTH and len(value) < _MAX_ENTRIES:
            yield from _walk(value, (*path, name))
        elif isinstance(value, list | deque):
            yield (*path, name), parent, value, len(value)
        elif type(value) in (int, float) or (isinstance(value, torch.Tensor) and not value.dim()):
            yield (
                (*path, name),
                parent,
                value,
                repr(value.item() if TORCH.is_tensor(value) else value),
            )
        elif hasattr(type(value), "metric_state"):  # a metric of torchmetrics, or a collection
            yield (*path, name), parent, value, fingerprint(value.metric_state, TORCH, MAX_ELEMENTS)
        elif (
            TORCH.is_tensor(value) and value.nbytes <= _MAX_BYTES and path[-1] not in TENSOR_TABLES
        ):
            # The run itself watches the registered tensors.
            yield (*path, name), parent, value, fingerprint(value, TORCH)
