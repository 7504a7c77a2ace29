"""The time until the transformer reaches a target loss: on one host, on two, and with PyTorch."""

from __future__ import annotations

import asyncio
import json
import math
import statistics
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from tempfile import mkdtemp

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.journal import Record
from scripts.benchmarks.harness.machine import MAX_CPU_LOAD
from scripts.benchmarks.harness.network import INTERFACE, Link, equal_links, open_network
from scripts.benchmarks.harness.results import Row
from scripts.benchmarks.suites import ddp
from scripts.benchmarks.suites.jobs import set_options
from scripts.benchmarks.suites.slowlink.runner import (
    SUITE,
    Runner,
    cost_row,
    describe,
    final_loss,
)
from scripts.benchmarks.suites.slowlink.settings import (
    COMPUTE_TARGET,
    HOOK_TARGET,
    HOOKS,
    LOSS_TOLERANCE,
    ONE_HOST,
    RATE,
    RECIPES,
    RTT,
    SPEEDUP_TARGET,
    TORCH,
    TORCH_SEEDS,
    TWO_HOSTS,
    TorchSetting,
)

KIND = "time-to-loss"
OWN_ROWS = ("one-host", "compute", "throughput")


def crossing(curve: Sequence[Sequence[float]], target: float) -> float:
    """Return where a curve of (x, loss) first falls to ``target``; infinity if it never does.

    It is linear between two points. A loss curve is convex, so sparse points make the result later.
    """
    for index, (x, loss) in enumerate(curve):
        if loss <= target:
            if index == 0:
                return x
            before, above = curve[index - 1]
            return before + (x - before) * (above - target) / (above - loss)
    return math.inf


def time_row(
    case: str, ours: Sequence[float], against: str, other: Sequence[float], target: float | None
) -> Row:
    """Compare the seconds to the target, which are infinite for a run that never reached it.

    The baseline's median must be finite. If ours is not, the ratio is 0.
    """
    mine = statistics.median(ours)
    theirs = statistics.median(other)
    if math.isinf(mine):
        return Row(SUITE, case, None, theirs, against, "s", 0.0, (), {}, {"reached": False}, target)
    ratios = tuple(theirs / seconds for seconds in ours)
    return Row(SUITE, case, mine, theirs, against, "s", theirs / mine, ratios, target=target)


async def run(runner: Runner) -> None:
    """Report the selected cases, ``time-to-loss/SETTING/ROW``."""
    rows = (*OWN_ROWS, *TORCH, "best-hook")
    names = [n for n in TWO_HOSTS if runner.selects(*(f"{KIND}/{n}/{row}" for row in rows))]
    if not names:
        return
    alone: list[Record] = []
    pairs: dict[str, list[Record]] = {name: [] for name in names}
    links = equal_links(2, RATE, RTT)
    for seed in runner.seeds:
        runner.reporter.show_progress(KIND, seed, len(runner.seeds))
        alone.append(await runner.train("charlm", ONE_HOST, seed, [Link()]))
        for name in names:
            pairs[name].append(await runner.train("charlm", TWO_HOSTS[name], seed, links))
    target = statistics.median(map(final_loss, alone)) * (1 + LOSS_TOLERANCE)
    runner.reporter.note(
        f"{KIND}: training seconds, without validation, to a loss of {target:.3f}; "
        f"{RATE / 1e6:g} Mbit/s, {RTT * 1e3:g} ms"
    )
    times = {}
    for name, records in {"one-host": alone, **pairs}.items():
        times[name] = [crossing(record["curve"], target) for record in records]
        _note(runner, name, times[name], records, records)
    for name, records in pairs.items():
        for row in _own_rows(runner, name, records, alone, times):
            if runner.selects(row.case):
                runner.reporter.add(row)
    await _compare_with_torch(runner, {name: times[name] for name in names}, target)


