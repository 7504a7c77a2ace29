"""Carries the variables that a script has changed, even if it has not put them into ``run.state``.

A joining worker skips the iterations that are over. Without this module, its ``iteration += 1`` would
count from zero, and it would silently compute another objective than the other workers.

The variables are the globals and locals of the user's frames on the call stack, and the attributes of
the user's own objects among them, such as ``self.step``. Each one gets a fingerprint at the first
``prepare()``. A variable with the same fingerprint later is set-up, such as a device or a data set, and
stays each worker's own. So does one that cannot be saved, such as a file, or one that is too large: if
that is data, the comparison of the batches detects a difference. All others are saved.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import functools
import inspect
import os
import sys
import types
import warnings
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import msgpack
import xxhash

from nodes.frameworks.state.framework import Framework, is_generator
from nodes.frameworks.state.source import Variable
from nodes.frameworks.state.trees import CODE, Packer, Unpacker, is_user_defined, is_user_file
from paramserver.errors import UserError

MAX_ELEMENTS = 200_000
"""The most elements in a variable's containers. Walking through that many takes about 0.1 s."""
MIN_BYTES = 64 << 20
"""A variable's tensors may have this size, or four times that of the registered objects if larger."""
_NUMBERS = (bool, int, float)
_MAX_DEPTH = 4
_MAX_ENTRIES = 200

Key = tuple[str, ...]
"""A module or function, the name of one of its variables, and any attributes below that."""
Changed = dict[tuple[str, Variable], bool]
"""Some variables, each after its `scope_of`, with True for those that are changed in place."""


class _Mark(NamedTuple):
    """A variable at one time. ``fingerprint`` is None if the value is not saved as a whole."""

    identity: int
    fingerprint: int | None
    number: float | None


def _scopes() -> dict[str, tuple[Any, types.FrameType]]:
    """Return each namespace of the user's frames with its frame, from the outermost one inward."""
    frames, frame = [], sys._getframe()
    while frame := frame.f_back:  # type: ignore[assignment]
        if is_user_file(frame.f_code.co_filename):
            frames.append(frame)
    scopes: dict[str, tuple[Any, types.FrameType]] = {}
    for frame in reversed(frames):
        scopes[str(frame.f_globals.get("__name__"))] = frame.f_globals, frame
        if frame.f_locals is not frame.f_globals:
            name = f"{frame.f_code.co_qualname}()"
            while name in scopes:
                name += "'"
            scopes[name] = frame.f_locals, frame
    return scopes


def _release(scopes: dict[str, tuple[Any, types.FrameType]]) -> None:
    """Empty the frames' copies of their locals, which would keep old models and activations alive."""
    for namespace, frame in scopes.values():
        is_copy = type(namespace) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
        is_named = any(one is namespace for one in namespace.values())  # `options = locals()`
        if is_copy and namespace is not frame.f_globals and not is_named:
            namespace.clear()


def write_back(frame: types.FrameType) -> None:
    """Make changes to the dict that ``frame.f_locals`` has returned take effect. This works once."""
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def _entries(owner: Any, name: str) -> tuple[Any, str]:
    """Return the dict in which an object keeps a part of a `Variable`, and the part's key."""
    if name.startswith("["):
        return owner if isinstance(owner, dict) else getattr(owner, "__dict__", {}), name[1:-1]
    attributes = getattr(owner, "__dict__", {})
    tables = (attributes.get(one) for one in ("_buffers", "_modules"))  # of a PyTorch module
    return next((t for t in tables if isinstance(t, dict) and name in t), attributes), name


def _follow(namespace: Any, variable: Variable) -> Iterator[tuple[Any, str]]:
    """Yield the dict and the key of each part of a variable, up to the first one without a value."""
    yield (entries := namespace), (key := variable[0])
    for name in variable[1:]:
        if key not in entries:
            return
        entries, key = _entries(entries[key], name)
        yield entries, key


def user_frame() -> types.FrameType:
    """Return the innermost frame of the user's own code."""
    frame = sys._getframe()
    while frame.f_back and not is_user_file(frame.f_code.co_filename):
        frame = frame.f_back
    return frame


def scope_of(frame: types.FrameType, variable: Variable) -> str:
    """Return the scope of a frame's variable for `places_of`. Any frame may reach an attribute."""
    code, name = frame.f_code, variable[0]
    if len(variable) > 1 or name in code.co_freevars:
        return ""
    is_local = name in code.co_varnames + code.co_cellvars
    return f"{code.co_qualname}()" if is_local else str(frame.f_globals.get("__name__"))


def values_of(frame: types.FrameType, variable: Variable) -> list[Any]:
    """Return the values of ``a``, ``a.b`` and ``a.b.c`` in a frame, as far as they exist."""
    namespace = frame.f_locals
    places = _follow(namespace if variable[0] in namespace else frame.f_globals, variable)
    values = [entries[key] for entries, key in places if key in entries]
    _release({"": (namespace, frame)})
    return values


