"""The pages of real peers are true in every state of a run, and agree with `paramserver status`."""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from playwright.async_api import Page, expect

import paramserver
from paramserver.base.identity import new_identity
from paramserver.monitor.status.text import format_status
from paramserver.peer.peer import Peer
from paramserver.training.task import Compute
from tests.harness.cluster import SECRET, Cluster, cluster, plan_of, recipe_of
from tests.harness.computes import Wrapped, worker_role
from tests.harness.coordination_clusters import put_config
from tests.harness.process import THROTTLED_ENV, Hold, Running

pytestmark = pytest.mark.asyncio(loop_scope="module")

NUMBER = re.compile(r"^[1-9][\d,.]*$")
TIME = r"That was at \d\d:\d\d:\d\d"


@pytest.fixture(autouse=True)
def patient_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let peers wait for each other's answers even on a busy machine."""
    monkeypatch.setattr("paramserver.monitor.status.survey.TIMEOUT", 30.0)


def slow(compute: Compute) -> Compute:
    """Make a worker leave the processor to the browser."""
    return Wrapped(compute, lambda: time.sleep(0.03), lambda: None)


@contextlib.asynccontextmanager
async def training(
    recovery_timeout: float,
) -> AsyncIterator[tuple[Cluster, contextlib.AsyncExitStack]]:
    """Train without end on two shards and two workers. Closing the stack kills the run's driver."""
    wrap = {"worker-2": slow, "worker-3": slow}
    async with (
        cluster(shards=2, workers=2, replicas=2, timeout=10.0, wrap=wrap) as running,
        contextlib.AsyncExitStack() as life,
    ):
        driver = (await life.enter_async_context(running.another_driver())).host
        plan = plan_of(recipe_of(consistency="bsp", train__epochs=100_000, cluster__timeout=10.0))
        spec = plan.spec(workers=2, min_workers=2, min_shards=2).model_copy(
            update={
                "driver": tuple(driver.me),
                "recovery_timeout": recovery_timeout,
                "min_in_use": 2,
            }
        )
        await put_config(driver.coordinator.records, spec.name, spec.model_dump(mode="json"))
        yield running, life


async def open_page(page: Page, peer: Peer) -> None:
    await page.goto(f"http://{peer.status_address}/")
    await expect(page.locator("#connection")).to_have_text("live")


def number(page: Page, title: str) -> Any:
    """Locate the value of a key number, and its caption."""
    return page.locator("#run-numbers > div", has_text=title).locator("dd > span")


def worker_cells(page: Page, name: str) -> Any:
    """Locate a worker's state, speed, examples and share."""
    return page.locator("#workers tbody tr", has_text=name).locator("td")


async def examples_of(page: Page, name: str) -> int:
    return int((await worker_cells(page, name).nth(2).inner_text()).replace(",", ""))


@pytest.mark.parametrize("state", ["stopped", "done"])
async def test_a_run_without_a_terminal_leaves_its_result_on_the_page(
    page: Page, tmp_path: Path, state: str, no_orphans: None
) -> None:
    hold = Hold(tmp_path, gradients=40)
    arguments = "train", "digits", "--epochs", "12", "--peers", "1", "--output", "out"
    with Running("paramserver", *arguments, cwd=tmp_path, **THROTTLED_ENV, **hold.env) as running:
        running.wait_until(lambda: "training on" in running.stderr)
        await page.goto(re.findall(r"status page: (\S+)", running.stderr)[0])
        await expect(page.locator("#run-state")).to_have_text("training")
        if state == "stopped":
            running.process.send_signal(signal.SIGINT)
        else:
            hold.release()
        await expect(page.locator("#connection")).to_have_text(re.compile("^final"), timeout=90_000)
    await expect(page.locator("#run-state")).to_have_text(state)
    await expect(page.locator("#run-note")).to_have_text(
        re.compile(rf"^Ended after .*{TIME}\. Output")
    )
    await expect(worker_cells(page, "peer-0").first).to_have_text("ended")
    if state == "done":
        await expect(number(page, "Test accuracy").first).to_have_text(re.compile("%"))
    text = await page.locator("body").inner_text()
    assert not re.search(r"active|healthy|shards|leader| left|offline", text), text


