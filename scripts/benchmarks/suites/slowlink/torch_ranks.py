"""Runs the PyTorch baselines: one `torch_rank` on each of two hosts."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from tempfile import mkdtemp

from paramserver.errors import NotReady
from scripts.benchmarks.harness import environments
from scripts.benchmarks.suites.slowlink import torch_rank
from scripts.benchmarks.suites.slowlink.cluster import RUN_TIMEOUT
from scripts.benchmarks.suites.slowlink.journal import Record
from scripts.benchmarks.suites.slowlink.network import INTERFACE, Link, equal_links, open_network
from scripts.benchmarks.suites.slowlink.runner import Runner
from scripts.benchmarks.suites.slowlink.settings import RATE, RECIPES, RTT, TorchSetting
from scripts.benchmarks.suites.training_run import log_tail, set_options

TIMED_STEPS, QUICK_TIMED_STEPS = 30, 4


async def train(runner: Runner, setting: TorchSetting, seed: int) -> Record:
    """Train on an unshaped link; the record's ``curve`` has the step and loss of each validation."""
    return await _run(runner, setting, seed, equal_links(2), None)


async def time_steps(runner: Runner, setting: TorchSetting) -> Record:
    """Take some steps on the slow link; the record has the ``seconds`` per step."""
    steps = QUICK_TIMED_STEPS if runner.settings.quick else TIMED_STEPS
    period = setting.options.get("period", 1)
    return await _run(runner, setting, 1, equal_links(2, RATE, RTT), -(-steps // period) * period)


async def _run(
    runner: Runner, setting: TorchSetting, seed: int, links: Sequence[Link], timed: int | None
) -> Record:
    keys = runner.keys("charlm", setting.keys, seed)
    job = {
        "recipe": RECIPES["charlm"],
        "method": setting.method,
        "options": dict(setting.options),
        "timed_steps": timed,
    }

    async def measure() -> Record:
        directory = Path(mkdtemp(dir=runner.directory))
        sets = set_options({**keys, **runner.data("charlm")})
        shared = {**job, "sets": sets, "rendezvous": (directory / "rendezvous").as_uri()}
        env = {**environments.for_baseline(), "GLOO_SOCKET_IFNAME": INTERFACE}
        async with open_network(links, runner.settings.pair) as network, AsyncExitStack() as stack:
            ranks = []
            for rank, host in enumerate(network.hosts):
                log, argument = directory / f"{rank}.log", json.dumps({**shared, "rank": rank})
                running = host.running(torch_rank.__name__, argument, log=log, env=env)
                ranks.append(_result(await stack.enter_async_context(running), log))
            try:
                record, _ = await asyncio.wait_for(asyncio.gather(*ranks), RUN_TIMEOUT)
            except TimeoutError:
                raise NotReady(f"PyTorch timed out after {RUN_TIMEOUT:g} s") from None
            return {**record, "traffic": network.traffic}

    return await runner.record({**job, "keys": keys, "links": [asdict(x) for x in links]}, measure)


async def _result(process: asyncio.subprocess.Process, log: Path) -> Record:
    out, _ = await process.communicate()
    if process.returncode != 0:
        raise NotReady(f"PyTorch exited with code {process.returncode}: {log_tail(log)}")
    return dict(json.loads(out.splitlines()[-1]))