@contextlib.contextmanager
def places_of(
    variables: Sequence[tuple[str, Variable]],
) -> Iterator[list[tuple[Any, str] | None]]:
    """Provide the dict and the key through which each variable on the call stack is read and assigned.

    A variable comes with the name of its function or module, or with "" for any that has it.
    """
    scopes, places = _scopes(), list[Any]()
    for scope, variable in variables:
        having = [
            n for k, (n, _) in scopes.items() if k == scope or (not scope and variable[0] in n)
        ]
        parts = list(_follow(having[-1], variable)) if having else []
        places.append(
            parts[-1]
            if len(parts) == len(variable) and type(parts[-1][0]) is not types.MappingProxyType
            else None
        )
    yield places
    _write_back_all(scopes)


def _write_back_all(scopes: dict[str, tuple[Any, types.FrameType]]) -> None:
    for namespace, frame in scopes.values():
        if namespace is not frame.f_globals:
            write_back(frame)
    _release(scopes)


class _Counters(dict[str, Any]):
    """The numbers and generators of a class, module or closure. Assignments reach the original."""

    def __init__(self, owner: Any) -> None:
        self._owner, self._cells = owner, {}
        entries = dict(vars(owner))
        if closure := getattr(owner, "__closure__", None):
            self._cells = dict(zip(owner.__code__.co_freevars, closure, strict=True))
            with contextlib.suppress(ValueError):  # a cell may be empty
                entries |= {name: cell.cell_contents for name, cell in self._cells.items()}
        kept = (name for name, one in entries.items() if type(one) in _NUMBERS or is_generator(one))
        super().__init__((name, entries[name]) for name in kept if not name.startswith("__"))

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self._cells:
            self._cells[name].cell_contents = value
        elif self.get(name) != value:
            setattr(self._owner, name, value)


def _members(value: Any) -> dict[str, Any] | None:
    """Return the attributes or entries of a value that can be treated as variables of their own."""
    cls = type(value)
    if cls is dict:
        return value if len(value) <= _MAX_ENTRIES and set(map(type, value)) <= {str} else None
    if cls in (type, types.FunctionType, types.ModuleType):
        path = vars(value).get("__file__") if cls is types.ModuleType else None
        is_own = is_user_file(path) if path else is_user_defined(value)
        return (_Counters(value) or None) if is_own else None
    if str(cls.__module__).startswith("torch.utils.data"):
        names = ("generator", "sampler", "batch_sampler")  # what a loader carries from pass to pass
        return {name: vars(value)[name] for name in names if name in getattr(value, "__dict__", ())}
    plain = cls in (argparse.Namespace, types.SimpleNamespace) or is_user_defined(cls)
    whole = hasattr(cls, "state_dict") or issubclass(cls, type | dict | list)
    return getattr(value, "__dict__", None) if plain and not whole else None