async def test_workers_die_and_return_and_then_the_peer_goes_offline(page: Page) -> None:
    async with training(recovery_timeout=600.0) as (running, _):
        shard = next(peer for peer in running.peers[:2] if peer.runs.document() is None)
        first, second = running.peers[2:]
        await open_page(page, shard)
        cells = worker_cells(page, "worker-3")
        await expect(cells.nth(2)).to_have_text(NUMBER)

        await running.lives[second].aclose()
        await expect(cells.first).to_contain_text("evicted")
        await expect(cells.nth(1)).to_have_text("–")
        notice = page.locator("#problems li", has_text="worker-3 was evicted")
        await expect(notice).to_be_in_viewport(ratio=1)
        before = await examples_of(page, "worker-3")
        assert before > 0

        await running.lives[first].aclose()
        await expect(page.locator("#problems li").first).to_contain_text("No workers")
        # One document has all of these, so nothing may need time to catch up.
        assert await page.locator("#health-state").inner_text() == "degraded"
        assert await page.locator("#run-state").inner_text() == "waiting"
        assert await number(page, "Throughput").all_inner_texts() == ["–", ""]
        assert await number(page, "Training time").nth(1).inner_text() == ""
        for peer in running.host, *running.peers[:2]:
            text = "\n".join(format_status(await peer._status.gather()))
            assert all(word in text for word in ("degraded", "has no worker", "waiting for a"))
            assert "examples/s" not in text

        role = worker_role(wrap=slow)
        join = running.host.address
        async with Peer(
            second.config, new_identity("worker-3"), SECRET, role=role, join=join
        ).running():
            await expect(cells.first).to_have_text("training")
            assert await examples_of(page, "worker-3") >= before
            await expect(notice).to_contain_text("worker-3 recovered")
            await expect(page.locator("#health-state")).to_have_text("healthy")
            await expect(number(page, "Throughput").first).to_have_text(NUMBER)

            await running.lives[shard].aclose()
            await expect(page.locator("#run-state")).to_have_text("offline")
    await expect(page.locator("#banner")).to_be_in_viewport()
    await expect(page.locator("#health")).to_be_hidden()
    await expect(page.locator("main")).to_have_css("opacity", "1")
    await expect(page.locator('main [data-kind="good"]')).to_have_count(0)
    await expect(cells.first).to_have_text("unknown")
    await expect(number(page, "Throughput").first).to_have_text("–")
    await expect(number(page, "Steps").first).to_have_text(NUMBER)


async def test_a_run_that_has_lost_its_driver_has_ended_on_every_page(page: Page) -> None:
    async with training(recovery_timeout=6.0) as (running, driver):
        await open_page(page, running.peers[0])
        await expect(worker_cells(page, "worker-3").nth(2)).to_have_text(NUMBER)
        await driver.aclose()
        killed = time.time()
        notes = set()
        for peer in running.peers[:3]:
            await open_page(page, peer)
            await expect(page.locator("#run-state")).to_have_text("ended")
            note = page.locator("#run-note")
            await expect(note).to_have_text(
                re.compile(rf"^Ended in epoch \d+/100000, .*{TIME}, .* ago")
            )
            notes.add((await note.inner_text()).partition(".")[0])
            await expect(page.locator("#run-error")).to_contain_text(
                "driver was gone; it has saved no checkpoint"
            )
            await expect(worker_cells(page, "worker-3").first).to_have_text("ended")
            assert not re.search(
                r" left$|examples/s on", await page.locator("#run-card").inner_text(), re.MULTILINE
            )
            status: Any = await peer._status.gather()
            assert killed < status["overview"]["ended"] <= time.time()
            assert (status["run"], status["last_run"]["status"]) == (None, "ended")
        assert len(notes) == 1


def shape(value: object) -> object:
    """Return the keys of nested dictionaries, except those that are a peer's own or may be None."""
    if not isinstance(value, dict):
        return None
    own = ("requests", "replication", "staleness")
    return {key: None if key in own else shape(inner) for key, inner in value.items()}


async def test_every_peer_counts_each_push_once(page: Page, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    async with cluster(shards=3, replicas=2, timeout=10.0) as running:
        async with paramserver.connect(
            running.host.address, secret_file=secret, timeout=60
        ) as client:
            # A push of the larger table takes several requests, and the smaller has a single primary.
            for size in (100, 9_000_000):
                values = np.zeros(size, np.float32)
                table = await client.create_table(f"t{size}", values)
                for _ in range(3):
                    await table.push(values)
        peers = [running.host, *running.peers]
        for peer in peers:
            await open_page(page, peer)
            await expect(page.locator("#client-tables td:last-child")).to_have_text(["3", "3"])
        statuses: list[Any] = await asyncio.gather(*(peer._status.gather() for peer in peers))
        assert sum(one["map"]["tables"]["t9000000"]["applied"] or 0 for one in statuses) > 3
        assert all(shape(status) == shape(statuses[0]) for status in statuses)
