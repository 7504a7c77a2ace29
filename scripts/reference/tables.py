"""Generates the tables of configuration keys, of JSON documents and of Prometheus metrics."""

from __future__ import annotations

import inspect
import json
import re
from annotationlib import Format, get_annotations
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
    introduction, described = _read_docstring(model)
    if names := model.model_fields.keys() ^ described.keys():
        raise ValueError(f"{path} and its docstring differ in the keys {sorted(names)}")
    rows = []
    for name, description in described.items():
        field = model.model_fields[name]
        unset = field.is_required() or field.default_factory or field.default is None
        default = "" if unset else f"`{json.dumps(field.default)}`"
        rows.append([f"`{prefix}{name}`", default, description])
    return f"{prose(introduction)}\n\n{table(['Key', 'Default', 'Description'], rows)}"


def describe_documents(entries: list[str]) -> str:
    """Describe JSON objects; each entry names the class of one, as ``package.module:Class``.

    Raises:
        ValueError: A docstring has a key that its class lacks.
    """
    models = [resolve_name(entry) for entry in entries]
    names = {model.__name__ for model in models}

    def link(name: re.Match[str]) -> str:
        return f"[{name[0]}](#{name[0].lower()})" if name[0] in names else name[0]

    sections = []
    for model in models:
        introduction, described = _read_docstring(model)
        types = get_annotations(model, format=Format.STRING)
        if unknown := described.keys() - types.keys():
            raise ValueError(f"{model.__name__} lacks the keys {sorted(unknown)} of its docstring")
        rows = [
            [f"`{key}`", re.sub(r"\w+", link, _json_type(kind)), described.get(key, "")]
            for key, kind in types.items()
        ]
        keys = table(["Key", "Type", "Description"], rows)
        sections.append(f"## {model.__name__}\n\n{prose(introduction)}\n\n{keys}")
    return re.sub(r"\bNone\b", "null", "\n\n".join(sections))


def _json_type(annotation: str) -> str:
    """Return a type in words, as in "list of str or None"."""
    annotation = annotation.replace("dict[str, ", "map of ").replace(" | ", " or ")
    return re.sub(r"(list|tuple)\[", "list of ", annotation).replace(", ...", "").replace("]", "")


def _read_docstring(model: type) -> tuple[str, dict[str, str]]:
    """Return the text before a class's ``Attributes:``, and the description of each of those."""
    introduction, _, attributes = (inspect.getdoc(model) or "").partition("\nAttributes:\n")
    attributes = re.split(r"\n(?=\S)", attributes)[0]  # up to the next section
    return introduction, dict(
        re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", attributes, re.MULTILINE)
    )


def describe_metrics(entries: list[str]) -> str:
    """Describe metrics; each entry names a sequence of them, as ``package.module:NAME``."""
    specs = [spec for entry in entries for spec in resolve_name(entry)]
    rows = [[f"`paramserver_{spec.name}`", spec.help] for spec in specs]
    return table(["Metric", "Description"], rows)
