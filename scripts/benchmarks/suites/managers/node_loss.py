"""What losing a Ray node costs the script of the suite ``torch``, here and under Ray Train."""

from __future__ import annotations

import itertools
import re
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import kill, running
from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import PEERS
from scripts.benchmarks.suites.managers.commands import ON_MANAGER, is_available, on_manager
from scripts.benchmarks.suites.steady_run import Period, Periods
from scripts.benchmarks.suites.torch import Model, prepare_script
from scripts.benchmarks.suites.torch.runs import System, replaced_at, under_kills, until_steady

ROUNDS = 3
MLP = Model("mlp", "mlp", 128, Periods(warmup=Period(0.0, 0), window=Period(3.0, 30)))
RAY_TRAIN = "Ray Train"
CLUSTER_SETTINGS = {
    # Ray then gives up on a killed node after 0.3 s instead of 15 s.
    "RAY_health_check_initial_delay_ms": "0",
    "RAY_health_check_period_ms": "100",
    "RAY_health_check_failure_threshold": "3",
    # At the default of 15, workers would import PyTorch only when nothing else wants the cores.
    "RAY_worker_niceness": "0",
    "GLOO_SOCKET_IFNAME": "lo",
}
"""The environment of both sides' clusters."""


CASES = Case("node-loss/pause", "s", target=5.0), Case("node-loss/replaced", "s")


async def _lose_node(
    command: Sequence[str], settings: Settings, victims: Iterator[int]
) -> list[float]:
    """Start a cluster, train, and kill the node of the next victim; return the figures of `CASES`.

    The pause lasts until the run is ahead of where it was, so it includes the steps that it repeats.
    """
    env = environments.for_baseline() | CLUSTER_SETTINGS
    async with running(on_manager("ray", *command), settings.pair, env, graceful=True) as run:
        await until_steady(run, MLP.periods)
        raylets = [process for process in run.family() if process.name() == "raylet"]
        nodes = [[raylet, *raylet.children(recursive=True)] for raylet in raylets]
        # The log has the process ids of the cluster's own PID namespace.
        pid = sorted({line["pid"] for line in run.events})[next(victims)]
        killed_at = time.time()
        kill(next(node for node in nodes if pid in map(_innermost_pid, node)))
        replaced = await run.until(lambda: replaced_at(run), "replace its worker")
        return [
            under_kills(run.events, [killed_at], time.time(), MLP.batch).pause,
            replaced - killed_at,
        ]


def _innermost_pid(process: psutil.Process) -> int:
    return int(re.findall(r"NSpid:.*\b(\d+)", Path(f"/proc/{process.pid}/status").read_text())[0])


async def run(settings: Settings, reporter: Reporter) -> None:
    """Kill a node of each side once per round."""
    if not any(map(reporter.selects, CASES)):
        return
    if not is_available("ray", reporter) or not is_installed("torch", reporter):
        return
    reporter.note(
        "node-loss: one script trains an MLP with two workers, on a cluster of three nodes"
    )
    with TemporaryDirectory(prefix="bench-") as directory:
        system = System(prepare_script(MLP, Path(directory), settings, faults=False))
        commands = {
            "ours": system.paramserver_command(ON_MANAGER),
            RAY_TRAIN: ["scripts.benchmarks.suites.torch.script", system.script(system="ray")[1]],
        }
        # The victims alternate, because one of our peers also hosts the scheduler.
        runs = {
            name: partial(_lose_node, command, settings, itertools.cycle(range(PEERS)))
            for name, command in commands.items()
        }
        results = await alternate(reporter, runs, settings.rounds_or(ROUNDS, quick=1))
    for index, case in enumerate(CASES):
        ours, other = ([figures[index] for figures in rounds] for rounds in results.values())
        reporter.add_costs(case, ours, other, RAY_TRAIN)
