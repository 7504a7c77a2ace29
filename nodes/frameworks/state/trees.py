"""Converts trees of Python values to plain data and back, without pickle.

A *tree* consists of scalars, tensors, containers, records such as dataclasses, and the objects that
`Framework.capture` knows. Packing turns it into a *node*, which MessagePack can store: a scalar, or a
list ``[kind, identity, detail, children]``. Equal identities mark values that were one object.

Unpacking imports nothing and calls no constructor that the data names, except those of enumerations.
It can fill an existing tree in place, so that other references to its parts stay valid.
"""

from __future__ import annotations

import argparse
import collections
import copy
import dataclasses
import enum
import functools
import sys
import sysconfig
import types
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from pathlib import Path, PosixPath
from typing import Any

import msgpack
import numpy as np

from nodes.frameworks.state.framework import (
    ACCELERATOR,
    CPU,
    HOST,
    LOCAL,
    Bytes,
    Framework,
    StoredBytes,
    TensorLayout,
)
from nodes.frameworks.state.paths import copy_location
from paramserver.errors import UserError

CODE = (type, types.FunctionType, types.MethodType, functools.partial)
_SCALARS = (type(None), bool, int, float, str, bytes)
_SEQUENCES = (list, tuple, set, frozenset, collections.deque, bytearray)
_MAPPINGS = (dict, collections.OrderedDict, collections.Counter, collections.defaultdict)
NAMESPACES = (types.SimpleNamespace, argparse.Namespace)
_VALUES: dict[type, Callable[[Any], Sequence[Any]]] = {
    int: lambda value: (hex(value), 16),
    complex: lambda value: (value.real, value.imag),
    range: lambda value: (value.start, value.stop, value.step),
    slice: lambda value: (value.start, value.stop, value.step),
    PosixPath: lambda value: (str(value),),
}
"""The constructor's arguments for each immutable type that MessagePack lacks."""
_KNOWN = {cls.__name__: cls for cls in (*_SEQUENCES, *_MAPPINGS, *NAMESPACES, *_VALUES, float, str)}
_ROOT = Path(__file__).parents[3]
_LIBRARIES = (sysconfig.get_path("stdlib"), f"{_ROOT}/nodes/", f"{_ROOT}/paramserver/", "<frozen")

user_packages = {"__main__"}
"""The packages that count as the user's wherever they are: those of the script's plain objects."""


@functools.cache
def is_user_file(path: str) -> bool:
    """Return True unless a source file belongs to Python, to an installed package or to paramserver."""
    return not (
        path.startswith(_LIBRARIES) or "/site-packages/" in path or "/dist-packages/" in path
    )


def package_of(definition: Any) -> str:
    """Return the top-level package or module that defines a class or function."""
    return str(getattr(definition, "__module__", "")).partition(".")[0]


def is_kind(value: object, *class_names: str) -> bool:
    """Return True if the class of ``value``, or one of its bases, has one of these names.

    Unlike `isinstance`, this needs no import of an optional library such as Flax, and works for both
    ``lightning`` and ``pytorch_lightning``.
    """
    return any(base.__name__ in class_names for base in type(value).__mro__)


def is_user_defined(definition: Any) -> bool:
    """Return True for a class or function of the user's own code, also in an installed package."""
    name = getattr(definition, "__module__", None) or ""
    path = getattr(sys.modules.get(name), "__file__", None)
    return package_of(definition) in user_packages or (path is not None and is_user_file(path))


def _is_record(cls: type) -> bool:
    """Return True for a class whose instances are fully described by their attributes."""
    simple = all(
        is_user_defined(base) and "__slots__" not in vars(base) for base in cls.__mro__[:-1]
    )
    return cls in NAMESPACES or dataclasses.is_dataclass(cls) or (simple and cls is not object)


def name_of(definition: Any) -> str:
    """Return the name under which a class or function is saved."""
    name = getattr(definition, "__qualname__", "")
    return (
        name
        if _KNOWN.get(name) is definition
        else f"{getattr(definition, '__module__', '')}:{name}"
    )


