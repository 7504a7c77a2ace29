"""Starts a built-in model, a script or DDP on emulated machines, and measures its steps."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal, NamedTuple

import numpy as np

from paramserver.errors import NotReady
from paramserver.training.events import EVENTS_FILE
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import OUTPUT, Command, Event, running
from scripts.benchmarks.harness.records import ROOT
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.hosts import script
from scripts.benchmarks.suites.hosts.machines import Machines, open_machines
from scripts.benchmarks.suites.hosts.script import BATCH_SIZE
from scripts.benchmarks.suites.jobs import SGD, Job, image_keys
from scripts.benchmarks.suites.slowlink.network import INTERFACE, Host, Link
from scripts.benchmarks.suites.steady_run import EPOCHS, Period, Periods, slope, steady_progress
from scripts.benchmarks.suites.torch.hosts import TORCHRUN_PORT
from scripts.benchmarks.suites.torch.runs import TORCHRUN_ENVIRONMENT, advances

Kind = Literal["builtin", "script", "lenet", "ddp", "elastic"]
"""What a run trains. Only ``lenet`` computes, and it has the size and the batch of its recipe.

``ddp`` starts its ranks directly, and ``elastic`` under a torchrun that can do without one host.
"""

ELASTIC_OPTIONS = (
    "--rdzv-backend=c10d",
    "--rdzv-id=bench",
    "--max-restarts=1000",
    "--monitor-interval=0.1",
)
RENDEZVOUS_TIMEOUTS = "last_call_timeout=1,keep_alive_interval=1,keep_alive_max_attempt=3"
"""By default, torchrun would wait 30 s for further hosts, and 15 s for one that is silent."""
STEPS_PER_EPOCH = 200
MAX_RESPONSIVE_WORKERS = 8
"""More workers can keep each other off the shared cores for seconds, which would look like failures."""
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
        layout: The number of workers on each host; by default, one.
        dtype: The type of a script's weights and gradients.
        microbatches: Their fixed number, with which a script logs its hash; None for the default.
        compresses: A script's setting ``lossless_compression``.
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
    layout: tuple[int, ...] = ()
    dtype: Literal["float32", "bfloat16"] = "float32"
    microbatches: int | None = None
    compresses: bool | None = None

    @property
    def weights(self) -> int:
        """The number of weights."""
        return round(self.megabytes * 1e6 / (4 if self.dtype == "float32" else 2))

    def places(self, hosts: Sequence[Host]) -> list[Host]:
        """Return the host of each worker."""
        counts = self.layout or [1] * len(hosts)
        return [host for host, count in zip(hosts, counts, strict=True) for _ in range(count)]

    def script_argument(self, checkpoint: str = "") -> str:
        """Return the argument of `script`."""
        is_ddp = self.kind != "script"
        logs_hash = self.microbatches is not None
        settings = script.Settings(is_ddp, self.weights, self.dtype, logs_hash, checkpoint)
        return json.dumps(settings._asdict())

    def variables(self, speed: float, log: Path) -> dict[str, str]:
        """Return the variables that emulate a device of this speed; ``log`` is a script's folder."""
        variables = {
            "BENCH_LOG": str(log / EVENTS_FILE),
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
        megabytes: What the busiest link carries in its busier direction.
        cpu_seconds: The CPU time of the average host.
        transport_seconds: The CPU time of the last host, which has no driver, outside the thread
            that runs its script; 0 for a built-in model. The host must have one worker.
        workers: Each change of the workers in use since the warm-up began, as (seconds, number).
    """

    seconds: float
    megabytes: float
    cpu_seconds: float
    transport_seconds: float
    workers: list[tuple[int, int]]

    def describe(self) -> str:
        """Return the main figures in one line."""
        cpu = f"{1e3 * self.cpu_seconds:.0f} ms of CPU per host"
        return f"{self.seconds:.3f} s, {self.megabytes:.2f} MB, {cpu}"


@dataclass(frozen=True)
class Training:
    """A run on some of the ``machines``.

    Attributes:
        command: The user's command, or the first of DDP's.
        script_log: The same command with the log that a script's workers write; None without a script.
            Its times are those of the steps, whereas the driver reports progress once a second.
        machines: All machines.
        hosts: Those that train.
        settings: The options of the benchmark.
    """

    command: Command
    script_log: Command | None
    machines: Machines
    hosts: Sequence[Host]
    settings: Settings

    def _reports(self, since: float) -> list[Event]:
        events = self.command.events
        return [e for e in events if e["kind"] == "progress" and e["step"] and e["time"] > since]

    def progress(self, since: float = 0.0) -> list[Event]:
        """Return the events after the Unix time ``since`` that show further steps."""
        if self.script_log is None:
            return self._reports(since)
        return [event for event in advances(self.script_log.events) if event["time"] > since]

    async def until_workers(self, count: int) -> None:
        """Wait until that many workers have taken a step; raises like `Command.until`."""
        await self.command.until(
            lambda: any(event["workers"] == count for event in self._reports(0)),
            f"train with {count} workers",
        )

    async def measure(self, warmup: Period = WARMUP, window: Period = WINDOW) -> StepCosts:
        """Return the costs of the steps in the ``window`` after ``warmup``, which begins now."""
        start = time.time()
        periods = Periods(warmup, window).under(self.settings)
        steps = self.progress()[-1]["step"] + periods.warmup.steps
        await asyncio.sleep(periods.warmup.seconds)
        await self.command.until(lambda: self.progress()[-1]["step"] >= steps, "warm up")
        cpu_before = self.machines.cpu_seconds()
        times: list[float] = []
        counters: list[list[int]] = []
        # A script's log is prompt, so the step that has just ended can open the window.
        opening = self.progress()[-1:] if self.script_log else []

        def sample() -> list[Event] | None:
            times.append(time.time())
            counters.append([count for host in self.hosts for count in (host.sent, host.received)])
            events = opening + self.progress(times[0])
            return steady_progress(events, Periods(Period(0, 0), periods.window))

        events = await self.command.until(sample, "train long enough")
        cpu_after = self.machines.cpu_seconds()
        # Events reach the user's machine late, so the counters are looked up by the events' times.
        busiest = max(np.transpose(counters), key=np.ptp)
        counted = [
            event | {"bytes": float(np.interp(event["time"], times, busiest))}
            for event in events[len(opening) :]
        ]
        seconds = slope(events, "time", "step")
        steps_taken = (times[-1] - times[0]) / seconds
        cpu = {host: (cpu_after[host] - cpu_before[host]) / steps_taken for host in cpu_after}
        return StepCosts(
            seconds=seconds,
            megabytes=slope(counted, "bytes", "step") / 1e6,
            cpu_seconds=sum(cpu.values()) / len(self.hosts),
            transport_seconds=self._beside_script(cpu[self.hosts[-1]], times[0]),
            workers=self.worker_changes(start),
        )

    def _beside_script(self, cpu_seconds: float, since: float) -> float:
        """Return `StepCosts.transport_seconds`, given all ``cpu_seconds`` of that host in a step."""
        lines = self.script_log.events if self.script_log else []
        own = [
            line for line in lines if line["host"] == self.hosts[-1].name and line["time"] > since
        ]
        if len({line["pid"] for line in own}) != 1 or len(own) < 2:
            return 0.0
        return cpu_seconds - slope(own, "thread_time", "step")

    async def weights_hash(self) -> str:
        """Return the SHA-256 of a run with fixed microbatches; raises like `Command.until`."""
        log = self.script_log
        assert log is not None
        hashes = await log.until(
            lambda: [e["sha256"] for e in log.events if "sha256" in e], "train"
        )
        return str(hashes[0])

    async def check_places(self, places: Sequence[Host]) -> None:
        """Raise `NotReady` unless a script's workers are on these hosts, one for each entry."""
        if (log := self.script_log) is None:
            return

        def found() -> list[str] | None:
            hosts = {line["pid"]: line["host"] for line in log.events}
            return sorted(hosts.values()) if len(hosts) >= len(places) else None

        names = await log.until(found, "train with all its workers")
        if names != sorted(host.name for host in places):
            raise NotReady(f"the workers are not where they should be, but on {', '.join(names)}")

    def worker_changes(self, since: float | None = None) -> list[tuple[int, int]]:
        """Return `StepCosts.workers` from the Unix time ``since``, or from the first step."""
        since = since or self._reports(0)[0]["time"]
        changes: list[tuple[int, int]] = []
        for event in self._reports(since):
            if not changes or event["workers"] != changes[-1][1]:
                changes.append((round(event["time"] - since), event["workers"]))
        return changes


@contextlib.asynccontextmanager
async def training(setup: Setup, settings: Settings) -> AsyncIterator[Training]:
    """Start a run on new machines, and wait until all that are switched on train."""
    speeds = [setup.laptop or 1.0, *setup.speeds]
    async with contextlib.AsyncExitStack() as stack:
        log = Path(stack.enter_context(TemporaryDirectory(prefix="bench-")))
        variables = [setup.variables(speed, log) for speed in speeds]
        opened = open_machines([setup.link] * len(speeds), settings.cores, variables)
        machines = await stack.enter_async_context(opened)
        hosts = machines.network.hosts if setup.laptop else machines.network.hosts[1:]
        for host in hosts[len(hosts) - setup.late :]:
            await machines.switch_off(host)
        shutil.copy(script.__file__, machines.project)
        places = setup.places(hosts)
        is_baseline = setup.kind in ("ddp", "elastic")
        if is_baseline:
            starts = [ddp_node(setup, machines, rank, log, settings) for rank in range(len(places))]
        else:
            starts = [machines.running(_arguments(setup, machines, places, settings))]
        command, *_ = [await stack.enter_async_context(start) for start in starts]
        script_log = None if setup.kind in ("builtin", "lenet") else replace(command, output=log)
        if is_baseline and script_log:
            command = script_log
        run = Training(command, script_log, machines, hosts, settings)
        await run.until_workers(len(places) - setup.late)
        if setup.layout:
            await run.check_places(places)
        if setup.link.congestion:
            for host in hosts:
                await host.check_congestion(setup.link.congestion)
        yield run


def _arguments(
    setup: Setup, machines: Machines, places: Sequence[Host], settings: Settings
) -> list[str]:
    """Write the data of a run to the user's project, and return its command."""
    options = machines.ssh_options(places)
    if len(places) > MAX_RESPONSIVE_WORKERS:
        options += ["--set=cluster.failure_timeout=10", "--set=cluster.recovery_timeout=300"]
    if setup.keeps_all and setup.late:  # with --peers, the start would wait for all hosts
        options.append(f"--set=cluster.min_in_use={len(places)}")
    elif setup.keeps_all:
        options.append(f"--peers={len(places)}")
    every = script.CHECKPOINT_INTERVAL if setup.checkpoints else 86400
    options.append(f"--set=checkpoint.every={every:g}")
    if setup.microbatches:
        options.append(f"--microbatches={setup.microbatches}")
    if setup.compresses is not None:
        options.append(f"--set=lossless_compression={json.dumps(setup.compresses)}")
    if setup.kind == "lenet":
        job = Job("lenet", image_keys(machines.project, quick=settings.quick))
        return job.command(*options, f"--epochs={EPOCHS}", f"--device={settings.device}")
    options.append("--set=device.select=numpy")
    if setup.kind == "builtin":
        return _mlp(setup.weights, machines.project).command(*options)
    program = ["script.py", setup.script_argument()]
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


def ddp_node(
    setup: Setup, machines: Machines, rank: int, log: Path, settings: Settings
) -> contextlib.AbstractAsyncContextManager[Command]:
    """Start one rank of DDP, or the torchrun of one host. All of them share the folder ``log``."""
    hosts = machines.network.hosts[1:]
    places = setup.places(hosts)
    host = places[rank]
    env = environments.for_baseline() | TORCHRUN_ENVIRONMENT
    env |= setup.variables(setup.speeds[hosts.index(host)], log)
    env["GLOO_SOCKET_IFNAME"] = INTERFACE
    # As a module of this package, the script would import the whole suite.
    env["PYTHONPATH"] = f"{machines.project}:{ROOT}"
    if setup.kind == "elastic":
        arguments = [
            "torch.distributed.run",
            *ELASTIC_OPTIONS,
            f"--nnodes={len(hosts) - 1}:{len(hosts)}",
            f"--rdzv-endpoint={hosts[0].address}:{TORCHRUN_PORT}",
            f"--rdzv-conf={RENDEZVOUS_TIMEOUTS},is_host={rank == 0}",
            f"--local-addr={host.address}",
            "--module",
            "script",
            setup.script_argument(str(log / "checkpoint.pt")),
        ]
    else:
        env["MASTER_ADDR"] = hosts[0].address
        env["MASTER_PORT"] = str(TORCHRUN_PORT)
        env["WORLD_SIZE"] = str(len(places))
        env["RANK"] = str(rank)
        arguments = ["script", setup.script_argument()]
    return running(arguments, settings.cores, env, prefix=host.prefix)
