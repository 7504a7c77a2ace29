"""Runs on a multi-node Ray cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.harness.engines.contract import LauncherContract
from tests.harness.engines.ray import RayEngine, open_ray

pytestmark = [pytest.mark.integration, pytest.mark.engine, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def engine() -> Iterator[RayEngine]:
    with open_ray(num_gpus=2) as cluster:
        yield cluster


class TestContract(LauncherContract):
    pass