def find_definition(name: str) -> Any:
    """Return the class or function that `name_of` named if it is imported, or else None."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return _KNOWN.get(name, found)


class Packer:
    """Converts nested Python values (trees) to plain data (nodes) that MessagePack can store.

    Args:
        framework: Converts the tensors and objects.
        store: Receives each tensor with its name, and returns the plain data that stands for it.
            By default, tensors are left out.
        identities: Whether to record which values are the same object.
        devices: Whether to record if a tensor is on the accelerator.
        limit: The most elements that all containers together may have. More raise `OverflowError`.
    """

    def __init__(
        self,
        framework: Framework,
        store: Callable[[Any, str], Any] = lambda *_: None,
        *,
        identities: bool = False,
        devices: bool = True,
        limit: int = sys.maxsize,
    ) -> None:
        self._left = limit
        self._devices = devices
        self._framework = framework
        self._store = store
        self._identities = identities
        self._seen: dict[Hashable, tuple[int, object]] = {}  # keeps each address from being reused

    def pack(self, tree: Any, name: str) -> Any:
        """Convert a value to plain data, or raise a `UserError` that names what cannot be saved."""
        try:
            return self._pack(tree, name)
        except RecursionError:
            raise UserError(f"{name} contains itself") from None

    def leaves(self, tree: Any, name: str) -> Iterator[tuple[str, Any]]:
        """Yield the name and value of each tensor and scalar in a tree, except under `LOCAL`."""
        plain = type(tree) in _SCALARS or self._framework.is_plain_tensor(tree)
        if plain or isinstance(tree, np.generic):
            yield name, copy_location.strip(tree) if type(tree) is str else tree
            return
        for suffix, part in self._split(tree, name)[2]:
            if suffix != f".{LOCAL}":
                yield from self.leaves(part, name + copy_location.strip(suffix))

    def _pack(self, value: Any, name: str) -> Any:
        if type(value) is str and copy_location.root and copy_location.root in value:
            return ["path", 0, value.split(copy_location.root), []]
        if type(value) in _SCALARS and (type(value) is not int or abs(value) < 1 << 63):
            return value
        key: Hashable = id(value)
        if self._framework.is_plain_tensor(value):
            key = self._framework.address(value)
            kind = "tensor"
            layout = self._framework.layout(value)
            if not self._devices and layout.device in (ACCELERATOR, HOST):
                layout = layout._replace(device=CPU)
            detail = list(layout)
            children = self._store(value, name)
        else:
            kind, detail, parts = self._split(value, name)
            children = [self._pack(part, f"{name}{suffix}") for suffix, part in parts]
        if not self._identities:
            return [kind, 0, detail, children]
        return [kind, self._seen.setdefault(key, (len(self._seen) + 1, value))[0], detail, children]

    def _split(self, value: Any, name: str) -> tuple[str, Any, list[tuple[str, Any]]]:
        """Return a value's kind, its detail, and its children with the suffixes of their names."""
        cls = type(value)
        self._left -= len(value) if isinstance(value, (*_SEQUENCES, dict)) else 1
        if self._left < 0:
            raise OverflowError(name)
        if cls in _VALUES:
            return "value", cls.__name__, [("", part) for part in _VALUES[cls](value)]
        if isinstance(value, np.generic):
            array = np.asarray(value)
            if self._framework.is_tensor(array):
                return "scalar", [list(self._framework.layout(array)), array.tobytes()], []
        if cls is np.ndarray and value.dtype == object:
            return "objects", value.shape, [(f".{i}", part) for i, part in enumerate(value.flat)]
        if isinstance(value, enum.Enum):
            return "enum", name_of(cls), [("", value.value)]
        if captured := self._framework.capture(value):
            return "object", [captured[0], self._framework.label(value)], [("", captured[1])]
        if isinstance(value, CODE):
            return "code", name_of(value), []
        if isinstance(value, _SEQUENCES):
            items = sorted(value, key=repr) if isinstance(value, set | frozenset) else value
            detail = [name_of(cls), getattr(value, "maxlen", None)]
            return "sequence", detail, [(f".{i}", part) for i, part in enumerate(items)]
        if isinstance(value, dict | collections.UserDict):
            factory = value.default_factory if type(value) is collections.defaultdict else None
            kind = "mapping"
            entries = dict(value)
        elif _is_record(cls):
            kind = "record"
            factory = None
            entries = _attributes(value)
        else:
            raise UserError(f"{name} is a {cls.__name__}, which has no state_dict()")
        detail = [
            name_of(cls),
            self._pack(factory, name),
            [self._pack(key, name) for key in entries],
        ]
        return kind, detail, [(f".{key}", part) for key, part in entries.items()]


def _attributes(record: Any) -> dict[str, Any]:
    if hasattr(record, "__dict__"):
        return dict(vars(record))
    return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}


def _inline(stored: bytes, *_: object) -> Bytes:
    return np.frombuffer(bytearray(stored), np.uint8)