class FrameVariables:
    """The variables of the calling frames. Create this at the script's first ``prepare()``.

    Args:
        framework: Converts the tensors and objects.
        registered: The size of each tensor that is saved anyway, by its address.
    """

    def __init__(self, framework: Framework, registered: dict[Hashable, int]) -> None:
        self._framework = framework
        self._first: dict[Key, _Mark] = {}
        self._too_large: set[Key] = set()
        self._first = {key: mark for key, _, mark in self._walk(registered, first=True)}

    def add_functions(self) -> None:
        """Also watch the variables that have been given a function or class since ``prepare()``."""
        for scope, (namespace, _) in (scopes := _scopes()).items():
            for name, value in namespace.items():
                if isinstance(value, CODE) and (scope, name) not in self._first:
                    self._first[scope, name] = mark = _Mark(id(value), None, None)
                    if _members(value) is None:
                        code = self._fingerprint({}, {}, (scope, name), value)
                        self._first[scope, name] = mark._replace(fingerprint=code)
        _release(scopes)

    def pack(self, packer: Packer, registered: dict[Hashable, int]) -> list[Any]:
        """Return the key and the node of each changed variable, and whether it is the same object.

        An unchanged number is listed without a node, because a joining worker may have changed it.
        Of a tensor that is too large, only PyTorch's count of the writes to it is listed.
        """
        entries: list[Any] = []
        for key, value, now in self._walk(registered):
            first = self._first.get(key, _Mark(0, None, None))
            if now.fingerprint not in (None, first.fingerprint):
                node = packer.pack(value, ".".join(key[1:]))
                entries.append([key, node, now.identity == first.identity])
            elif now.number is not None:
                entries.append([key, None, None])
            elif now.fingerprint is None and (writes := self._writes(value)):
                entries.append([key, writes, None])
        return entries

    def load(self, entries: list[Any], unpacker: Unpacker, *, final: bool) -> None:
        """Set the variables that `pack` listed; unless ``final``, only those that have no value yet.

        Raises:
            UserError: A variable has a value here, but the saved one cannot replace it.
        """
        scopes = _scopes()
        for key, node, same in entries:
            namespace = scopes[key[0]][0] if key[0] in scopes else None
            for name in key[1:-1]:
                namespace = None if namespace is None else _members(namespace.get(name))
            if namespace is None:
                continue
            own = namespace.get(name := key[-1])
            is_path = isinstance(own, str | os.PathLike) and os.path.isabs(own)
            if own is not None and (is_path or not final):
                continue
            if same is None and node:
                if final and own is not None and self._writes(own) != node:
                    raise UserError(
                        f"the skipped steps have changed {'.'.join(key[1:])}, which is too large to "
                        "be saved by itself: pass it to prepare()"
                    )
            elif same is None:
                first = self._first.get(tuple(key))
                namespace[name] = own if first is None or first.number is None else first.number
            else:
                try:
                    namespace[name] = unpacker.unpack(node, own, ".".join(key[1:]), overwrite=same)
                except UserError:
                    # If the variable stays unbound, the script cannot use it unnoticed.
                    if final and name in namespace:
                        raise
        _write_back_all(scopes)

    def _writes(self, value: Any) -> int:
        with contextlib.suppress(RuntimeError):  # a tensor of inference mode has no count
            return getattr(value, "_version", 0) if self._framework.is_tensor(value) else 0
        return 0

    def _walk(
        self, registered: dict[Hashable, int], *, first: bool = False
    ) -> Iterator[tuple[Key, Any, _Mark]]:
        opened: set[int] = set()
        unchanged: set[int] = set()
        hashes: dict[Hashable, tuple[int, Any]] = {}
        fingerprint = functools.partial(self._fingerprint, registered, hashes)

        def visit(key: Key, value: Any) -> Iterator[tuple[Key, Any, _Mark]]:
            before, members = self._first.get(key), _members(value)
            known = before is not None and before[:2] == (id(value), None)
            in_parts = known or (first and members is not None and members is not value)
            number = value if type(value) in _NUMBERS else None
            now = _Mark(id(value), None if in_parts else fingerprint(key, value), number)
            if now == before and number is None and value is not None:
                unchanged.add(id(value))
            yield key, value, now
            is_new = id(value) not in opened and len(key) < _MAX_DEPTH
            if now.fingerprint is None and members and is_new:
                opened.add(id(value))
                for name, member in list(members.items()):
                    yield from visit((*key, name), member)

        for scope, (namespace, frame) in (scopes := _scopes()).items():
            arguments = frame.f_code.co_varnames[: frame.f_code.co_argcount]
            for name, value in list(namespace.items()):
                passed = name in arguments and id(value) in unchanged and type(value) is not str
                if not (passed or name.startswith("__")):
                    yield from visit((scope, name), value)
        _release(scopes)

    def _fingerprint(
        self,
        registered: dict[Hashable, int],
        hashes: dict[Hashable, tuple[int, Any]],
        key: Key,
        value: Any,
    ) -> int | None:
        """Return a hash of a variable's content, or None if it is not to be saved."""
        framework, left = self._framework, max(MIN_BYTES, 4 * sum(registered.values()))

        def store(tensor: Any, name: str) -> int:
            nonlocal left
            if (address := framework.address(tensor)) in registered:
                return 0  # the variable is another name for it, so its content does not matter
            if (left := left - framework.layout(tensor).size) < 0:
                raise OverflowError(name)
            if address not in hashes:
                hashes[address] = xxhash.xxh3_64_intdigest(framework.to_bytes(tensor).data), tensor
            return hashes[address][0]

        # The script's own code runs in here, such as a state_dict(), and may raise anything.
        with contextlib.suppress(Exception):
            try:
                node = Packer(framework, store, limit=MAX_ELEMENTS).pack(value, "")
            except OverflowError:
                self._warn_once(key, value)
                raise
            kind, _, detail, _ = node if isinstance(node, list) else ("scalar", 0, "", [])
            is_data = kind == "object" and detail[0] == "object" and hasattr(value, "__iter__")
            # A function that is new, such as a logger, may be meant to differ between the workers.
            is_new = kind == "code" and bool(self._first) and key not in self._first
            if not (is_new or is_data):  # the loop itself positions the data
                return xxhash.xxh3_64_intdigest(msgpack.packb(node))
        return None

    def _warn_once(self, key: Key, value: Any) -> None:
        before = self._first.get(key)
        if before and before.identity == id(value) and key not in self._too_large:
            self._too_large.add(key)
            warnings.warn(
                f"{'.'.join(key[1:])} has grown too large to be saved by itself: if a joining or "
                "resumed worker needs it, keep it in run.state",
                stacklevel=1,
            )
