"""Hashes the script's unregistered variables, so that a message can name those that differ.

This is the only module that looks at a script's variables, and it only reads them. No result of a run
depends on what it finds. It may therefore miss a variable, as it does when it samples a large array,
and it may name a harmless one, such as a timer.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import time
import traceback
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType, ModuleType
from typing import Any

import numpy as np
import xxhash

from nodes.frameworks.state.framework import is_generator
from nodes.frameworks.state.script import ScriptState
from nodes.frameworks.state.trees import (
    CODE,
    NAMESPACES,
    encode,
    is_user_defined,
    is_user_file,
    package_of,
)
from nodes.frameworks.state.variables import MAX_SAMPLES, hash_sample

MAX_VALUES = 1000
"""The most values that are read from one variable."""
MAX_ITEMS = 64
"""The most items that are read from one container."""
MAX_DEPTH = 6
MAX_NAMED = 20
"""The most variables that a message names."""

_YEAR = 365 * 86_400.0
_OPAQUE = frozenset({"nodes", "paramserver", "tqdm", "rich", *sys.stdlib_module_names})
"""The packages whose objects, such as loggers and progress bars, hold no state of the training."""
_TRAINERS = frozenset({"accelerate", "lightning", "pytorch_lightning", "torch", "transformers"})


def fingerprints(state: ScriptState) -> dict[str, int]:
    """Return a hash of each variable of the script's frames on the call stack.

    A local variable has a name such as "train.iteration". The attributes of the user's own objects
    count as variables too. The objects and tensors that ``state`` saves are left out.
    """
    reader = _Reader(state)
    found = {}
    for name, value in _variables():
        # The script's own code runs in here, as in a lazy module, and may raise anything.
        with contextlib.suppress(Exception):
            for suffix, part in reader.parts(value):
                found[name + suffix] = reader.fingerprint(part)
    return found


def iterators() -> dict[str, Iterator[Any]]:
    """Return the iterators among the script's variables and its own objects' attributes, by name.

    A newcomer uses the name to find a stream early. If it finds none, it seeks in that stream later.
    """
    values = dict(_variables())
    for name, owner in list(values.items()):
        if type(owner) in NAMESPACES or is_user_defined(type(owner)):
            with contextlib.suppress(Exception):  # see `fingerprints`
                values |= {f"{name}.{key}": value for key, value in vars(owner).items()}
    return {name: value for name, value in values.items() if issubclass(type(value), Iterator)}


def differing(first: Mapping[str, int], second: Mapping[str, int]) -> list[str]:
    """Return the variables that two results of `fingerprints` both have, but with different values."""
    return [name for name, value in first.items() if second.get(name, value) != value]


def listing(names: Sequence[str]) -> str:
    """Return the names of some variables as a list for a message."""
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(f"`{name}`" for name in names[:MAX_NAMED]) + more


def advice(first: Mapping[str, int], second: Mapping[str, int]) -> str:
    """Return a sentence for the end of a message that names the `differing` variables, if any."""
    if not (names := differing(first, second)):
        return ""
    return (
        f". These variables differ and are not registered: {listing(names)}. Keep those that training "
        "depends on in run.state or pass their objects to prepare(), and count with run.step or "
        "batch.index. With a trainer, keep them in a callback instead"
    )


def _script_frames() -> list[FrameType]:
    """Return the frames of the user's files, and those of the package that has called the run."""
    # With this frame in it, the list would be a reference cycle that keeps a gradient alive.
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
    packages = [str(frame.f_globals.get("__name__")).partition(".")[0] for frame in frames]
    caller = next(
        (name for name in packages if name not in _OPAQUE and name not in _TRAINERS), None
    )
    return [
        frame
        for frame, package in zip(frames, packages, strict=True)
        if package == caller or is_user_file(frame.f_code.co_filename)
    ]


