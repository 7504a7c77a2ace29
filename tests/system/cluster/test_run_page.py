"""The driver's status page shows what a run is waiting for, its progress and its outcome."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from paramserver.base.identity import new_identity
from paramserver.errors import TryAgain
from paramserver.monitor.events.run_page import RunPage
from paramserver.monitor.status.document import describe_ending
from paramserver.peer.peer import Peer
from paramserver.training.driver.driver import Driver
from paramserver.training.events import EventStream
from paramserver.training.result import Result
from tests.harness.cluster import SECRET, cluster, plan_of, recipe_of, until
from tests.harness.computes import StartTogether, worker_role


async def test_driver_status_page_follows_the_run(tmp_path: Path) -> None:
    plan = plan_of(recipe_of(train__epochs=2, data__validation=0.1))
    spec = plan.spec(workers=2, min_workers=2, min_shards=1)
    page = RunPage(Result(run=plan.run, recipe="test"))
    start = StartTogether(2)
    stream = EventStream(page)

    def on_progress(state: Any) -> None:
        stream(state)
        start.observe(state)

    def follow(driver: Driver) -> None:
        page.waits_for = driver.waits_for

    async with cluster(both=1, wrap={"peer-0": start.wrap}) as running:
        host = running.host

        def shown(part: str = "run") -> Any:
            return dict(host._status.document())[part]

        async with page.attach(host):
            task = asyncio.create_task(running.train(plan, spec, tmp_path, on_progress, follow))
            await until(lambda: shown("overview")["message"] == "waiting for 2 workers, has 1")
            assert shown() is None
            second = Peer(
                host.config,
                new_identity("second"),
                SECRET,
                role=worker_role("numpy", start.wrap),
                join=host.address,
            )
            async with second.running():
                await task
        run = shown()
        assert (run["run"], run["status"], run["waits_for"]) == (plan.run, "done", None)
        assert run["curves"]["training"]["examples"][-1] == run["examples"]
        assert len(run["curves"]["validation"]["metrics"]["loss"]) == 2
        assert {"peer-0 joined", "second joined", "training started"} <= {
            event.get("message") for event in run["events"]
        }
        assert all(worker["samples_per_second"] > 0 for worker in run["workers"].values())
        with pytest.raises(TryAgain):
            async with page.attach(host):
                raise TryAgain("the run is unreachable")
        assert (shown()["status"], shown()["error"]) == ("failed", "the run is unreachable")


async def test_the_error_of_a_script_is_not_quoted() -> None:
    page = RunPage(Result(run="run", recipe="test"))
    page.shows_error = False
    async with cluster(both=1) as running:
        with pytest.raises(TryAgain):
            async with page.attach(running.host):
                raise TryAgain("--token sesame")
    status = describe_ending("local", page.facts())
    assert status["overview"] is not None
    assert status["overview"]["state"] == "failed"
    assert "sesame" not in str(status)
