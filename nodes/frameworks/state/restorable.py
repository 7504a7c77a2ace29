"""Finds out at the start of a run whether another process could restore the registered objects."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterator
from typing import Any

from nodes.frameworks.memory import find_memory_error
from nodes.frameworks.state.framework import Framework, Generators, is_generator
from nodes.frameworks.state.trees import NAMESPACES, Packer, Unpacker, is_user_defined
from paramserver.errors import UserError

MAX_LOADED_BYTES = 32 << 20
"""An object with more state is not loaded on trial, because its ``load_state_dict`` may copy it."""
MAX_ENTRIES = 1000
"""The entries of a longer container, such as a dataset, are not copied for the trial."""


class _SharingUnpacker(Unpacker):
    """An `Unpacker` for nodes that contain tensors instead of their bytes. It copies no tensor."""

    def _unpack_tensor(self, detail: Any, stored: Any, into: Any, name: str) -> Any:
        return stored


def require_restorable(value: Any, framework: Framework) -> None:
    """Raise `UserError` if an object cannot be saved, or cannot load what it has saved."""
    name = framework.label(value)
    role = framework.role(value)
    if not hasattr(type(value), "load_state_dict") or not (role or is_user_defined(type(value))):
        return
    sizes = {}

    def store(tensor: Any, _: str) -> Any:
        sizes[framework.address(tensor)] = framework.layout(tensor).size
        return tensor

    try:
        with Generators(framework).seeded(0):
            packer = Packer(framework, store)
            unpacker = _SharingUnpacker(framework)
            state = framework.state_dict(value)
            packer.pack(state, name)
            if role == "optimizer":  # a joining worker has none of this state, and must create it
                unpacker.unpack(packer.pack(state.get("state"), name), None, f"{name}.state")
            copies: dict[int, Any] = {}
            stand_in = _stand_in(value, copies)
            if any(key == id(one) for key, one in copies.items()):
                return  # a load may advance this iterator or write to this file, which has no copy
            if stand_in is not value and (
                role == "model" or sum(sizes.values()) <= MAX_LOADED_BYTES
            ):
                captured = framework.capture(stand_in)
                assert captured is not None
                framework.restore(*captured, stand_in)
    # A long chain of the script's objects, such as a graph, cannot be copied.
    except RecursionError:
        return
    except Exception as error:  # the script's own code runs in here
        if find_memory_error(error):
            raise
        reason = " ".join(str(error).split())[:500]
        raise UserError(
            f"the state of {name} could not be restored after a failure ({type(error).__name__}: "
            f"{reason}): state_dict() must return tensors and plain values, which load_state_dict() "
            "accepts"
        ) from error


def _stand_in(value: Any, copies: dict[int, Any]) -> Any:
    """Copy a value's containers, generators, and loadable or user-defined objects, and share the rest.

    A load into the result leaves the script's own objects alone, and writes each tensor onto itself.
    ``copies`` gets each copy under the ``id`` of its original, and each shared iterator under its own.
    """
    cls: Any = type(value)
    if id(value) in copies:
        return copies[id(value)]
    may_change = hasattr(cls, "load_state_dict") or is_user_defined(cls) or cls in NAMESPACES
    if cls.__module__ in ("builtins", "collections") and isinstance(
        value, dict | list | set | deque
    ):
        new: Any = copy.copy(value)
        entries = new
    elif may_change and hasattr(value, "__dict__") and _is_plain_class(cls):
        new = cls.__new__(cls)
        entries = vars(new)
        entries.update(vars(value))
    elif is_generator(value):
        return copies.setdefault(id(value), copy.deepcopy(value))
    elif issubclass(cls, Iterator):
        return copies.setdefault(id(value), value)
    else:
        return value
    copies[id(value)] = new
    if len(entries) > MAX_ENTRIES:
        return new
    if isinstance(entries, dict):
        for key, entry in entries.items():
            entries[key] = _stand_in(entry, copies)
    elif isinstance(entries, list):
        entries[:] = [_stand_in(entry, copies) for entry in entries]
    return new


def _is_plain_class(cls: Any) -> bool:
    """Return True if instances can be copied by their ``__dict__``, and have no ``__del__``."""
    return (cls.__new__ is object.__new__ or cls in NAMESPACES) and not (
        hasattr(cls, "__del__") or getattr(cls, "__slots__", False)
    )
