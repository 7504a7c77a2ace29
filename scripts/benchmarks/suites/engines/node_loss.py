"""What losing a Ray node costs a run, against Ray Train with DistributedDataParallel."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import psutil

from paramserver.errors import NotReady
from paramserver.training.events import EVENTS_FILE
from scripts.benchmarks.harness.environments import for_baseline
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, build_row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.engines.commands import ON_ENGINE, is_available, on_engine
from scripts.benchmarks.suites.networks import LEARNING_RATE
from scripts.benchmarks.suites.steady_run import EPOCHS, POLL_INTERVAL, Period
from scripts.benchmarks.suites.training_run import (
    BATCH,
    NETWORK,
    PEERS,
    RUN_TIMEOUT,
    Event,
    data_keys,
    log_tail,
    prepare_data,
    read_events,
    save_arrays,
    set_options,
    start_module,
    terminate,
    train_arguments,
)

T = TypeVar("T")

ROUNDS = 3
BEFORE_KILL = Period(3.0, 30)
CHECKPOINT_INTERVAL = 10
"""Steps between Ray Train's checkpoints: about 0.2 s."""
RAY_TRAIN = "Ray Train"
CLUSTER_SETTINGS = {
    # Ray then gives up on a killed node after 0.3 s instead of 15 s.
    "RAY_health_check_initial_delay_ms": "0",
    "RAY_health_check_period_ms": "100",
    "RAY_health_check_failure_threshold": "3",
    # At the default of 15, workers would import PyTorch only when nothing else wants the cores.
    "RAY_worker_niceness": "0",
}
"""The environment of both sides' clusters."""
CASES = {
    "lost": Case("node-loss/pause+repeat", "s", target=5.0),
    "pause": Case("node-loss/pause", "s"),
    "replaced": Case("node-loss/replaced", "s"),
}
"""The case for each attribute of `Recovery`."""


@dataclass(frozen=True)
class Recovery:
    """What one kill cost.

    Attributes:
        pause: Seconds of the longest interval between two steps.
        lost: The pause, plus the seconds spent on steps that had been completed before it.
        replaced: Seconds from the kill to the first step after the lost worker was replaced.
        repeated_steps: The number of completed steps that were rolled back.
        steps_per_second: The speed before the kill.
    """

    pause: float
    lost: float
    replaced: float
    repeated_steps: int
    steps_per_second: float


def recovery(events: Sequence[Event], killed_at: float) -> Recovery | None:
    """Return the cost of the kill at Unix time ``killed_at``; None until the run has recovered."""
    steps = _steps(events)
    # Until its eviction, the dead worker is still counted.
    evictions = [e["time"] for e in events if e["kind"] == "evicted" and e["time"] > killed_at]
    whole = [e for e in steps if evictions and e["time"] > evictions[0] and e["workers"] == PEERS]
    if not whole:
        return None
    intervals = [(a, b) for a, b in pairwise(steps) if b["time"] > killed_at]
    before, after = max(intervals, key=lambda pair: pair[1]["time"] - pair[0]["time"])
    ahead = [e for e in steps if e["time"] >= after["time"] and e["step"] > before["step"]]
    if not ahead:
        return None
    first, *_, last = (event for event in steps if event["time"] <= killed_at)
    return Recovery(
        pause=after["time"] - before["time"],
        lost=ahead[0]["time"] - before["time"],
        replaced=whole[0]["time"] - killed_at,
        repeated_steps=max(before["step"] + 1 - after["step"], 0),
        steps_per_second=(last["step"] - first["step"]) / (last["time"] - first["time"]),
    )


def _steps(events: Sequence[Event]) -> list[Event]:
    return [event for event in events if event["kind"] == "progress" and event["step"]]


def _is_steady(events: Sequence[Event]) -> bool:
    steps = [event for event in _steps(events) if event["workers"] == PEERS]
    return bool(steps) and BEFORE_KILL.covered_by(
        steps[-1]["time"] - steps[0]["time"], steps[-1]["step"] - steps[0]["step"]
    )


