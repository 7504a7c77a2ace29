"""Lists the public API: Python's names and arguments, the commands' options, and the settings.

The Python API is read from the source, because importing it would need every optional dependency.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from typing import Any

import yaml

from nodes.builtin.recipe.config import Recipe
from nodes.cli.main import PARAMSERVER
from nodes.frameworks.settings import ScriptConfig
from paramserver.config import PeerConfig
from tests.harness.process import ROOT
from tests.harness.releases.lists import ANY_DEFAULT, Entries, Sections
from tests.harness.releases.schemas import list_fields

REFERENCE_PAGES = ("training-api.md", "client-api.md")
ERROR_MODULES = ("paramserver.errors", "nodes.errors")
INTERNAL_MEMBERS = (
    r"(Client|SyncClient|TrainedModel|TorchRun|JaxRun)\.__init__",
    r"(Graph|Sequential|Layer|Spark\w+)\.(output_configs|output_names|reads_ids|rows_spec|window)",
    r"TrainResult\.(update|describe_version|write)",
    r"TrainedModel\.(model|schema|rows)",
    r"TableClient\.(router|me)",
    r"Embedding(Bag)?\.(anchor|source|attach|register_parameter)",
    r"Strategy\.[a-z]\w*",
)
"""Members of public classes that only this project, or the library that it extends, may use."""
_OPTIONAL = f" = {ANY_DEFAULT}"
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
Definition = tuple[str, Any]
"""A module's name, and the statement in it that defines a class or a function."""


def list_api() -> Sections:
    settings: Entries = {}
    for name, cls in {"recipe": Recipe, "script": ScriptConfig, "peer": PeerConfig}.items():
        settings |= list_fields(name, cls, with_defaults=False)
    commands = dict(_commands("paramserver", PARAMSERVER))
    return {"python": dict(_python()), "commands": commands, "settings": settings}


def _commands(path: str, command: Any) -> Iterator[tuple[str, str]]:
    yield path, "command"
    if hasattr(command, "commands"):
        for name, inner in command.commands.items():
            yield from _commands(f"{path} {name}", inner)
        return
    for parameter in command.load(path).params:
        if parameter.param_type_name == "option" and not parameter.hidden:
            for option in (*parameter.opts, *parameter.secondary_opts):
                yield f"{path}.{option}", "option" + ("" if parameter.required else _OPTIONAL)


def _python() -> Iterator[tuple[str, str]]:
    documented = dict(_documented())
    for path in sorted((ROOT / "paramserver").glob("*.py")):
        module = f"paramserver.{path.stem}".removesuffix(".__init__")
        for name in _exported(module):
            if (found := _find(module, name)) is not None:
                yield from _describe(f"{module}.{name}", found, documented.pop(found, None))
    for found, members in documented.items():  # the classes of the objects that those return
        yield from _describe(found[1].name, found, members)
    for module in ERROR_MODULES:
        for node in _parse(module).body:
            if isinstance(node, ast.ClassDef):
                yield f"{module}.{node.name}", "error"


def _documented() -> Iterator[tuple[Definition, list[str] | None]]:
    """Yield what the reference pages show, each with the methods that they show; None for all."""
    for page in REFERENCE_PAGES:
        text = (ROOT / "docs/reference" / page).read_text()
        for module, name, block in re.findall(
            r"^::: (\S+)\.(\w+)\n((?: +.*\n)*)", text, re.MULTILINE
        ):
            members = yaml.safe_load(block)["options"].get("members") if block else None
            found = _find(module, name)
            assert found is not None, f"{module} has no {name}"
            yield found, [] if members is False else members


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
    is_importable = "." in path
    for name, member in dict(_members(found)).items():
        if any(re.fullmatch(pattern, f"{node.name}.{name}") for pattern in INTERNAL_MEMBERS):
            continue
        if name == "__init__" and is_importable:
            yield from _signature(f"{path}.{name}", member)
        elif name.startswith("_"):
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
