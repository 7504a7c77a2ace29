"""Inspects the fields of pydantic models by key path, and parses strings for those fields."""

from __future__ import annotations

import difflib
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Literal, Union, get_args, get_origin

from pydantic import BaseModel

from paramserver.config.documents import Key, parse_toml


def _alternatives(annotation: object) -> list[object]:
    """Return the members of a union type, without `Annotated` wrappers and without None."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return _alternatives(get_args(annotation)[0])
    if origin in (Union, UnionType):
        return [kind for part in get_args(annotation) for kind in _alternatives(part)]
    return [] if annotation is type(None) else [annotation]


def _inner(annotation: object, part: str | int) -> object:
    for kind in _alternatives(annotation):
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            field = kind.model_fields.get(str(part))
            if field is not None:
                return field.annotation
        elif get_origin(kind) in (list, tuple) and isinstance(part, int):
            return get_args(kind)[0]
    return None


def annotation_at(model: type[BaseModel], key: Key) -> object:
    """Return the type annotation of the field at ``key``, or None if there is no such field."""
    result: object = model
    for part in key:
        result = _inner(result, part)
    return result


def section_at(model: type[BaseModel], key: Key) -> type[BaseModel] | None:
    """Return the model class of the section at ``key``, or None if there is no such section."""
    for kind in _alternatives(annotation_at(model, key)):
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            return kind
    return None


def list_keys(model: type[BaseModel]) -> list[str]:
    """Return the dotted keys of all fields of a model and its sections; a list is one field."""
    result = []
    for name, field in model.model_fields.items():
        (kind, *others) = _alternatives(field.annotation)
        if not others and isinstance(kind, type) and issubclass(kind, BaseModel):
            result += [f"{name}.{key}" for key in list_keys(kind)]
        else:
            result.append(name)
    return result


def resembles_field(model: type[BaseModel], word: str) -> bool:
    """Return True if ``word`` is a field name of ``model``, or a likely typo of one."""
    names = list(model.model_fields)
    return word in names or bool(difflib.get_close_matches(word, names, n=1, cutoff=0.75))


def literal_choices(annotation: object) -> list[object]:
    """Return the values that the `Literal` types in an annotation allow."""
    return [
        choice
        for kind in _alternatives(annotation)
        if get_origin(kind) is Literal
        for choice in get_args(kind)
    ]


def _accepts_only_text(annotation: object) -> bool:
    """Return True if a field accepts only strings, so that "3" must not be parsed as a number."""
    kinds = _alternatives(annotation)
    return bool(kinds) and all(
        kind in (str, Path)
        or (get_origin(kind) is Literal and all(isinstance(c, str) for c in get_args(kind)))
        for kind in kinds
    )


def _is_optional_choice(annotation: object) -> bool:
    """Return True if a field accepts None or a fixed set of names that does not include "none"."""
    return NoneType in get_args(annotation) and all(
        get_origin(kind) is Literal and "none" not in get_args(kind)
        for kind in _alternatives(annotation)
    )


def parse_text(text: str, annotation: object = None) -> object:
    """Parse a string from the command line or the environment for a field of type ``annotation``.

    "none" unsets an optional choice. Any other string is returned unchanged if the field accepts only
    strings. Otherwise it is parsed as a TOML value or a float; if both fail it is returned unchanged,
    for validation to reject.
    """
    if text == "none" and _is_optional_choice(annotation):
        return None
    if annotation is not None and _accepts_only_text(annotation):
        return text
    try:
        return parse_toml(f"value = {text}")["value"]
    except ValueError, KeyError, RecursionError:
        pass
    try:
        return float(text)
    except ValueError:
        return text


def accepts_list(annotation: object) -> bool:
    """Return True if a field accepts a list of values."""
    return any(get_origin(kind) in (list, tuple) for kind in _alternatives(annotation))