@dataclass(frozen=True)
class Side:
    """A way to train on Ray.

    Attributes:
        name: Its name in messages.
        command: Returns the module and arguments that train, and log events in a given directory.
        environment: The environment of the command and of its cluster.
        worker: Text that only the command lines of its workers contain.
    """

    name: str
    command: Callable[[Path], Sequence[str]]
    environment: Mapping[str, str]
    worker: str

    async def lose_node(self, cores: tuple[int, ...], victim: int) -> Recovery:
        """Start a cluster, train, and kill the node of worker number ``victim``.

        Raises:
            NotReady: The command failed or timed out.
        """
        with TemporaryDirectory(prefix="bench-") as name:
            output, log = Path(name) / "run", Path(name) / "log"
            command = on_engine("ray", *self.command(output))
            process = await start_module(command, cores, log, self.environment)

            async def until(condition: Callable[[list[Event]], T | None], what: str) -> T:
                deadline = time.monotonic() + RUN_TIMEOUT
                while not (result := condition(read_events(output))):
                    if process.returncode is not None or time.monotonic() > deadline:
                        raise NotReady(f"{self.name} did not {what}: {log_tail(log)}")
                    await asyncio.sleep(POLL_INTERVAL)
                return result

            try:
                await until(_is_steady, "start training")
                node = self._nodes(process.pid)[victim]
                killed_at = time.time()
                for member in node:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        member.kill()
                return await until(lambda events: recovery(events, killed_at), "recover")
            finally:
                await terminate(process)

    def _nodes(self, root: int) -> list[list[psutil.Process]]:
        """Return the processes of each node with a worker, in the order of the workers' commands."""
        workers: dict[psutil.Process, str] = {}
        for process in psutil.Process(root).children(recursive=True):
            with contextlib.suppress(psutil.Error):  # a process may exit at any time
                if self.worker in (words := " ".join(process.cmdline())):
                    workers |= {p: words for p in process.parents() if p.name() == "raylet"}
        if len(workers) != PEERS:
            raise NotReady(f"expected workers on {PEERS} Ray nodes, but found {len(workers)}")
        raylets = sorted(workers, key=lambda raylet: (workers[raylet], raylet.pid))
        return [[raylet, *raylet.children(recursive=True)] for raylet in raylets]


def _ours(settings: Settings, data: Mapping[str, Any]) -> Side:
    keys = {
        **data_keys(data),
        "cluster.peers": PEERS,
        "train.batch_size": BATCH,
        "train.epochs": EPOCHS,
        "train.optimizer": "sgd",
        "train.learning_rate": LEARNING_RATE,
        "device.select": settings.device,
    }

    def command(output: Path) -> list[str]:
        arguments = train_arguments("mnist", set_options(keys), output)
        return [f"{__package__}.observed_driver", *arguments, ON_ENGINE]

    return Side("ours", command, {**os.environ, **CLUSTER_SETTINGS}, "--name peer-")


def _ray_train(directory: Path, data: Mapping[str, Any]) -> Side:
    inputs, labels, _ = save_arrays(directory, data)

    def command(output: Path) -> list[str]:
        output.mkdir()
        options = {
            "x": str(inputs),
            "y": str(labels),
            "widths": [int(width) for width in NETWORK.split("-")],
            "batch": BATCH,
            "rate": LEARNING_RATE,
            "workers": PEERS,
            "storage": str(output),
            "every": CHECKPOINT_INTERVAL,
            "events": str(output / EVENTS_FILE),
        }
        return [f"{__package__}.ray_train", json.dumps(options)]

    environment = {**for_baseline(), **CLUSTER_SETTINGS, "GLOO_SOCKET_IFNAME": "lo"}
    return Side(RAY_TRAIN, command, environment, "ray::RayTrainWorker")


async def run(settings: Settings, reporter: Reporter) -> None:
    """Kill a node of each side once per round."""
    cases = {name: case for name, case in CASES.items() if reporter.selects(case)}
    if not cases or not is_available("ray", reporter) or not is_installed("torch", reporter):
        return
    reporter.note(f"node-loss: MLP {NETWORK}, batch {BATCH}; two workers and a spare node")
    reporter.note(
        f"{RAY_TRAIN} is elastic, and saves a checkpoint every {CHECKPOINT_INTERVAL} steps"
    )
    cores, rounds = tuple(dict.fromkeys(settings.pair)), settings.rounds_or(ROUNDS, quick=1)
    with TemporaryDirectory(prefix="bench-") as name:
        data, description = prepare_data(Path(name), quick=settings.quick)
        reporter.note(f"data: {description}")
        sides = _ours(settings, data), _ray_train(Path(name), data)
        results: dict[str, list[Recovery]] = {side.name: [] for side in sides}
        for index in range(rounds):
            reporter.show_progress("engines node-loss", index + 1, rounds)
            for side in sides:
                # Alternate, because one of our peers also hosts the scheduler.
                results[side.name].append(await side.lose_node(cores, victim=index % PEERS))
    for name, kills in results.items():
        pauses = ", ".join(f"{kill.pause:.2f}" for kill in kills)
        repeated = ", ".join(str(kill.repeated_steps) for kill in kills)
        speed = BATCH * statistics.median(kill.steps_per_second for kill in kills)
        reporter.note(
            f"{name}: {speed:,.0f} examples/s, then paused {pauses} s and repeated {repeated} steps"
        )
    for attribute, case in cases.items():
        ours, theirs = (
            Measurements([{"seconds": getattr(kill, attribute)} for kill in kills])
            for kills in results.values()
        )
        reporter.add(build_row("engines", case, ours, {RAY_TRAIN: theirs}))
