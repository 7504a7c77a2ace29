"""Starts a built-in model, a script or DDP on emulated machines, and measures its steps."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import OUTPUT, Command, Event, running
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.hosts.machines import Machines, open_machines
from scripts.benchmarks.suites.jobs import SGD, Job, image_keys
from scripts.benchmarks.suites.slowlink.network import INTERFACE, Host, Link
from scripts.benchmarks.suites.steady_run import EPOCHS, Period, Periods, slope, steady_progress
from scripts.benchmarks.suites.torch.hosts import TORCHRUN_PORT

Kind = Literal["builtin", "script", "lenet", "ddp"]
"""What a run trains. Only ``lenet`` computes, and it has the size and the batch of its recipe."""

BATCH_SIZE = 672
"""A batch that 2, 3, 4, 7, 8, 12, 16 and 32 hosts divide."""
STEPS_PER_EPOCH = 200
MAX_RESPONSIVE_HOSTS = 8
"""More hosts can keep each other off the shared cores for seconds, which would look like failures."""
GIGABIT = Link(1e9)
WINDOW = Period(10.0, 10)
WARMUP = Period(3.0, 5)


@dataclass(frozen=True)
class Setup:
    """A run and its machines.

    Attributes:
        kind: What it trains.
        speeds: The relative speed of each remote host's device.
        megabytes: The size of the model.
        seconds: The time that a device of speed 1 needs for the gradient of a whole batch.
        update_seconds: The time that it needs for a script's optimizer.
        link: The link of every machine.
        laptop: The speed of the user's machine, or None if that is not one of the hosts.
        late: The number of hosts that are switched off at the start.
        keeps_all: True to pass ``--peers``, so that the run sets no host aside.
        checkpoints: False to postpone all checkpoints.
    """

    kind: Kind
    speeds: tuple[float, ...]
    megabytes: float
    seconds: float
    update_seconds: float = 0.0
    link: Link = GIGABIT
    laptop: float | None = None
    late: int = 0
    keeps_all: bool = False
    checkpoints: bool = True

    @property
    def weights(self) -> int:
        """The number of float32 weights."""
        return round(self.megabytes * 1e6 / 4)

    def variables(self, speed: float) -> dict[str, str]:
        """Return the environment variables that emulate a device of this speed."""
        variables = {
            "BENCH_EXAMPLE_SECONDS": str(self.seconds / BATCH_SIZE / speed),
            "BENCH_UPDATE_SECONDS": str(self.update_seconds / speed),
        }
        if self.kind == "builtin":
            variables["PYTHONPATH"] = str(Path(__file__).with_name("waiting"))
        return variables


class StepCosts(NamedTuple):
    """What a step costs in a run's steady state.

    Attributes:
        seconds: Its duration.
        megabytes: What the busiest host sends.
        cpu_seconds: The CPU time of the average host.
        workers: Each change of the workers in use since the warm-up began, as (seconds, number).
    """

    seconds: float
    megabytes: float
    cpu_seconds: float
    workers: list[tuple[int, int]]


@dataclass(frozen=True)
class Training:
    """A ``command`` that trains on the ``hosts`` among some ``machines``."""

    command: Command
    machines: Machines
    hosts: Sequence[Host]
    settings: Settings

    def _progress(self, since: float) -> list[Event]:
        events = self.command.events
        return [e for e in events if e["kind"] == "progress" and e["step"] and e["time"] > since]

    async def until_workers(self, count: int) -> None:
        """Wait until that many workers have taken a step; raises like `Command.until`."""
        await self.command.until(
            lambda: any(event.get("workers", count) == count for event in self._progress(0)),
            f"train on {count} hosts",
        )

    async def measure(self, warmup: Period = WARMUP, window: Period = WINDOW) -> StepCosts:
        """Return the costs of the steps in the ``window`` after ``warmup``, which begins now."""
        start = time.time()
        periods = Periods(warmup, window).under(self.settings)
        steps = self._progress(0)[-1]["step"] + periods.warmup.steps
        await asyncio.sleep(periods.warmup.seconds)
        await self.command.until(lambda: self._progress(0)[-1]["step"] >= steps, "warm up")
        cpu_before = self.machines.cpu_seconds()
        times: list[float] = []
        counters: list[list[int]] = []

        def sample() -> list[Event] | None:
            times.append(time.time())
            counters.append([host.sent for host in self.hosts])
            return steady_progress(self._progress(times[0]), Periods(Period(0, 0), periods.window))

        events = await self.command.until(sample, "train long enough")
        cpu_load = (self.machines.cpu_seconds() - cpu_before) / (times[-1] - times[0])
        # Events reach the user's machine late, so the counters are looked up by the events' times.
        busiest = max(np.transpose(counters), key=np.ptp)
        events = [e | {"sent": float(np.interp(e["time"], times, busiest))} for e in events]
        seconds = slope(events, "time", "step")
        megabytes = slope(events, "sent", "step") / 1e6
        cpu_seconds = cpu_load * seconds / len(self.hosts)
        return StepCosts(seconds, megabytes, cpu_seconds, self.worker_changes(start))

    def worker_changes(self, since: float | None = None) -> list[tuple[int, int]]:
        """Return `StepCosts.workers` from the Unix time ``since``, or from the first step."""
        since = since or self._progress(0)[0]["time"]
        changes: list[tuple[int, int]] = []
        for event in self._progress(since):
            count = event.get("workers", len(self.hosts))
            if not changes or count != changes[-1][1]:
                changes.append((round(event["time"] - since), count))
        return changes


@contextlib.asynccontextmanager
async def training(setup: Setup, settings: Settings) -> AsyncIterator[Training]:
    """Start a run on new machines, and wait until all that are switched on train."""
    speeds = [setup.laptop or 1.0, *setup.speeds]
    variables = [setup.variables(speed) for speed in speeds]
    async with open_machines([setup.link] * len(speeds), settings.cores, variables) as machines:
        hosts = machines.network.hosts if setup.laptop else machines.network.hosts[1:]
        present = len(hosts) - setup.late
        for host in hosts[present:]:
            await machines.switch_off(host)
        started: contextlib.AbstractAsyncContextManager[Command]
        if setup.kind == "ddp":
            started = _ddp_ranks(setup, hosts, settings)
        else:
            started = machines.running(_arguments(setup, machines, hosts, settings))
        async with started as command:
            run = Training(command, machines, hosts, settings)
            await run.until_workers(present)
            yield run


def _arguments(
    setup: Setup, machines: Machines, hosts: Sequence[Host], settings: Settings
) -> list[str]:
    """Write the files of a run to the user's project, and return its command."""
    options = machines.ssh_options(hosts)
    if len(hosts) > MAX_RESPONSIVE_HOSTS:
        options += ["--set=cluster.failure_timeout=10", "--set=cluster.recovery_timeout=300"]
    if setup.keeps_all and setup.late:  # with --peers, the start would wait for all hosts
        options.append(f"--set=cluster.min_in_use={len(hosts)}")
    elif setup.keeps_all:
        options.append(f"--peers={len(hosts)}")
    if not setup.checkpoints:
        options.append("--set=checkpoint.every=86400")
    if setup.kind == "lenet":
        job = Job("lenet", image_keys(machines.project, quick=settings.quick))
        return job.command(*options, f"--epochs={EPOCHS}", f"--device={settings.device}")
    options.append("--set=device.select=numpy")
    if setup.kind == "builtin":
        return _mlp(setup.weights, machines.project).command(*options)
    shutil.copy(Path(__file__).with_name("script.py"), machines.project)
    program = ["script.py", str(setup.weights), str(BATCH_SIZE)]
    return ["paramserver", "run", f"--output={OUTPUT}", *options, *program]