class Unpacker:
    """Rebuilds Python values from the plain data of a `Packer`, in place where possible.

    Each existing object is filled with at most one saved object. For example, a script may start with
    ``average = model.state_dict()`` and later replace its entries. In a joining worker the entries
    still are the model's tensors. Those have already been filled with the model's weights, so the
    average gets new tensors.

    Args:
        framework: Converts the tensors and objects.
        fetch: Receives what the packer's ``store`` returned, the existing tensor or None, and the name.
            It returns the tensor's bytes, or None to keep the existing tensor. By default, the
            packer has stored the bytes themselves.
        templates: Objects that may be copied if an object of their class is missing.
        protected: The addresses of tensors that must not be overwritten.
        place: Chooses the device of a new tensor; see `Placement.place`.

    Attributes:
        is_final: False if the script may yet add parts to the objects; see `Framework.extend`.
    """

    def __init__(
        self,
        framework: Framework,
        fetch: Callable[[Any, Any, str], Bytes | StoredBytes | None] = _inline,
        templates: Sequence[object] = (),
        protected: Collection[Hashable] = (),
        place: Callable[[TensorLayout, str, Any], TensorLayout] = lambda layout, *_: layout,
    ) -> None:
        self._place = place
        self._framework = framework
        self._fetch = fetch
        self._templates = templates
        self._done: dict[int, Any] = {}
        self._taken = set(protected)
        self._overwrite = True
        self.is_final = True

    def unpack(self, node: Any, into: Any, name: str, *, overwrite: bool | None = None) -> Any:
        """Rebuild a packed value, reusing the parts of ``into`` that have the right type and shape.

        With ``overwrite=False``, only objects, records and empty containers are reused. That is for a
        variable that the script has rebound, whose old value may be a part of the data set.

        Raises:
            UserError: An object can neither be created nor loaded.
        """
        if type(node) is str:
            copy_location.warn_if_bypassed(node)
            if self._framework.is_device_name(into) and self._framework.is_device_name(node):
                return into  # as in `self.device = "cuda"`, which is each worker's own
        if not isinstance(node, list):
            return node
        kind, identity, detail, children = node
        if identity in self._done:
            done = self._done[identity]
            if kind != "tensor":
                return done
            return self._framework.alias(done, self._place(TensorLayout(*detail), name, done))
        if self._key(into) in self._taken:
            into = None
        outer = self._overwrite
        self._overwrite = self._overwrite if overwrite is None else overwrite
        if not self._overwrite and (
            kind == "tensor" or (kind == "object" and detail[0] == "tensor")
        ):
            into = None
        elif not self._overwrite and isinstance(into, (*_SEQUENCES, dict)) and into:
            into = copy.copy(into)
        try:
            value = getattr(self, f"_unpack_{kind}")(detail, children, into, name)
        finally:
            self._overwrite = outer
        if identity:
            self._done[identity] = value
            self._taken.add(self._key(value))
        return value

    def _key(self, value: Any) -> Hashable:
        return self._framework.address(value) if self._framework.is_tensor(value) else id(value)

    def _each(self, nodes: Sequence[Any], existing: Sequence[Any], name: str) -> list[Any]:
        old = [*existing, *[None] * len(nodes)]
        return [self.unpack(node, old[i], f"{name}.{i}") for i, node in enumerate(nodes)]

    def _unpack_tensor(self, detail: Any, stored: Any, into: Any, name: str) -> Any:
        layout = self._place(TensorLayout(*detail), name, None)
        own = self._framework.layout(into) if self._framework.is_tensor(into) else None
        if (
            not own
            or own.dtype != layout.dtype
            or (own.device == "numpy") != (layout.device == "numpy")
        ):
            into = None
        data = self._fetch(stored, into, name)
        if data is None:  # it was left out; a frozen tensor with text may have another length here
            return into
        if own and own.shape != layout.shape:
            into = None
        if isinstance(data, StoredBytes):
            return self._framework.from_file(data, layout, into)
        return self._framework.from_bytes(data, layout, into)

    def _unpack_value(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        return _KNOWN[detail](*self._each(children, (), name))

    def _unpack_path(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        return copy_location.root.join(detail)

    def _unpack_scalar(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        return np.frombuffer(detail[1], detail[0][0])[0] if detail[1] else np.str_()

    def _unpack_objects(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        return np.fromiter(self._each(children, (), name), object).reshape(detail)

    def _unpack_enum(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        cls = _class(detail, into, name, lambda cls: issubclass(cls, enum.Enum))
        return cls(self.unpack(children[0], None, name))

    def _unpack_code(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        if callable(into) and name_of(into) == detail:
            return into
        found = find_definition(detail)
        if found is None or not (detail in _KNOWN or is_user_defined(found)):
            raise _missing(name, detail)
        # As after `self.loss = self.second_loss`, the saved name may be that of another method.
        method = getattr(getattr(into, "__self__", None), detail.rpartition(".")[2], None)
        return method if getattr(method, "__func__", None) is found else found

    def _unpack_object(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        kind, cls = detail
        if self._framework.label(into) != cls:
            similar = [one for one in self._templates if self._framework.label(one) == cls]
            into = copy.deepcopy(similar[0]) if similar and kind == "module" else None
        own = None if into is None else self._framework.capture(into)
        own_tree = None if own is None else own[1]
        tree = self.unpack(children[0], own_tree, name, overwrite=True)
        try:
            if self.is_final and into is not None:
                self._framework.extend(kind, tree, into)
            restored = self._framework.restore(kind, tree, into)
        except (KeyError, RuntimeError, TypeError, ValueError) as error:
            reason = " ".join(str(error).split())[:500]
            raise UserError(f"{name} does not match the run's saved state: {reason}") from error
        if restored is None:
            raise _missing(name, cls)
        return restored

    def _unpack_sequence(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        cls = _class(detail[0], into, name, lambda cls: issubclass(cls, _SEQUENCES), tuple)
        items = self._each(children, into if isinstance(into, list | tuple) else (), name)
        if hasattr(cls, "_fields"):
            return tuple.__new__(cls, items)
        base: Any = next(base for base in _SEQUENCES if issubclass(cls, base))
        if (
            type(into) is not cls
            or base in (tuple, frozenset)
            or detail[1] != getattr(into, "maxlen", None)
        ):
            return base(items) if detail[1] is None else base(items, detail[1])
        into.clear()
        (into.update if base is set else into.extend)(items)
        return into

    def _entries(
        self, keys: Any, children: Any, old: Mapping[Any, Any], name: str
    ) -> dict[Any, Any]:
        pairs = zip(self._each(keys, (), name), children, strict=True)
        return {key: self.unpack(node, old.get(key), f"{name}.{key}") for key, node in pairs}

    def _unpack_mapping(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        if name_of(type(into)) != detail[0] or not isinstance(into, dict):
            cls = _KNOWN[detail[0]] if detail[0] in _KNOWN else find_definition(detail[0])
            into = cls.__new__(cls) if isinstance(cls, type) and issubclass(cls, dict) else {}
        if detail[1] is not None:
            into.default_factory = self.unpack(detail[1], into.default_factory, name)
        entries = self._entries(detail[2], children, into, name)
        into.clear()
        for key, value in entries.items():
            into[key] = value
        return into

    def _unpack_record(self, detail: Any, children: Any, into: Any, name: str) -> Any:
        cls = _class(detail[0], into, name, _is_record)
        old = _attributes(into) if type(into) is cls else {}
        if type(into) is not cls or getattr(
            getattr(cls, "__dataclass_params__", 0), "frozen", False
        ):
            into = cls.__new__(cls)
        for key, value in self._entries(detail[2], children, old, name).items():
            object.__setattr__(into, key, value)
        return into


def _class(
    saved: str, into: Any, name: str, allowed: Callable[[type], bool], default: type | None = None
) -> Any:
    """Return the class with a saved name. A class in a function is known only through ``into``."""
    cls = type(into) if name_of(type(into)) == saved else find_definition(saved)
    if isinstance(cls, type) and allowed(cls):
        return cls
    if default is None:
        raise _missing(name, saved)
    return default


def _missing(name: str, cls: str) -> UserError:
    return UserError(
        f"{name} is a {cls.rpartition(':')[2]} in the run's saved state, but this worker has not "
        "created it: create it before the loop, because a joining worker skips the earlier iterations"
    )


def encode(tree: Any, framework: Framework, name: str = "the value") -> bytes:
    """Serialize a small nested value, which may contain tensors, to bytes without pickle.

    Equal values with equally ordered keys give equal bytes.

    Raises:
        UserError: A part cannot be saved. The message calls the tree ``name``.
    """
    packer = Packer(framework, lambda tensor, _: framework.to_bytes(tensor).data)
    return bytes(msgpack.packb(packer.pack(tree, name)))


def decode(data: bytes, framework: Framework, into: Any = None) -> Any:
    """Return the tree that `encode` serialized, reusing the matching parts of ``into``.

    A new tensor is on the CPU if the original was. Use `Placement.decode` for a script's own values.
    """
    return Unpacker(framework).unpack(msgpack.unpackb(data), into, "the value")
