"""A class name has one meaning in each top-level package."""

from __future__ import annotations

import ast
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("package", ["paramserver", "nodes", "kernels/paramserver_kernels"])
def test_no_public_class_name_is_defined_twice(package: str) -> None:
    files: defaultdict[str, list[str]] = defaultdict(list)
    for path in sorted((ROOT / package).rglob("*.py")):
        for node in ast.parse(path.read_bytes()).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                files[node.name].append(str(path.relative_to(ROOT)))
    assert files
    assert {name: paths for name, paths in files.items() if len(paths) > 1} == {}
