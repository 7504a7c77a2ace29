"""What the fields of a model expect, by key; and values that are given as text, read for a field."""

from __future__ import annotations

import difflib
import tomllib
from pathlib import Path
from types import UnionType
from typing import Annotated, Literal, Union, get_args, get_origin

from pydantic import BaseModel

from paramserver.config.documents import Key


def _alternatives(annotation: object) -> list[object]:
    """Return the alternatives of an annotation, without Annotated and without None."""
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
    """Return the annotation of the field at ``key``, None if there is no such field."""
    found: object = model
    for part in key:
        found = _inner(found, part)
    return found


def section_at(model: type[BaseModel], key: Key) -> type[BaseModel] | None:
    """Return the model of the section at ``key``, None if there is no such section."""
    for kind in _alternatives(annotation_at(model, key)):
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            return kind
    return None


def list_keys(model: type[BaseModel]) -> list[str]:
    """Return the dotted keys of the values of a model and its sections; a list is one value."""
    found = []
    for name, field in model.model_fields.items():
        (kind, *others) = _alternatives(field.annotation)
        if not others and isinstance(kind, type) and issubclass(kind, BaseModel):
            found += [f"{name}.{key}" for key in list_keys(kind)]
        else:
            found.append(name)
    return found


def is_near(model: type[BaseModel], word: str) -> bool:
    """Return True if ``word`` is the name of a field, or a typing error away from one."""
    names = list(model.model_fields)
    return word in names or bool(difflib.get_close_matches(word, names, n=1, cutoff=0.75))


def choices_of(annotation: object) -> list[object]:
    """Return the values that an annotation with `Literal` allows."""
    return [
        choice
        for kind in _alternatives(annotation)
        if get_origin(kind) is Literal
        for choice in get_args(kind)
    ]


def _only_text(annotation: object) -> bool:
    """Return True if a field takes text only, so that a number must stay text."""
    kinds = _alternatives(annotation)
    return bool(kinds) and all(
        kind in (str, Path)
        or (get_origin(kind) is Literal and all(isinstance(c, str) for c in get_args(kind)))
        for kind in kinds
    )


def parse_text(text: str, annotation: object = None) -> object:
    """Return the value that a text gives to a field with this annotation.

    The text stays as it is if the field takes text only. Otherwise it is read as a TOML value; if it
    is none it stays text, which validation then refuses.
    """
    if annotation is not None and _only_text(annotation):
        return text
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except (ValueError, KeyError, RecursionError):
        pass
    try:
        return float(text)
    except ValueError:
        return text
