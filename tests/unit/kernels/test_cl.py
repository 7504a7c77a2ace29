"""Kernels use only single precision, because some devices do not support double."""

import re
from importlib.resources import files

import pytest

SOURCES = sorted(path.name for path in (files("paramserver_kernels") / "cl").iterdir())


@pytest.mark.parametrize("name", SOURCES)
def test_no_kernel_uses_double_precision(name: str) -> None:
    text = (files("paramserver_kernels") / "cl" / name).read_text(encoding="utf-8")
    code = re.sub(r"/\*.*?\*/|//[^\n]*", "", text, flags=re.DOTALL)
    assert not re.search(r"\bdouble", code)
    # A literal without the `f` suffix is a double and promotes the whole expression.
    numbers = re.findall(r"(?<![\w.])(?:\d+\.\d*|\.\d+|\d+(?=e[-+]?\d))(?:e[-+]?\d+)?f?", code)
    assert [number for number in numbers if not number.endswith("f")] == []
