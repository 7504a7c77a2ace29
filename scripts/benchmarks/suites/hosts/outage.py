"""Measures the goodput while one host is away for minutes, against elastic torchrun."""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace

from paramserver.base.waiting import cancel_and_wait
from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.hosts.runs import Setup, Training, ddp_node, training
from scripts.benchmarks.suites.hosts.script import BATCH_SIZE, CHECKPOINT_INTERVAL
from scripts.benchmarks.suites.torch.runs import UnderKills, under_kills

ROUNDS = 3
AWAY_SECONDS = 120.0
BACK_SECONDS = 60.0
"""How long the measurement goes on after the host's return."""


async def compare_goodput(setup: Setup, settings: Settings, reporter: Reporter) -> None:
    """Report the examples per second from the loss of the last host until after its return.

    The two sides mostly wait, so they run side by side. Ours starts once torchrun trains, and that lag
    keeps them from starting processes at the same time.
    """
    case = Case("outage/goodput/torchrun", "examples/s", 1.0, target=1.0)
    if not reporter.selects(case):
        return
    elastic = replace(setup, kind="elastic")
    script = replace(setup, kind="script", keeps_all=True)

    async def both_sides() -> tuple[UnderKills, UnderKills]:
        async with training(elastic, settings) as baseline:
            other = asyncio.create_task(_through_outage(elastic, baseline))
            try:
                async with training(script, settings) as run:
                    return await _through_outage(script, run), await other
            finally:
                await cancel_and_wait(other)

    def describe(results: tuple[UnderKills, UnderKills]) -> str:
        texts = (
            f"{1 / one.seconds:.0f} examples/s, longest pause {one.pause:.1f} s" for one in results
        )
        return "ours {}; torchrun {}".format(*texts)

    rounds = settings.rounds_or(ROUNDS, quick=1)
    results = await alternate(reporter, {case.name: both_sides}, rounds, describe)
    ours, other = zip(*results[case.name], strict=True)
    reporter.add_costs(
        case,
        [result.seconds for result in ours],
        [result.seconds for result in other],
        "elastic torchrun",
        ours_timelines=[result.timeline for result in ours],
        other_timelines=[result.timeline for result in other],
    )


async def _through_outage(setup: Setup, run: Training) -> UnderKills:
    """Cut the last host off without a word, halfway between two checkpoints, and bring it back.

    Raises:
        NotReady: The run ended.
    """
    log = run.script_log
    assert log is not None
    host = run.hosts[-1]
    trained = time.time() - run.progress()[0]["time"]
    await asyncio.sleep((CHECKPOINT_INTERVAL / 2 - trained) % CHECKPOINT_INTERVAL)
    lost_at = time.time()
    await run.machines.network.plug(host, connected=False)
    await run.machines.switch_off(host)
    await asyncio.sleep(AWAY_SECONDS)
    await run.machines.network.plug(host, connected=True)
    await run.machines.switch_on(host)
    async with contextlib.AsyncExitStack() as stack:
        if setup.kind == "elastic":  # our command logs in again by itself
            agent = ddp_node(setup, run.machines, len(run.hosts) - 1, log.output, run.settings)
            await stack.enter_async_context(agent)
        await asyncio.sleep(BACK_SECONDS)
        await log.until(lambda: log.process.returncode is None, "survive")
        result = under_kills(log.events, [lost_at], time.time(), BATCH_SIZE)
        for one in run.hosts:  # or torchrun would restart its ranks while the other side is timed
            await run.machines.switch_off(one)
        return result
