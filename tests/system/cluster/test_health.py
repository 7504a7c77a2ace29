"""A real cluster shows its runs and checkpoints, and exports every series that the alerts use."""

from __future__ import annotations

import re
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from paramserver.cluster.messages import PROBLEM_KINDS, Problem
from paramserver.monitor.status.metrics import scrape
from paramserver.peer.peer import Peer
from tests.harness.cluster import cluster, until
from tests.harness.simulation.durability import DurableCluster
from tests.system.cluster.test_corrupt_metadata import Training
from tests.system.simulation.test_durability import create, play

DEPLOY = Path(__file__).resolve().parents[3] / "deploy" / "prometheus"
RULES = (DEPLOY / "alerts.yaml").read_text()
SELECTOR = re.compile(r"\b(paramserver_\w+)(?:\{([^}]*)\})?")


async def get(peer: Peer, path: str) -> str:
    async with (
        aiohttp.ClientSession(raise_for_status=True) as session,
        session.get(f"http://{peer.status_address}{path}") as response,
    ):
        return await response.text()


async def test_a_run_on_one_host_leaves_the_probe_ok() -> None:
    async with cluster(shards=1) as running:
        (peer,) = running.peers
        problems = [Problem(kind="lone_host", message="one host", peers=[])]
        peer.health.sources.append(lambda: problems)
        await until(lambda: peer.health.problems() == problems)
        assert await get(peer, "/readyz") == "ok\nalso: one host\n"
        problems.insert(0, Problem(kind="slow_link", message="slow", peers=[]))
        await until(lambda: len(peer.health.problems()) == 2)
        assert await get(peer, "/readyz") == "degraded: slow\nalso: one host\n"


async def test_a_peer_that_has_stopped_is_not_degraded_by_its_closed_session() -> None:
    async with cluster(shards=1) as running:
        host = running.host
    assert host.coordinator.state == "closed"
    assert host.health.problems() == []


@pytest.fixture
def durable_metrics() -> str:
    """The metrics of a shard in a simulated cluster that has a durable table."""
    found = []

    async def script(world: DurableCluster) -> None:
        await (await create(world)).checkpoint()
        server = world.up[0].document
        assert server is not None
        found.append(scrape(server.status(), "")[0].decode())

    play(script)
    return found[0]


async def test_probes_list_the_run_and_alerts_select_exported_series(
    tmp_path: Path, durable_metrics: str
) -> None:
    async with cluster(both=2) as running:
        training = Training(running, tmp_path)
        peers = (running.host, *running.peers)
        await until(lambda: all(training.name in peer.health.checkpoints() for peer in peers))
        probes = [await get(peer, "/readyz") for peer in peers]
        scrapes = [await get(peer, "/metrics") for peer in peers]
        await training.stop()
    for probe in probes:
        assert re.search(rf"\nrun {training.name}: active, no checkpoint for \d+ s\n", probe)
    samples = [
        sample
        for text in (*scrapes, durable_metrics)
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    ]
    expressions = re.findall(r"^ {8}expr: (.*(?:\n {10}.*)*)", RULES, re.MULTILINE)
    assert len(expressions) == RULES.count("- alert:")
    for expression in expressions:
        grouped = set(re.findall(r"\w+", " ".join(re.findall(r"by \((.*?)\)", expression))))
        selectors = SELECTOR.findall(expression)
        assert selectors
        for name, matchers in selectors:
            labels = dict(re.findall(r'(\w+)="([^"]*)"', matchers))
            assert any(
                sample.name == name
                and labels.items() <= sample.labels.items()
                and grouped - {"job"} <= sample.labels.keys()
                for sample in samples
            ), expression


def test_every_problem_has_an_alert_and_every_alert_is_seen_firing() -> None:
    covered = {
        *re.findall(r'kind="(\w+)"', RULES),
        "coordinator_disconnected",
    }  # has its own metric
    assert covered == set(PROBLEM_KINDS)
    firing = re.findall(
        r"alertname: (\w+)\n +exp_alerts:", (DEPLOY / "alerts_test.yaml").read_text()
    )
    assert set(firing) == set(re.findall(r"- alert: (\w+)", RULES))
