"""Run a scenario on every coordination store backend."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from tests.harness.coordination_clusters import RUNNERS, Cluster, run_zookeeper

SLACK = 0.3
"""Timing tolerance in seconds for a real ZooKeeper, which cannot run in virtual time."""
BACKENDS = [
    *RUNNERS,
    pytest.param("zookeeper", marks=pytest.mark.system),
    pytest.param("proxied", marks=pytest.mark.system),
    pytest.param("ensemble", marks=pytest.mark.long),  # three more Java processes
]


def on_every_backend(
    scenario: Callable[[Cluster], Awaitable[None]],
) -> Callable[[str, pytest.FixtureRequest], None]:
    @pytest.mark.parametrize("backend", BACKENDS)
    def test(backend: str, request: pytest.FixtureRequest) -> None:
        if backend in RUNNERS:
            RUNNERS[backend](scenario)
        else:
            kind = "ensemble" if backend == "ensemble" else "zookeeper"
            servers = request.getfixturevalue(kind)
            run_zookeeper(scenario, servers, proxied=backend == "proxied")

    test.__name__ = scenario.__name__
    return test


async def within[X](work: Awaitable[X], seconds: float = 30.0) -> X:
    async with asyncio.timeout(seconds):
        return await work
