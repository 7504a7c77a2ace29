"""Benchmarks what another host does to a run, on up to 32 emulated machines."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import median

from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.hosts import layouts, outage
from scripts.benchmarks.suites.hosts.runs import (
    GIGABIT,
    WARMUP,
    Kind,
    Setup,
    StepCosts,
    training,
)
from scripts.benchmarks.suites.hosts.script import BATCH_SIZE
from scripts.benchmarks.suites.slowlink.network import Link
from scripts.benchmarks.suites.steady_run import CHECKED_STEPS, Period
from scripts.benchmarks.suites.torch.runs import DDP

ROUNDS = 3
SETTLING = Period(60.0, 0)
"""The time that a run gets to choose its hosts."""
BALANCING = Period(15.0, 12)
"""The time that a run gets to adapt its shares."""
DDP_WINDOWS = (Period(6.0, 3),) * ROUNDS
"""The rounds of a comparison with DDP."""
LINK_WINDOWS = (Period(3.0, 3),) * 5
"""The same where the link limits the step, so that the speed of the cores matters less."""
LIKE_CNN = Setup("ddp", (1,), megabytes=2.2, seconds=3.5)
"""The size of the CNN of the suite ``torch``, and its time for this batch on one core of 2 GHz."""
LIKE_MLP = Setup("ddp", (1, 1), megabytes=49.5, seconds=1.0)
"""The size of the MLP of the suite ``lan``, and about its time for a batch."""
LIKE_LORA = Setup("script", (1,) * 4, megabytes=16, seconds=4.0)
"""An adapter of 4M trained parameters, on a large frozen model."""
MAX_CPU_PER_HOST = 3.5
"""Each of eight hosts should use at most this multiple of DDP's CPU time in a step."""
MAX_TRANSPORT_CPU = 3.0
"""The transport should use at most this multiple of DDP's CPU time for each MB."""
SLOW_LINK = Link(50e6)
MIN_GAIN_ALONE = 1.25
"""A run promises to go down to one host only for this gain."""
MAX_BYTES = 1.25
"""The busiest link should carry at most this multiple of the bytes of ring all-reduce."""


def _first_hosts(setup: Setup, count: int) -> Setup:
    """Return the run of a user who has chosen the first ``count`` remote hosts."""
    return replace(setup, speeds=setup.speeds[:count], laptop=None, keeps_all=True)


