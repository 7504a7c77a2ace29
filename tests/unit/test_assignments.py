"""A line holds one assignment. Ruff has no rule against ``a, b = x, y``, so this module is one."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FROZEN = ROOT / "tests" / "releases"


def is_swap(targets: ast.Tuple, values: ast.Tuple) -> bool:
    return sorted(map(ast.unparse, targets.elts)) == sorted(map(ast.unparse, values.elts))


def parallel_assignments(node: ast.AST) -> Iterator[int]:
    """Yield the line number of each parallel assignment that is not a swap."""
    if isinstance(node, ast.Assign) and isinstance(node.value, ast.Tuple):
        for target in node.targets:
            if isinstance(target, ast.Tuple) and not is_swap(target, node.value):
                yield node.lineno
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield from parallel_assignments(child)


@pytest.mark.parametrize(
    "folder", ["paramserver", "nodes", "kernels", "scripts", "examples", "tests"]
)
def test_each_line_has_one_assignment(folder: str) -> None:
    paths = [path for path in (ROOT / folder).rglob("*.py") if not path.is_relative_to(FROZEN)]
    assert paths
    found = [
        f"{path.relative_to(ROOT)}:{line}"
        for path in paths
        for line in parallel_assignments(ast.parse(path.read_bytes()))
    ]
    assert found == []


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("a, b = x, y", [1]),
        ("def take(self):\n    old, self.value = self.value, None", [2]),
        ("pair = a, b = x, y", [1]),
        ("a.x, b[0] = b[0], a.x", []),
        ("a, b = divmod(x, y)", []),
    ],
)
def test_only_swaps_and_unpacking_are_allowed(source: str, lines: list[int]) -> None:
    assert list(parallel_assignments(ast.parse(source))) == lines