def _mlp(weights: int, directory: Path) -> Job:
    """Return a job with about that many weights, and write its data of one feature."""
    x = np.random.default_rng(1).standard_normal((STEPS_PER_EPOCH * BATCH_SIZE, 1), np.float32)
    y = (x[:, 0] > 0).astype(np.uint8)
    path = directory / "data.npz"
    np.savez(path, x=x, y=y, x_test=x[:BATCH_SIZE], y_test=y[:BATCH_SIZE])
    hidden = {"units": round(math.sqrt(weights) - 2.5)}  # the model has n * n + 5 * n + 2 weights
    keys = {
        "data.source": "npz",
        "data.path": str(path),
        "model.layers": [hidden, hidden, {"units": 2}],
        "train.batch_size": BATCH_SIZE,
        "train.epochs": EPOCHS,
    }
    return Job("mnist", keys).with_keys(SGD)


@contextlib.asynccontextmanager
async def _ddp_ranks(
    setup: Setup, hosts: Sequence[Host], settings: Settings
) -> AsyncIterator[Command]:
    """Start one rank on each host, and yield the first."""
    shared = environments.for_baseline() | {
        "GLOO_SOCKET_IFNAME": INTERFACE,
        "MASTER_ADDR": hosts[0].address,
        "MASTER_PORT": str(TORCHRUN_PORT),
        "WORLD_SIZE": str(len(hosts)),
    }
    arguments = [f"{__package__}.script", str(setup.weights), str(BATCH_SIZE), OUTPUT]
    async with contextlib.AsyncExitStack() as stack:
        ranks = []
        for rank, host in enumerate(hosts):
            env = shared | setup.variables(setup.speeds[rank]) | {"RANK": str(rank)}
            started = running(arguments, settings.cores, env, prefix=host.prefix)
            ranks.append(await stack.enter_async_context(started))
        yield ranks[0]
