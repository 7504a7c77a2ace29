"""These tests import their framework at the top, so the default tier must not collect them."""

import pytest


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    return True if "not integration" in config.option.markexpr else None
