"""Generates the signatures and docstrings of the Python API.

Griffe reads them from the source, because importing the API would need every optional dependency.
"""

from __future__ import annotations

import functools
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import griffe

from scripts.reference.markdown import one_line, prose

PACKAGES = ("paramserver", "nodes")
LINE_LENGTH = 100
LIST_TITLES = {
    "parameters": "Arguments",
    "other parameters": "Keyword arguments",
    "attributes": "Attributes",
    "returns": "Returns",
    "yields": "Yields",
    "raises": "Raises",
}
"""The title of each kind of a docstring's section that is a list."""


def describe_objects(entries: list[str]) -> str:
    """Describe functions, classes and methods.

    Args:
        entries: The full path of each; a module stands for its public classes, with their bases.
            A class is followed by its own public members. If the entry has a colon, it is instead
            followed by the members that are listed after that, which may be inherited.
    """
    parts: list[str] = []
    for entry in entries:
        path, colon, names = entry.partition(":")
        found = _find(path)
        objects = [one for one in _public(found) if one.is_class] if found.is_module else [found]
        for one in objects:
            members = [one.all_members[name] for name in names.split()] if colon else _public(one)
            parts += _describe_with_members(one, members, shows_bases=found.is_module)
    return "\n\n".join(parts)


def list_members(entries: list[str]) -> str:
    """Only name the members that a page describes for another class. Each entry has a colon."""
    lines = []
    for entry in entries:
        path, _, names = entry.partition(":")
        found = _find(path)
        members = (f"`{found.all_members[name].name}`" for name in names.split())
        lines.append(f"- `{found.name}`: {', '.join(members)}")
    return "\n".join(lines)


def quote_docstrings(entries: list[str]) -> str:
    """Return the docstrings of the modules or classes with these full paths, without headings."""
    return "\n\n".join(part for path in entries for part in _sections(_find(path)))


def list_attributes(entries: list[str]) -> str:
    """List only the attributes of the classes with these full paths, such as of an internal base."""
    sections = [section for path in entries for section in _find(path).docstring.parsed]
    items = [item for one in sections if one.kind.value == "attributes" for item in one.value]
    return "\n".join(map(_list_item, items))


@functools.cache
def _loader() -> griffe.GriffeLoader:
    """Return a loader that has read the source of `PACKAGES`."""
    loader = griffe.GriffeLoader(
        search_paths=[Path(__file__).parents[2]],
        docstring_parser="google",
        docstring_options={
            "returns_multiple_items": False,
            "returns_named_value": False,
            "warnings": False,
        },
        allow_inspection=False,
    )
    for package in PACKAGES:
        loader.load(package, try_relative_path=False)
    return loader


def _find(path: str) -> Any:
    """Return the object with this full path, which may end with an inherited member."""
    return _loader().modules_collection[path]


def _public(parent: Any) -> list[Any]:
    """Return the public members with docstrings that a class or a module defines, in that order."""
    return [
        member
        for name, member in parent.members.items()
        if not name.startswith("_") and not member.is_alias and member.docstring
    ]


def _describe_with_members(found: Any, members: list[Any], *, shows_bases: bool) -> Iterator[str]:
    """Yield the paragraphs about an object, and then those about some of its members."""
    name = f"{found.parent.name}.{found.name}" if found.parent.is_class else found.name
    yield f"### `{name}`"
    if shows_bases and found.bases:
        yield f"Derived from {', '.join(f'`{base}`' for base in found.bases)}."
    yield from _describe(found)
    for member in members:
        yield f"#### `{name}.{member.name}`"
        yield from _describe(member)


def _describe(found: Any) -> Iterator[str]:
    """Yield an object's signature, if it has one, and its docstring."""
    if signature := _signature(found):
        yield f"```python\n{signature}\n```"
    yield from _sections(found)


def _signature(found: Any) -> str:
    """Return the first line of a definition without its types; empty for an attribute.

    A class shows its arguments only if its docstring describes them. Users do not create the others.
    """
    if found.is_function:
        keyword = "async def" if "async" in found.labels else "def"
    elif found.is_class and any(one.kind.value == "parameters" for one in found.docstring.parsed):
        keyword = "class"
    else:
        return ""
    text = f"{keyword} {found.name}({', '.join(_parameters(found))})"
    # A decorator such as `asynccontextmanager` changes how a function is called.
    decorators = [f"@{one.value}" for one in found.decorators] if found.is_function else []
    return "\n".join([*decorators, textwrap.fill(text, LINE_LENGTH, subsequent_indent="    ")])


def _value(default: Any) -> str:
    """Return the source of a default, with the value in place of one of our constants."""
    if isinstance(default, griffe.ExprName) and default.canonical_path.startswith(PACKAGES):
        constant = _find(default.canonical_path)
        if constant.is_attribute:
            return _value(constant.value)
    return str(default)


def _parameters(found: Any) -> Iterator[str]:
    """Yield the parameters of a function or of a class, with their defaults."""
    has_star = False
    for parameter in found.parameters:
        if parameter.kind is griffe.ParameterKind.var_positional:
            has_star = True
            yield f"*{parameter.name}"
        elif parameter.kind is griffe.ParameterKind.var_keyword:
            yield f"**{parameter.name}"
        elif parameter.name not in ("self", "cls"):
            if parameter.kind is griffe.ParameterKind.keyword_only and not has_star:
                has_star = True
                yield "*"
            default = "" if parameter.default is None else f"={_value(parameter.default)}"
            yield f"{parameter.name}{default}"


def _sections(found: Any) -> Iterator[str]:
    """Yield the sections of an object's docstring.

    Raises:
        ValueError: There is no docstring, or it has a kind of section that this module cannot show.
    """
    if found.docstring is None:
        raise ValueError(f"{found.path} is in the reference, but has no docstring")
    for section in found.docstring.parsed:
        kind = section.kind.value
        if kind == "text":
            yield prose(section.value)
        elif kind in LIST_TITLES:
            yield f"**{LIST_TITLES[kind]}**"
            yield "\n".join(map(_list_item, section.value))
        elif kind == "examples":
            yield "**Example**"
            for part, text in section.value:
                yield prose(text) if part.value == "text" else f"```pycon\n{text}\n```"
        elif kind == "admonition":
            yield f"**{section.title}**"
            yield prose(section.value.description)
        else:
            raise ValueError(f"the reference cannot show the section {kind!r} of {found.path}")


def _list_item(item: Any) -> str:
    """Describe an argument, an attribute, a result or an error, after any name and type."""
    labels = [f"`{label}`" for label in (getattr(item, "name", ""), item.annotation) if label]
    if len(labels) == 2:
        labels[1] = f"({labels[1]})"
    label = f"{' '.join(labels)}: " if labels else ""
    return f"- {label}{one_line(item.description)}"
