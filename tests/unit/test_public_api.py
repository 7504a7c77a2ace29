"""The names that ``import paramserver`` provides."""

from __future__ import annotations

import subprocess
import sys

import pytest

import nodes
import paramserver


def test_every_public_name_of_nodes_is_reexported() -> None:
    assert set(nodes.__all__) < set(paramserver.__all__)
    for name in nodes.__all__:
        assert getattr(paramserver, name) is getattr(nodes, name)


def test_public_names_resolve_and_others_do_not() -> None:
    for name in paramserver.__all__:
        assert getattr(paramserver, name) is not None
    with pytest.raises(AttributeError, match="module 'paramserver' has no attribute 'fit'"):
        _ = paramserver.fit


def test_import_and_dir_load_no_heavy_module() -> None:
    code = (
        "import sys, paramserver\n"
        "assert set(paramserver.__all__) <= set(dir(paramserver))\n"
        "print(*{'nodes', 'numpy', 'pydantic', 'pyopencl'} & set(sys.modules), end='')"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60) == ""