def _own_rows(
    runner: Runner,
    name: str,
    records: Sequence[Record],
    alone: Sequence[Record],
    times: Mapping[str, Sequence[float]],
) -> list[Row]:
    sooner, compute, throughput = (f"{KIND}/{name}/{row}" for row in OWN_ROWS)
    shares = [sum(record["compute"]) / 2 / record["seconds"] for record in records]
    delay = [record["delay_cpu_seconds"] / record["seconds"] for record in records]
    megabytes = [record["traffic"] / 1e6 for record in records]
    runner.reporter.note(
        f"{name}: {describe(megabytes, ',.0f')} MB; the delay used {describe(delay, '.1%')} of a core"
    )
    share = statistics.median(shares)
    percent = 100 * share, 100.0, "always", "%"
    # A step's time includes whatever preempts it on its core; the throughput shows that cost.
    ours = [1e3 * record["seconds"] / record["examples"] for record in records]
    linear = [1e3 * record["seconds"] / record["examples"] / 2 for record in alone]
    return [
        time_row(sooner, times[name], "one host", times["one-host"], SPEEDUP_TARGET),
        Row(SUITE, compute, *percent, share, tuple(shares), target=COMPUTE_TARGET),
        cost_row(throughput, "ms/window", ours, "linear", linear),
    ]


async def _compare_with_torch(
    runner: Runner, ours: Mapping[str, Sequence[float]], target: float
) -> None:
    def selects(row: str) -> bool:
        return runner.selects(*(f"{KIND}/{name}/{row}" for name in ours))

    hooks = [name for name, setting in TORCH.items() if setting.method in HOOKS]
    wanted = [name for name in TORCH if selects(name) or (name in hooks and selects("best-hook"))]
    if not wanted or not is_installed("torch", runner.reporter):
        return
    runner.reporter.note(
        "PyTorch, eager: steps to the target on an unshaped link × seconds per step on the slow one"
    )
    reached = {}
    for name in wanted:
        runner.reporter.show_progress(f"{KIND}, PyTorch", wanted.index(name) + 1, len(wanted))
        timed = await time_torch_steps(runner, TORCH[name])
        seeds = runner.seeds[:TORCH_SEEDS]
        records = [await train_torch(runner, TORCH[name], seed) for seed in seeds]
        steps = [crossing(record["curve"], target) for record in records]
        times = [count * timed["seconds"] for count in steps]
        _note(runner, name, times, records, [timed])
        runner.reporter.note(
            f"{name}: {timed['seconds']:.3f} s per step, {records[0]['curve'][-1][0]:,} steps in all"
        )
        if math.isfinite(statistics.median(times)):
            reached[name] = times
    rows: dict[str, tuple[str, float | None]] = {name: (name, None) for name in reached}
    if good := [name for name in hooks if name in reached]:
        rows["best-hook"] = min(good, key=lambda n: statistics.median(reached[n])), HOOK_TARGET
    for name, mine in ours.items():
        for row, (against, goal) in rows.items():
            if runner.selects(case := f"{KIND}/{name}/{row}"):
                runner.reporter.add(time_row(case, mine, against, reached[against], goal))


def _note(
    runner: Runner,
    name: str,
    times: Sequence[float],
    records: Sequence[Record],
    timed: Sequence[Record],
) -> None:
    seconds = ", ".join(f"{t:.1f} s" if math.isfinite(t) else "NEVER" for t in times)
    busy = "; NOT IDLE when timed" if any(r["load"] > MAX_CPU_LOAD for r in timed) else ""
    losses = describe([final_loss(record) for record in records], ".3f")
    runner.reporter.note(f"{name}: at the target after {seconds}; final loss {losses}{busy}")


TIMED_STEPS = 30
QUICK_TIMED_STEPS = 4


async def train_torch(runner: Runner, setting: TorchSetting, seed: int) -> Record:
    """Train on an unshaped link; the record's ``curve`` has the step and loss of each validation."""
    return await _run_ranks(runner, setting, seed, equal_links(2), None)


async def time_torch_steps(runner: Runner, setting: TorchSetting) -> Record:
    """Take some steps on the slow link; the record has the ``seconds`` per step."""
    steps = QUICK_TIMED_STEPS if runner.settings.quick else TIMED_STEPS
    period = setting.options.get("period", 1)
    return await _run_ranks(
        runner, setting, 1, equal_links(2, RATE, RTT), -(-steps // period) * period
    )


async def _run_ranks(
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
                command = host.running(ddp.__name__, json.dumps({**shared, "rank": rank}), env=env)
                ranks.append(await stack.enter_async_context(command))
            record, _ = await asyncio.gather(*(rank.result() for rank in ranks))
            return {**record, "traffic": network.traffic}

    return await runner.record({**job, "keys": keys, "links": [asdict(x) for x in links]}, measure)
