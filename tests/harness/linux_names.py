"""The names of the standard library that Linux has and macOS lacks, according to mypy's typeshed."""

import ast
import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

MODULES = ("errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "time")


def linux_names(module: str) -> set[str]:
    """Return the attributes that one of `MODULES` has on Linux, but not on macOS."""
    mypy = importlib.util.find_spec("mypy")
    assert mypy is not None
    stubs = Path(str(mypy.origin)).parent / "typeshed/stdlib"
    stub = stubs / (f"{module}/__init__.pyi" if (stubs / module).is_dir() else f"{module}.pyi")
    statements = ast.parse(stub.read_bytes()).body
    return set(_declared(statements, "linux")) - set(_declared(statements, "darwin"))


def _declared(statements: list[ast.stmt], platform: str) -> Iterator[str]:
    scope = {"sys": SimpleNamespace(platform=platform, version_info=sys.version_info)}
    for statement in statements:
        match statement:
            case ast.If(test, body, orelse):
                yield from _declared(body if eval(ast.unparse(test), scope) else orelse, platform)
            case ast.FunctionDef(name) | ast.ClassDef(name) | ast.AnnAssign(ast.Name(name)):
                yield name
            case ast.Assign([ast.Name(name)]):
                yield name
            case ast.ImportFrom(names=aliases):
                yield from (alias.asname for alias in aliases if alias.asname)