def _variables() -> list[tuple[str, Any]]:
    """Return the name and value of each variable, from the innermost frame outward."""
    scopes: dict[str, dict[str, Any]] = {}
    for frame in _script_frames():
        if (local := frame.f_locals) is not frame.f_globals:
            scopes.setdefault(f"{frame.f_code.co_name}.", dict(local))
        module = frame.f_globals.get("__name__")
        scopes.setdefault("" if module == "__main__" else f"{module}.", dict(frame.f_globals))
    variables = [
        (prefix + name, value)
        for prefix, scope in scopes.items()
        for name, value in scope.items()
        if name != "_" and not name.startswith("__")
    ]
    # "trainer.step" is clearer than "fit.self.step", and a message should not have both.
    named = {id(value) for name, value in variables if not name.endswith(".self")}
    return [
        (name, value)
        for name, value in variables
        if not (name.endswith(".self") and id(value) in named)
    ]


class _Reader:
    """Reads a bounded part of any value."""

    def __init__(self, state: ScriptState) -> None:
        self._framework = state.framework
        self._tensors = state.tensor_addresses()
        self._registered = {id(one) for one in state.registered()}

    def parts(self, value: Any) -> list[tuple[str, Any]]:
        """Return the parts of a variable that get names of their own, with the names' suffixes."""
        if id(value) in self._registered or _belongs_to_loop(value):
            return []
        if isinstance(value, ModuleType | type):
            path = vars(value).get("__file__")
            is_own = is_user_file(path) if path else is_user_defined(value)
            entries = vars(value).items() if is_own else ()
            return [(f".{name}", one) for name, one in entries if isinstance(one, int | float)]
        is_plain = type(value) in NAMESPACES or is_user_defined(type(value))
        if is_plain and getattr(value, "__dict__", None) and not hasattr(type(value), "state_dict"):
            return [(f".{name}", one) for name, one in vars(value).items()]
        return [("", value)]

    def fingerprint(self, value: Any) -> int:
        """Return a hash of a value."""
        pieces = itertools.islice(self._read(value, 0), MAX_VALUES)
        return xxhash.xxh32_intdigest(repr(list(pieces)).encode(errors="replace"))

    def _read(self, value: Any, depth: int) -> Iterator[object]:
        framework = self._framework
        cls = type(value)
        if id(value) in self._registered or depth > MAX_DEPTH:
            yield None
        elif cls is float and abs(value - time.time()) < _YEAR:
            yield "a timestamp"
        elif isinstance(value, str | bytes):
            yield value[:MAX_SAMPLES]
        elif isinstance(value, int | float | range | np.generic):
            yield value
        elif framework.is_tensor(value):
            is_saved = framework.address(value) in self._tensors
            yield None if is_saved else hash_sample(value, framework)
        elif is_generator(value):
            yield xxhash.xxh32_intdigest(encode(value, framework))
        elif isinstance(value, CODE):
            yield getattr(value, "__qualname__", None)
        else:
            items = _items(value)
            yield cls.__name__, len(items)
            for item in itertools.islice(items, MAX_ITEMS):
                yield from self._read(item, depth + 1)


def _belongs_to_loop(value: Any) -> bool:
    """Return True for a ``Run``, a ``FrameworkBackend`` and the like, even of a user's subclass."""
    return any(base.__module__.startswith("nodes.frameworks.loop.") for base in type(value).__mro__)


def _items(value: Any) -> Any:
    """Return the items of a container, or the attributes of an object that may hold state."""
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list | tuple | set | deque):
        return value
    if _belongs_to_loop(value):
        return ()
    is_own = type(value) in NAMESPACES or is_user_defined(type(value))
    if isinstance(value, ModuleType) or (not is_own and package_of(type(value)) in _OPAQUE):
        return ()
    return [
        one
        for name, one in getattr(value, "__dict__", {}).items()
        if is_own or not name.startswith("_") or isinstance(one, dict) or is_generator(one)
    ]
