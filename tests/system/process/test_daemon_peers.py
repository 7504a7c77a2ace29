"""A driver on a host trains on the real peers that its daemons start, while hosts come and go."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nodes.builtin.driver.session import TrainingSession
from nodes.run import plan_peers, plan_templates
from nodes.run.driver.peers import Daemons
from paramserver.base import cancel_and_wait
from paramserver.launch import LOOPBACK, BootstrapInfo, SurveyedHost
from paramserver.monitor import ProgressDisplay
from paramserver.remote.daemon import launcher
from paramserver.remote.daemon.job import PeersJob
from paramserver.remote.daemon.launcher import DaemonLauncher
from paramserver.remote.daemon.messages import DriverEndpoint
from paramserver.remote.daemon.peers import run_peers
from paramserver.training import Event, Result
from tests.harness.cluster import recipe_of, until
from tests.harness.process import THROTTLED_ENV


@pytest.mark.usefixtures("no_orphans")
async def test_run_starts_without_a_dead_host_and_others_come_and_go(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launcher, "ABSENT_AFTER", 2.0)
    for name, value in THROTTLED_ENV.items():
        monkeypatch.setenv(name, value)
    box, dead, added = (SurveyedHost(name, True, 1, address=LOOPBACK) for name in "abc")
    laptop = SurveyedHost("localhost", True, 1)
    recipe = recipe_of(
        launch__on="ssh", cluster__peers=3, train__epochs=100_000, device__select="numpy"
    )
    plan = partial(plan_peers, run="run", directory=tmp_path)
    templates = plan_templates(recipe, plan, script=False)
    endpoints: asyncio.Queue[DriverEndpoint] = asyncio.Queue()
    workers: list[str] = []
    launchers: list[DaemonLauncher] = []

    def create_launcher(*arguments: Any, **options: Any) -> DaemonLauncher:
        launchers.append(DaemonLauncher(*arguments, **options))
        return launchers[-1]

    monkeypatch.setattr("nodes.run.driver.hosts.DaemonLauncher", create_launcher)

    def observe(event: Event) -> None:
        if event["kind"] == "progress":
            workers[:] = sorted(event["run"]["workers"])

    def start(host: SurveyedHost, leaving: asyncio.Event) -> asyncio.Task[None]:
        info = BootstrapInfo(endpoint.secret, endpoint.address, True, tunneled=host is laptop)
        job = PeersJob(
            host=host,
            cluster=recipe.cluster,
            templates=templates,
            variables={},
            driver=info.encode(),
        )
        return group.create_task(run_peers(job, tmp_path, leaving))

    with TrainingSession(Result("run", "test"), output=tmp_path / "run") as session:
        session.use_daemons(Daemons([box, laptop, dead], LOOPBACK, endpoints.put))
        session.prepare(recipe)
        async with asyncio.TaskGroup() as group:
            training = group.create_task(session.run(ProgressDisplay(), observe))
            endpoint = await endpoints.get()
            staying = start(box, asyncio.Event())
            awake = start(laptop, asyncio.Event())
            await until(lambda: workers == ["a-peer-0", "localhost-peer-1"], 60)
            # The laptop is about to vanish, and its daemon reports output only twice a second.
            await until(lambda: "(roles: worker)" in launchers[0].logs("localhost-peer-1"), 60)

            await cancel_and_wait(awake)
            leaving = asyncio.Event()
            visiting = start(added, leaving)
            await until(lambda: workers == ["a-peer-0", "c-peer-3"], 60)
            leaving.set()
            await visiting
            await until(lambda: workers == ["a-peer-0"], 60)

            session.stop("the test is over")
            await training
            await cancel_and_wait(staying)
    result = session.result
    assert (result.status, result.restarts, result.replaced_peers) == ("stopped", 0, 0)
    assert "(roles: worker)" in (tmp_path / "run/localhost-peer-1.log").read_text()
