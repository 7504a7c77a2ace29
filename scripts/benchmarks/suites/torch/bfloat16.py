"""Compares the memory, the traffic and the loss of training in bfloat16 with DDP's, on two peers."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from paramserver.errors import NotReady
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import OUTPUT, Command, running
from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import PEERS, text_keys
from scripts.benchmarks.suites.slowlink.network import equal_links, open_network
from scripts.benchmarks.suites.torch import bfloat16_script, hosts
from scripts.benchmarks.suites.torch.bfloat16_script import Training
from scripts.benchmarks.suites.torch.runs import DDP, OURS, TORCHRUN_ENVIRONMENT

LARGE = Training(width=2048, layers=24, batch=4, steps=5)
"""It has 101 million parameters, and next to no activations, which would hide their cost."""
SMALL = Training(width=128, layers=2, batch=64, steps=200, seeds=5, validates=True)
MEMORY = Case("bf16/memory", "MB", target=1 / 1.35)
TRAFFIC = Case("bf16/bytes", "MB", target=1 / 1.05)
LOSS = Case("bf16/loss", "nats")
MEMORY_ROUNDS = 3
TRAFFIC_STEPS = 6

Measure = Callable[[Training, Settings], Awaitable[list[float]]]
"""Trains once, and returns one cost, or one for each seed."""


async def compare_with_ddp(directory: Path, settings: Settings, reporter: Reporter) -> None:
    """Report the selected cases. ``directory`` is for temporary files."""
    cases: list[tuple[Case, Measure, Training, int]] = [
        (MEMORY, _peak_memory, LARGE, settings.rounds_or(MEMORY_ROUNDS, quick=1)),
        (TRAFFIC, _traffic, LARGE._replace(steps=1_000_000), 1),
        (LOSS, _losses, SMALL, 1),
    ]
    for case, measure, training, rounds in cases:
        if not reporter.selects(case):
            continue
        training = training._replace(text=str(text_keys(directory)["data.path"]))
        if settings.quick:
            training = training._replace(layers=1, seeds=1)
        runs = {
            OURS: partial(measure, training, settings),
            DDP: partial(measure, training._replace(uses_ddp=True), settings),
        }
        results = await alternate(reporter, runs, rounds)
        ours = [cost for costs in results[OURS] for cost in costs]
        other = [cost for costs in results[DDP] for cost in costs]
        if ours and other:
            reporter.add_costs(case, ours, other, DDP, ours_values=ours, other_values=other)
        else:
            reporter.note(f"{case.name} is skipped: it needs network namespaces and iproute2")


def _script(training: Training) -> tuple[str, str]:
    return bfloat16_script.__file__, json.dumps(training._asdict())


def _running_locally(
    training: Training, settings: Settings
) -> contextlib.AbstractAsyncContextManager[Command]:
    env = environments.for_baseline()
    if training.uses_ddp:
        command = ["torch.distributed.run", "--standalone", f"--nproc-per-node={PEERS}"]
        env |= TORCHRUN_ENVIRONMENT
    else:
        command = ["paramserver", "run", f"--peers={PEERS}", f"--output={OUTPUT}-own"]
    return running([*command, *_script(training), OUTPUT], settings.pair, env)


async def _peak_memory(training: Training, settings: Settings) -> list[float]:
    """Return the most MB that all processes have held at once, from their start to their exit."""
    samples = []
    async with _running_locally(training, settings) as run:

        def sample() -> bool:
            samples.append(sum(_allocated_bytes(process.pid) for process in run.family()))
            return run.process.returncode == 0

        await run.until(sample, "succeed")
    return [max(samples) / 1e6]


def _allocated_bytes(pid: int) -> int:
    """Return a process's anonymous and shared memory. A page that N processes map counts 1/N."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except FileNotFoundError, ProcessLookupError:
        return 0
    counted = [line for line in lines if line.startswith(("Pss_Anon:", "Pss_Shmem:"))]
    return sum(1024 * int(line.split()[1]) for line in counted)


async def _losses(training: Training, settings: Settings) -> list[float]:
    """Return the validation loss for each seed."""
    async with _running_locally(training, settings) as run:
        await run.until(lambda: run.process.returncode == 0, "succeed")
        losses = {event["seed"]: event["loss"] for event in run.events if "loss" in event}
    return [losses[seed] for seed in range(training.seeds)]


async def _traffic(training: Training, settings: Settings) -> list[float]:
    """Return the MB that cross the link between two hosts in a step, or nothing without hosts."""
    async with contextlib.AsyncExitStack() as stack:
        opening = open_network(equal_links(PEERS), settings.pair)
        try:
            network = await stack.enter_async_context(opening)
        except NotReady:
            return []
        if training.uses_ddp:
            run, _ = await stack.enter_async_context(hosts.torchrun(network, *_script(training)))
        else:
            # The workers of a run must have the same arguments, so they share their log.
            output = stack.enter_context(TemporaryDirectory(prefix="bench-"))
            script = *_script(training), output
            starting = hosts.training_script(network, script, settings.device)
            run, _ = await stack.enter_async_context(starting)
            run = replace(run, output=Path(output))
        await run.until(lambda: run.events, "train")
        first = run.events[-1]["step"] + 2
        last = first + TRAFFIC_STEPS
        await run.until(lambda: run.events[-1]["step"] > last, "train long enough")
        totals = {event["step"]: event["bytes"] for event in run.events}
    return [(totals[last] - totals[first]) / TRAFFIC_STEPS / 1e6]
