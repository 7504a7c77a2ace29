"""Generates the tables of configuration keys and of Prometheus metrics."""

from __future__ import annotations

import inspect
import json
import re
from pkgutil import resolve_name

from scripts.reference.markdown import prose, table


def describe_keys(entries: list[str]) -> str:
    """Describe the keys of a pydantic model, in the order of its docstring's ``Attributes:``.

    Args:
        entries: One entry, ``package.module:Model``, which may follow a prefix for its keys.

    Raises:
        ValueError: The docstring lacks a key, or has one that the model lacks.
    """
    (entry,) = entries
    prefix, _, path = entry.rpartition(" ")
    model = resolve_name(path)
    introduction, _, attributes = (inspect.getdoc(model) or "").partition("\nAttributes:\n")
    attributes = re.split(r"\n(?=\S)", attributes)[0]  # up to the next section
    described = dict(re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", attributes, re.MULTILINE))
    if names := model.model_fields.keys() ^ described.keys():
        raise ValueError(f"{path} and its docstring differ in the keys {sorted(names)}")
    rows = []
    for name, description in described.items():
        field = model.model_fields[name]
        unset = field.is_required() or field.default_factory or field.default is None
        default = "" if unset else f"`{json.dumps(field.default)}`"
        rows.append([f"`{prefix}{name}`", default, description])
    return f"{prose(introduction)}\n\n{table(['Key', 'Default', 'Description'], rows)}"


def describe_metrics(entries: list[str]) -> str:
    """Describe metrics; each entry names a sequence of them, as ``package.module:NAME``."""
    specs = [spec for entry in entries for spec in resolve_name(entry)]
    rows = [[f"`paramserver_{spec.name}`", spec.help] for spec in specs]
    return table(["Metric", "Description"], rows)
