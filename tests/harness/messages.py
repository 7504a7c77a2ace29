"""Lists every message class of the product, and builds a valid message of any of them."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
from enum import EnumType
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from pydantic import TypeAdapter, ValidationError

from paramserver.base.package_names import INSTALL_ROOT
from paramserver.rpc.wire import registry

_SCALARS: dict[Any, list[Any]] = {
    NoneType: [None],
    bool: [False],
    int: [0, 1, 1 << 32],
    float: [1.0],
    str: [
        "a",
        "a" * 8,
        "a" * 16,
        "a" * 32,
        "a" * 64,
        "a" * 16 + "-" + "a" * 16,
        "/.states-" + "a" * 16,
    ],
    bytes: [bytes(length) for length in (0, 16, 32)],
    dict: [{}],
}


def message_classes() -> list[type]:
    """Import every module that defines a message, and return the classes in the order of kinds."""
    packages = "paramserver", "nodes"
    for package in packages:
        for path in sorted((INSTALL_ROOT / package).rglob("*.py")):
            if "\n@message(" in path.read_text():
                parts = path.relative_to(INSTALL_ROOT).with_suffix("").parts
                importlib.import_module(".".join(parts))
    classes = [known.cls for _, known in sorted(registry._KINDS.items())]
    return [cls for cls in classes if cls.__module__.startswith(packages)]


def example_of(cls: type, **preferred: Any) -> Any:
    """Return a valid message. Each required field has its value in ``preferred``, if that fits."""
    values = {}
    for field in dataclasses.fields(cls):
        if field.default is field.default_factory is dataclasses.MISSING:
            kind = registry._accept_lists(field.type)
            given = _valid(kind, [preferred[field.name]]) if field.name in preferred else []
            found = given or _candidates(kind)
            assert found, f"no example for {cls.__name__}.{field.name}: {field.type}"
            values[field.name] = found[0]
    return cls(**values)


def _candidates(annotation: Any) -> list[Any]:
    origin = get_origin(annotation)
    inner = get_args(annotation)
    if origin is Annotated:
        return _valid(annotation, _candidates(inner[0]))
    if origin is Literal:
        return list(inner)
    if isinstance(annotation, EnumType):
        return list(annotation)
    if origin in (Union, UnionType):
        return [None] if NoneType in inner else _candidates(inner[0])
    if origin is list or ... in inner:
        return [[], _candidates(inner[0])[:1]]
    if origin is tuple:
        return [[value for item in inner for value in _candidates(item)[:1]]]
    if is_typeddict(annotation):
        fields = get_type_hints(annotation, include_extras=True)
        return [{name: one for name, kind in fields.items() for one in _candidates(kind)[:1]}]
    return _SCALARS.get(origin or annotation, [])


def _valid(annotation: Any, values: list[Any]) -> list[Any]:
    adapter = TypeAdapter(list[annotation], config=registry.STRICT)
    valid = []
    for value in values:
        with contextlib.suppress(ValidationError):
            valid += adapter.validate_python([value])
    return valid
