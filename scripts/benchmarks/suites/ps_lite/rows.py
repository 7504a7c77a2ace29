"""The cases that compare the client with ps-lite, and the processes that each of them needs."""

from __future__ import annotations

import asyncio
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from scripts.benchmarks.harness.comparison import Contender, compare
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.records import ROOT
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.ps_lite.workload import SPARSE_DIM, Shape, resnet50_shapes

MXNET = ROOT / ".venvs" / "mxnet"
"""The environment into which ``scripts/bench`` installs MXNet."""
QUICK_DIVISOR = 10
SMALL = ((256,),)


@dataclass(frozen=True)
class Scenario:
    """One row.

    Attributes:
        case: Its name after ``ps-lite/``, its unit and its target.
        shapes: The shapes of the gradients of a step.
        calls: A step is one blocking "push_pull", the same through "asyncio", a "separate" push and
            pull, or a pull and a push of "sparse" rows.
        count: The steps of each client in a round.
        clients: The processes that make steps at the same time, on one table.
        replicas: Our shards, which all hold the whole table. ps-lite always has one server.
        tcp: If False, each side uses its own transport for one machine.
    """

    case: Case
    shapes: Sequence[Shape] = SMALL
    calls: str = "push_pull"
    count: int = 1000
    clients: int = 1
    replicas: int = 1
    tcp: bool = True


SCENARIOS = (
    Scenario(Case("1KiB", "µs", target=3.0)),
    Scenario(Case("resnet-50", "ms", target=5.0), resnet50_shapes(), count=3),
    Scenario(Case("48MB", "GB/s", 2 * 0.048), [(12_000_000,)], count=4),
    Scenario(Case("separate-calls", "µs"), calls="separate"),
    Scenario(Case("default-transport", "µs"), tcp=False),
    Scenario(Case("asyncio", "µs"), calls="asyncio"),
    Scenario(Case("eight-clients", "k calls/s", 1e-3), count=250, clients=8),
    Scenario(Case("two-replicas", "µs"), replicas=2),
    Scenario(Case("64-ids", "µs"), [(64, SPARSE_DIM)], "sparse", count=320),
    Scenario(Case("4096-ids", "µs"), [(4096, SPARSE_DIM)], "sparse", count=64),
)


class Crowd(Contender):
    """Several processes that make their steps at the same time."""

    def __init__(self, processes: Sequence[BenchProcess]) -> None:
        self._processes = processes
        self.description = processes[0].description

    async def prepare(self, case: Case) -> Prepared:
        """Prepare all processes. Their first steps race, so there is no result to compare."""
        self._steps = case.params["count"] * len(self._processes)
        first, *_ = await asyncio.gather(*[one.prepare(case) for one in self._processes])
        return replace(first, result=None)

    async def measure(self) -> dict[str, float]:
        """Return the seconds until the last process has finished, divided by the steps of all."""
        start = time.perf_counter()
        await asyncio.gather(*[one.measure() for one in self._processes])
        return {"seconds": (time.perf_counter() - start) / self._steps}

    async def wait_idle(self) -> None:
        """Wait until no process uses the CPU."""
        await asyncio.gather(*[one.wait_idle() for one in self._processes])


async def run(settings: Settings, reporter: Reporter) -> None:
    """Compare each scenario with MXNet, which tries one thread and each worker's share of the cores."""
    for scenario in SCENARIOS:
        count = max(scenario.count // QUICK_DIVISOR, 1) if settings.quick else scenario.count
        params = {"shapes": scenario.shapes, "calls": scenario.calls, "count": count}
        case = replace(scenario.case, name=f"ps-lite/{scenario.case.name}", params=params)
        if not reporter.selects(case):
            continue
        if not (MXNET / ".installed").exists():
            reporter.note(f"MXNet is not installed, so {case.name} is skipped; see scripts/bench")
            continue
        async with (
            Children("wire", settings) as shards,
            Children("ps_lite.client", settings) as clients,
            Children("ps_lite.mxnet_baseline", settings) as mxnet,
        ):
            first, *_ = await shards.start_shards(scenario.replicas, tcp=scenario.tcp)
            start = partial(clients.start, python=Path(sys.executable), address=first.address)
            ours = await _start_clients(partial(start, "client"), scenario)
            workers = {
                f"MXNet × {threads}": await _start_mxnet(mxnet, scenario, threads)
                for threads in sorted({1, max(len(settings.cores) // scenario.clients, 1)})
            }
            await compare(reporter, "wire", [case], ours, workers, settings.rounds)


async def _start_clients(
    start: Callable[[], Awaitable[BenchProcess]], scenario: Scenario
) -> Contender:
    """Start a scenario's clients all at once, because ps-lite's wait for each other."""
    processes = await asyncio.gather(*[start() for _ in range(scenario.clients)])
    return Crowd(processes) if len(processes) > 1 else processes[0]


async def _start_mxnet(children: Children, scenario: Scenario, threads: int) -> Contender:
    """Start a cluster of MXNet, and return its workers."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    python = MXNET / "bin" / "python"
    start = partial(children.start, ours=False, python=python, port=port, threads=threads)
    start = partial(start, workers=scenario.clients, tcp=scenario.tcp)
    await start("scheduler")
    await start("server")
    return await _start_clients(partial(start, "worker"), scenario)
