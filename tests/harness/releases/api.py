"""Lists what the reference describes: Python's names and arguments, options, and a peer's settings.

The Python API is read from the source, because importing it would need every optional dependency.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from typing import Any

from nodes.cli.main import PARAMSERVER
from paramserver.config import PeerConfig
from tests.harness.process import ROOT
from tests.harness.releases.lists import ANY_DEFAULT, Sections
from tests.harness.releases.schemas import list_fields

API_PAGES = ("training-api.md", "client-api.md", "script-api.md")
ERROR_MODULES = ("paramserver.errors", "nodes.errors")
_OPTIONAL = f" = {ANY_DEFAULT}"
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
Definition = tuple[str, Any]
"""A module's name, and the statement in it that defines a class or a function."""


def list_api() -> Sections:
    """Return the names of Python, of the command line and of a peer's configuration."""
    return {
        "python": dict(_python()) | dict(_errors()),
        "commands": dict(_commands()),
        "settings": list_fields("peer", PeerConfig, with_defaults=False),
    }


def _text(page: str) -> str:
    return (ROOT / "docs/reference" / page).read_text()


def _entries(page: str, kind: str) -> list[str]:
    """Return the entries of a page's generated blocks of one kind."""
    blocks = re.findall(rf"<!-- generated {kind}\s(.*?)-->", _text(page), re.DOTALL)
    return [entry for block in blocks for entry in block.strip().splitlines()]


def _commands() -> Iterator[tuple[str, str]]:
    """Yield the commands and their options."""
    for name in _entries("options.md", "commands"):
        path = f"paramserver {name}"
        yield path, "command"
        command: Any = PARAMSERVER
        for word in name.split():
            command = command.commands[word]
        for parameter in command.load(path).params:
            if parameter.param_type_name == "option" and not parameter.hidden:
                for option in (*parameter.opts, *parameter.secondary_opts):
                    yield f"{path}.{option}", "option" + ("" if parameter.required else _OPTIONAL)


def _python() -> Iterator[tuple[str, str]]:
    """Yield the functions and classes, under the names by which users import them."""
    listed = {}
    for found, members in _definitions():
        listed[found] = members and members + (listed.get(found) or [])
    for path in sorted((ROOT / "paramserver").glob("*.py")):
        module = f"paramserver.{path.stem}".removesuffix(".__init__")
        for name in _exported(module):
            if (found := _find(module, name)) in listed:
                yield from _describe(f"{module}.{name}", found, listed.pop(found))
    for found, members in listed.items():  # the classes of the objects that those return
        yield from _describe(found[1].name, found, members)


def _errors() -> Iterator[tuple[str, str]]:
    """Yield the errors that the reference names, and their bases."""
    named = set(re.findall(r"`(\w+)`", "".join(map(_text, API_PAGES))))
    for module in reversed(ERROR_MODULES):
        for node in reversed(
            _parse(module).body
        ):  # a base precedes the classes that derive from it
            if isinstance(node, ast.ClassDef) and node.name in named:
                named.update(map(ast.unparse, node.bases))
                yield f"{module}.{node.name}", "error"


def _definitions() -> Iterator[tuple[Definition, list[str] | None]]:
    """Yield each class and function, with the methods that its page shows; None for all."""
    for page in API_PAGES:
        models = [f"{entry.replace(':', '.')}:" for entry in _entries(page, "keys")]
        for entry in _entries(page, "api") + _entries(page, "members") + models:
            path, colon, members = entry.partition(":")
            module, _, name = path.rpartition(".")
            if module.rpartition(".")[2][0].isupper():  # one method of a class
                colon = ":"
                members = name
                module, _, name = module.rpartition(".")
            found = _find(module, name)
            assert found is not None, f"{module} has no {name}"
            yield found, members.split() if colon else None


def _exported(module: str) -> list[str]:
    for node in _parse(module).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return ast.literal_eval(node.value)
    return []


@functools.cache
def _parse(module: str) -> ast.Module:
    """Parse a module of this project. Any other module is taken to be empty."""
    stem = ROOT / module.replace(".", "/")
    path = stem / "__init__.py" if stem.is_dir() else stem.with_suffix(".py")
    return ast.parse(path.read_bytes() if path.exists() else "")


def _find(module: str, name: str) -> Definition | None:
    """Follow a name through the imports to its class or function, if this project defines one."""
    for statement in reversed(_parse(module).body):
        for node in statement.body if isinstance(statement, ast.If) else [statement]:
            if isinstance(node, (ast.ClassDef, *_FUNCTIONS)) and node.name == name:
                return module, node
            if isinstance(node, ast.ImportFrom) and name in [alias.name for alias in node.names]:
                return _find(str(node.module), name)
    return None


def _describe(path: str, found: Definition, methods: list[str] | None) -> Iterator[tuple[str, str]]:
    node = found[1]
    if isinstance(node, _FUNCTIONS):
        yield from _signature(path, node)
        return
    yield path, "class"
    for name, member in dict(_members(found)).items():
        if name.startswith("_"):
            continue
        elif member is None:
            yield f"{path}.{name}", "attribute" + _OPTIONAL
        elif methods is None or name in methods:
            yield from _signature(f"{path}.{name}", member)


def _members(found: Definition) -> Iterator[tuple[str, Any]]:
    """Yield each method with its definition, and each attribute with None; inherited ones first."""
    module, cls = found
    for base in reversed(cls.bases):
        if (parent := _find(module, ast.unparse(base).partition("[")[0])) is not None:
            yield from _members(parent)
    attributes = (ast.get_docstring(cls) or "").partition("Attributes:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^    (\w+):", attributes, re.MULTILINE):
        yield name, None
    for node in cls.body:
        if isinstance(node, _FUNCTIONS):
            yield node.name, node
        elif isinstance(node, ast.AnnAssign):
            yield ast.unparse(node.target), None


def _signature(path: str, function: Any) -> Iterator[tuple[str, str]]:
    if any(ast.unparse(one).endswith(("property", ".setter")) for one in function.decorator_list):
        yield path, "attribute" + _OPTIONAL
        return
    yield path, ("async" if isinstance(function, ast.AsyncFunctionDef) else "function") + _OPTIONAL
    arguments = function.args
    positional = [
        one for one in arguments.posonlyargs + arguments.args if one.arg not in ("self", "cls")
    ]
    required = len(positional) - len(arguments.defaults)
    for index, argument in enumerate(positional):
        keyword = " | keyword" if argument in arguments.args else ""
        default = "" if index < required else _OPTIONAL
        yield f"{path}.{argument.arg}", f"position {index}{keyword}{default}"
    for argument, value in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        yield f"{path}.{argument.arg}", "keyword" + ("" if value is None else _OPTIONAL)
    for stars, argument in {"*": arguments.vararg, "**": arguments.kwarg}.items():
        if argument is not None:
            yield f"{path}.{stars}", "further arguments" + _OPTIONAL
