"""Lists every field of the stored formats, by its path from the top.

A stored class may be renamed or moved without changing its list. Bounds and validators are not listed.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import json
from collections.abc import Iterator
from types import UnionType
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

from pydantic import BaseModel

from nodes.builtin.data.blocks.manifest import DatasetManifest
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.models import file as model_file
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.search import journal, records
from nodes.frameworks.settings import ScriptConfig
from nodes.run.detached.ssh import record as ssh_record
from paramserver.checkpoint import manifest, saved_map
from paramserver.checkpoint.messages import Holder
from paramserver.checkpoint.tables import holders
from paramserver.cluster.map import ClusterMap
from paramserver.config import CREDENTIAL_FORMAT, ClientCredential, ScriptRunSpec, TableRunSpec
from paramserver.coordination import node_data
from paramserver.remote.detached import stored
from paramserver.training import Result, SolverOutcome
from tests.harness.releases.lists import ANY_DEFAULT, Entries, Sections

_RUN_INPUTS = {"recipe": Recipe, "dataset": DatasetManifest, "pipeline": FittedPipeline}
STORED: dict[str, dict[str, type]] = {
    model_file.FORMAT.tag: {"model": model_file._ModelInfo, "pipeline": FittedPipeline},
    manifest.FORMAT.tag: {
        "manifest": manifest.Manifest,
        **_RUN_INPUTS,
        "script": ScriptConfig,
        "solver": SolverOutcome,
        "result": Result,
    },
    journal.FORMAT.tag: {"settings": records.Settings, "trial": records.Trial},
    stored.FORMAT.tag: {
        "state": stored.RunState,
        "claim": stored.Claim,
        "submission": stored.Submission,
        **_RUN_INPUTS,
    },
    ssh_record.FORMAT.tag: {"run": ssh_record.SshRunInfo},
    saved_map.FORMAT.tag: {"map": ClusterMap},
    holders.FORMAT.tag: {"shard": Holder},
    CREDENTIAL_FORMAT.tag: {"credential": ClientCredential},
    f"znodes/{node_data.VERSION}": {
        "map": ClusterMap,
        "config": TableRunSpec,
        "script_config": ScriptRunSpec,
    },
}
"""The documents of each stored format."""
_MISSING = dataclasses.MISSING


def list_formats() -> Sections:
    sections: Sections = {}
    for tag, documents in STORED.items():
        sections[tag] = {}
        for name, cls in documents.items():
            # A run stores all of its settings, so their defaults may change.
            sections[tag] |= list_fields(name, cls, with_defaults=cls not in (Recipe, ScriptConfig))
    return sections


def list_fields(name: str, cls: type, *, with_defaults: bool = True) -> Entries:
    """Return an entry for a class under ``name``, and one for each field in it, at any depth."""
    entries = dict(_walk(name, cls, ""))
    for path, entry in entries.items():
        types, has_default, _ = entry.partition(" = ")
        if has_default and not with_defaults:
            entries[path] = f"{types} = {ANY_DEFAULT}"
    return entries


def _walk(
    path: str, annotation: Any, default: str, outer: tuple[type, ...] = ()
) -> Iterator[tuple[str, str]]:
    """Yield the entry of one field, and those of its parts. It is nested in the classes ``outer``."""
    options = list(_options(annotation))
    yield path, " | ".join(sorted({_name(option) for option in options})) + default
    is_union = sum(map(_is_record, options)) > 1
    for option in options:
        if _is_record(option) and option not in outer:
            own_path = path + _variant(option, is_union)
            if own_path != path:
                yield own_path, f"variant = {ANY_DEFAULT}"
            for index, (key, inner, value) in enumerate(_fields(option)):
                label = f"{index} {key}" if issubclass(option, tuple) else key
                yield from _walk(
                    f"{own_path}.{label}", inner, _default_text(value), (*outer, option)
                )
        elif get_origin(option) is not Literal:
            for index, item in enumerate(get_args(option)):
                if _has_record(item):
                    yield from _walk(f"{path}[{index or ''}]", item, f" = {ANY_DEFAULT}", outer)


def _options(annotation: Any) -> Iterator[Any]:
    """Yield the alternatives of a type, with each allowed constant as a `Literal` of its own."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        yield from _options(arguments[0])
    elif origin in (Union, UnionType):
        for argument in arguments:
            yield from _options(argument)
    elif origin is Literal:
        yield from (Literal[value] for value in arguments)
    elif isinstance(annotation, enum.EnumType):
        yield from (Literal[member.value] for member in annotation)
    else:
        yield annotation


def _name(option: Any) -> str:
    origin = get_origin(option)
    arguments = get_args(option)
    if origin is Literal:
        return json.dumps(arguments[0])
    if _is_record(option):
        return f"tuple of {len(option._fields)}" if issubclass(option, tuple) else "record"
    if option is ...:
        return "..."
    name = (origin or option).__name__.removesuffix("Type")
    if name.lower() == "ndarray":  # its parameters depend on NumPy's version
        return "array"
    items = [" or ".join(sorted({*map(_name, _options(item))})) for item in arguments]
    return f"{name}[{', '.join(items)}]" if items else name


def _variant(cls: type, is_union: bool) -> str:
    """Return what tells a member of a union from the others: its tag, or else its first field."""
    if not is_union:
        return ""
    fields = _fields(cls)
    for key, annotation, _ in fields:
        if key in ("type", "kind", "op", "task") and get_origin(annotation) is Literal:
            return f"<{get_args(annotation)[0]}>"
    return f"<{fields[0][0]}>"


def _is_record(option: Any) -> bool:
    if not isinstance(option, type):
        return False
    is_plain = (
        dataclasses.is_dataclass(option) or is_typeddict(option) or hasattr(option, "_fields")
    )
    return is_plain or issubclass(option, BaseModel)


def _has_record(annotation: Any) -> bool:
    return any(
        _is_record(option) or any(map(_has_record, get_args(option)))
        for option in _options(annotation)
    )


@functools.cache
def _fields(cls: Any) -> list[tuple[str, Any, Any]]:
    """Return the key, the type and the default of each field of a record."""
    if issubclass(cls, BaseModel):
        cls.model_rebuild()
        return [
            (
                field.alias or key,
                field.annotation,
                _MISSING if field.is_required() else field.default,
            )
            for key, field in cls.model_fields.items()
            if not field.exclude
        ]
    types = get_type_hints(cls)
    if dataclasses.is_dataclass(cls):
        return [
            (one.name, types[one.name], one.default if one.default_factory is _MISSING else ...)
            for one in dataclasses.fields(cls)
        ]
    defaults = getattr(cls, "_field_defaults", {})
    return [(key, annotation, defaults.get(key, _MISSING)) for key, annotation in types.items()]


def _default_text(value: object) -> str:
    if value is _MISSING:
        return ""
    if isinstance(value, BaseModel) and value.model_fields_set:
        value = value.model_dump(mode="json", exclude_unset=True)
    try:
        return f" = {json.dumps(value)}"
    except (
        TypeError
    ):  # an empty container from a factory, or a record, whose own defaults are listed
        return f" = {ANY_DEFAULT}"
