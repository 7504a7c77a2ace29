"""Validation of the shapes that a client requests."""

from __future__ import annotations

import time

import pytest

from paramserver.config.spec.shapes import check_shapes


def test_duplicate_path_is_found_quickly() -> None:
    """The leader of a cluster checks shapes on its event loop."""
    many = 15_000
    shapes = {"a": ["list", *([] for _ in range(many))], f"a[{many - 1}]": []}
    began = time.process_time()
    with pytest.raises(ValueError, match=rf"path 'a\[{many - 1}\]'"):
        check_shapes(shapes, many + 1)
    assert time.process_time() - began < 1.0