@dataclass(frozen=True)
class Comparisons:
    """The suite's comparisons. Each measures and reports those of its rows that are selected."""

    settings: Settings
    reporter: Reporter

    @property
    def _rounds(self) -> int:
        return self.settings.rounds_or(ROUNDS, quick=1)

    def _selects(self, *names: str) -> bool:
        return any(self.reporter.selects(Case(name, "ms")) for name in names)

    async def _steady(self, setup: Setup, warmup: Period = WARMUP) -> StepCosts:
        async with training(setup, self.settings) as run:
            return await run.measure(warmup)

    async def _started_on(self, setup: Setup, hosts: int) -> StepCosts:
        return await self._steady(_first_hosts(setup, hosts))

    def _add(
        self,
        name: str,
        ours: Sequence[StepCosts],
        other: Sequence[StepCosts],
        against: str,
    ) -> None:
        self.reporter.add_costs(
            Case(name, "ms", target=0.9),
            [costs.seconds for costs in ours],
            [costs.seconds for costs in other],
            against,
            workers=[costs.workers for costs in ours],
        )

    async def second_host(self, name: str, setup: Setup) -> None:
        """Compare the default run on two hosts with the best choice that it may make.

        The settled run and the run on one host are timed side by side. Each needs at most one core,
        whose speed can drift by a quarter from one minute to the next.
        """
        if not self._selects(name):
            return
        costs: dict[str, list[StepCosts]] = {"ours": [], "one host": []}
        async with training(replace(setup, keeps_all=True), self.settings) as both:
            costs["both hosts"] = [await both.measure(BALANCING)] * self._rounds
        async with training(setup, self.settings) as ours:
            await asyncio.sleep(SETTLING.seconds)
            self.reporter.note(f"{name}: (seconds, workers in use): {ours.worker_changes()}")
            async with training(_first_hosts(setup, 1), self.settings) as alone:
                for _ in range(self._rounds):
                    pair = await asyncio.gather(ours.measure(), alone.measure())
                    costs["ours"].append(pair[0])
                    costs["one host"].append(pair[1])
        seconds = {side: median(one.seconds for one in costs[side]) for side in costs}
        gain = seconds["both hosts"] / seconds["one host"]
        self.reporter.note(f"{name}: one host is {gain:.2f} times as fast as both")
        best = "one host" if gain >= MIN_GAIN_ALONE else "both hosts"
        self._add(name, costs["ours"], costs[best], best)

    async def slow_link(self, kind: Kind) -> None:
        """Measure one run on four hosts before, while and after one of their links is slow."""
        phases = {
            f"spares/all-help/{kind}": (GIGABIT, 4),
            f"spares/slow-link/{kind}": (SLOW_LINK, 3),
            f"spares/recovered/{kind}": (GIGABIT, 4),
        }
        if not self._selects(*phases):
            return
        setup = Setup(kind, (1,) * 4, megabytes=2.7, seconds=1.0)
        ours: dict[str, list[StepCosts]] = {name: [] for name in phases}
        chosen: dict[int, list[StepCosts]] = {3: [], 4: []}
        for number in range(1, self._rounds + 1):
            self.reporter.show_progress(f"a slow link, {kind}", number, self._rounds)
            async with training(setup, self.settings) as run:
                for name, (link, _) in phases.items():
                    await run.machines.network.reshape(run.hosts[-1], link)
                    ours[name].append(await run.measure(SETTLING))
            for hosts, costs in chosen.items():
                costs.append(await self._started_on(setup, hosts))
        for name, (_, hosts) in phases.items():
            self._add(name, ours[name], chosen[hosts], f"{hosts} hosts")

    async def one_lost(self, kind: Kind) -> None:
        """Compare the survivors of eight hosts with a run that has started on seven."""
        name = f"one-lost/{kind}"
        setup = Setup(kind, (1,) * 8, megabytes=1, seconds=4.0)

        async def survivors() -> StepCosts:
            async with training(setup, self.settings) as run:
                await run.measure()
                await run.machines.switch_off(run.hosts[-1])
                return await run.measure(BALANCING)

        if self._selects(name):
            runs: dict[str, Callable[[], Awaitable[StepCosts]]] = {
                "ours": survivors,
                "7 hosts": partial(self._started_on, setup, 7),
            }
            costs = await alternate(self.reporter, runs, self._rounds)
            self._add(name, costs["ours"], costs["7 hosts"], "7 hosts")

    async def traffic(self, name: str, setup: Setup) -> None:
        """Compare the bytes of the busiest link with those of ring all-reduce."""
        hosts = len(setup.speeds)
        case = Case(name, "MB", target=1 / MAX_BYTES)
        if not self.reporter.selects(case):
            return
        setup = replace(setup, keeps_all=True, checkpoints=False)

        async def measure() -> StepCosts:
            async with training(setup, self.settings) as run:
                for host in run.hosts[hosts - setup.late :]:
                    await run.machines.switch_on(host)
                await run.until_workers(hosts)
                return await run.measure(BALANCING if setup.late else WARMUP)

        rounds = self.settings.rounds_or(1, quick=1)  # bytes hardly vary
        costs = (await alternate(self.reporter, {name: measure}, rounds))[name]
        self.reporter.add_costs(
            case,
            [one.megabytes for one in costs],
            [2 * (hosts - 1) / hosts * setup.megabytes] * rounds,
            "ring all-reduce",
            cpu_ms_per_host=round(1e3 * median(one.cpu_seconds for one in costs)),
            workers=[one.workers for one in costs],
        )

    async def against_ddp(
        self,
        name: str,
        setup: Setup,
        target: float | None = None,
        *,
        windows: Sequence[Period] = DDP_WINDOWS,
        cpu_target: float | None = None,
    ) -> None:
        """Compare a script and a built-in model with DDP, whose run ``setup`` describes.

        The same runs also give a row for the CPU time of a host in a step.
        """
        kinds: tuple[Kind, ...] = ("builtin", "script") if setup.dtype == "float32" else ("script",)
        rows = [f"ddp/{name}", f"cpu/{name}"]
        selected = [kind for kind in kinds if self._selects(*(f"{row}/{kind}" for row in rows))]
        if not selected:
            return
        least = BALANCING if len(set(setup.speeds)) > 1 else WARMUP
        warmup = replace(least, steps=CHECKED_STEPS)
        ddp = await self._time_windows(name, setup, WARMUP, windows)
        for kind in selected:
            ours = await self._time_windows(name, replace(setup, kind=kind), warmup, windows)
            self.reporter.add_costs(
                Case(f"ddp/{name}/{kind}", "examples/s", BATCH_SIZE, target=target),
                [costs.seconds for costs in ours],
                [costs.seconds for costs in ddp],
                DDP,
                workers=[costs.workers for costs in ours],
            )
            self.reporter.add_costs(
                Case(f"cpu/{name}/{kind}", "ms", target=cpu_target),
                [costs.cpu_seconds for costs in ours],
                [costs.cpu_seconds for costs in ddp],
                DDP,
            )

    async def against_one_host(self, name: str, setup: Setup) -> None:
        """Compare a run with a plain loop on one host, whose step is only its device's work."""
        if self._selects(name):
            warmup = replace(WARMUP, steps=CHECKED_STEPS)
            ours = await self._time_windows(name, setup, warmup, DDP_WINDOWS)
            seconds = [costs.seconds for costs in ours]
            alone = [setup.seconds] * len(ours)
            self.reporter.add_costs(Case(name, "s"), seconds, alone, "one host")

    async def link_limited(self, name: str, setup: Setup, target: float) -> None:
        """Compare with DDP where a step is only the exchange, under BBR and under CUBIC."""
        for suffix, congestion in (("", "bbr"), ("-cubic", "cubic")):
            link = replace(setup.link, congestion=congestion)
            await self.against_ddp(
                name + suffix, replace(setup, link=link), target, windows=LINK_WINDOWS
            )

    async def transport_cpu(self) -> None:
        """Compare the CPU time that a host spends beside its script, for each MB of the model."""
        case = Case("cpu/per-MB/script", "ms", target=1 / MAX_TRANSPORT_CPU)
        if not self.reporter.selects(case):
            return
        per_megabyte = []
        for setup in (LIKE_MLP, replace(LIKE_MLP, kind="script")):
            rounds = await self._time_windows("per-MB", setup, WARMUP, DDP_WINDOWS)
            per_megabyte.append([costs.transport_seconds / setup.megabytes for costs in rounds])
        ddp, ours = per_megabyte
        self.reporter.add_costs(case, ours, ddp, DDP)

    async def _time_windows(
        self, name: str, setup: Setup, warmup: Period, windows: Sequence[Period]
    ) -> list[StepCosts]:
        """Start one run, and return its costs in one window for each round.

        Starting eight hosts takes much longer than timing them, so the rounds share a run. The run
        has the machine to itself, because a second one would compete for the cores in its transfers.
        """
        async with training(
            replace(setup, keeps_all=True, checkpoints=False), self.settings
        ) as run:
            warmups = itertools.chain([warmup], itertools.repeat(Period(0.0, 0)))
            side = f"{name}/{setup.kind}"
            lengths = itertools.cycle(windows)
            runs = {side: lambda: run.measure(next(warmups), next(lengths))}
            rounds = self.settings.rounds_or(len(windows), quick=1)
            return (await alternate(self.reporter, runs, rounds, StepCosts.describe))[side]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected rows; with ``--quick``, only the bytes of a small run."""
    compare = Comparisons(settings, reporter)
    if settings.quick:
        await compare.traffic("bytes/1MB/2-hosts/builtin", Setup("builtin", (1, 1), 1, 0.1))
        return
    has_torch = is_installed("torch", reporter)
    kinds: tuple[Kind, ...] = ("builtin", "script") if has_torch else ("builtin",)
    await compare.second_host("spares/second-host/lenet", Setup("lenet", (1, 1), 0, 0))
    for kind in kinds:
        like_lenet = Setup(kind, (1, 1), megabytes=1.7, seconds=0.01)
        await compare.second_host(f"spares/second-host/{kind}", like_lenet)
        laptop = Setup(kind, (1,), megabytes=0.5, seconds=0.2, update_seconds=0.02, laptop=1 / 30)
        await compare.second_host(f"spares/laptop/{kind}", laptop)
        await compare.slow_link(kind)
        await compare.one_lost(kind)
        for hosts, megabytes in [*itertools.product((4, 8, 16), (1, 3, 50)), (32, 3)]:
            # Equal devices must seem equal, although all hosts' transfers compete for the same cores.
            wait = hosts * (0.06 + 0.004 * megabytes)
            setup = Setup(kind, (1,) * hosts, megabytes, seconds=hosts * wait)
            await compare.traffic(f"bytes/{megabytes}MB/{hosts}-hosts/{kind}", setup)
        joined = Setup(kind, (1,) * 12, megabytes=3, seconds=3.0, late=10)
        await compare.traffic(f"bytes/3MB/ten-join-two/{kind}", joined)
    if has_torch:
        await layouts.compare_traffic(settings, reporter)
        await _compare_with_ddp(compare)
        await compare.against_one_host("lora/4-hosts/script", LIKE_LORA)
        await outage.compare_goodput(replace(LIKE_CNN, speeds=(1,) * 4), settings, reporter)


async def _compare_with_ddp(compare: Comparisons) -> None:
    """Measure the selected rows for the speed and the CPU time against DDP's."""
    for hosts in (1, 2, 4, 8):
        setup = replace(LIKE_CNN, speeds=(1,) * hosts)
        cpu_target = 1 / MAX_CPU_PER_HOST if hosts == 8 else None
        await compare.against_ddp(f"{hosts}-hosts", setup, cpu_target=cpu_target)
    await compare.transport_cpu()
    two = Setup("ddp", (1, 1), megabytes=8, seconds=0.0, link=Link(100e6))
    await compare.link_limited("100mbit-bf16", replace(two, dtype="bfloat16"), 1.2)
    await compare.link_limited("100mbit-2+2", replace(two, layout=(2, 2)), 1.4)
    eight = Setup("ddp", (1,) * 8, megabytes=2.7, seconds=0.0)
    await compare.link_limited("20mbit", replace(eight, link=Link(20e6)), 0.95)
    await compare.against_ddp("20ms", replace(eight, megabytes=0.01, link=Link(rtt=0.01)), 2.0)
    unequal = replace(eight, speeds=(*[1] * 7, 0.5), megabytes=1, seconds=8.0)
    await compare.against_ddp("half-speed", unequal, 1.5)


SUITE = Suite(
    "hosts",
    "up to 32 emulated hosts, vs. the best choice of them, ring all-reduce and PyTorch DDP",
    (
        "EMULATED: hosts are network namespaces, and their devices wait, except for lenet",
        "ours runs with --on ssh, two replicas and TLS; DDP uses Gloo without TLS",
        "gradients are synthetic, and compress like those of distilgpt2",
        "ddp, cpu: each side starts once, and its rounds are consecutive windows of that run",
        "the rows at 20 and 100 Mbit/s use BBR, unless they say cubic",
    ),
    run,
)
