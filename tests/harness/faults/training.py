"""Kills the peers of training runs and checks the results: ``scripts/chaos training``.

A fault-free baseline run comes first. Then the run is repeated while its peers are killed one at a
time, each only when all slices are fully replicated. `paramserver train` replaces them, so no work may
be lost. The baseline is always on one host, so a run on separate hosts also has to agree with the code
that neither replays steps nor overlaps transfers.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import dataclass, field, replace
from itertools import dropwhile
from pathlib import Path
from typing import Any

from nodes.builtin.models.file import MODEL_FILE
from nodes.run.locations import RECIPE_FILE, RECIPE_HEADER
from paramserver.base.identity import PeerId
from paramserver.client.connect import Client, open_client
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.errors import ParamserverError
from paramserver.launch.local_runs import find_local_run
from paramserver.training.events import EVENTS_FILE
from tests.harness.process import ROOT, SEPARATE_HOSTS, peers_of

REPLICAS = 2
POLL_INTERVAL = 0.05
TIMEOUT = 10.0
"""Seconds allowed for a cluster map request."""
ACCURACY_TOLERANCE = 0.02
"""Allowed drop in test accuracy for runs that are not bit-identical to the baseline."""
LOSS_SPIKE_FACTOR = 2.0
"""A loss this many times above both the previous epoch's and the baseline's is a regression."""
RULE_OF_THREE = 3.0
"""After n harmless kills, the failure rate is below 3/n with 95% confidence."""


@dataclass(frozen=True, slots=True)
class Training:
    """A run of `paramserver train` on ``peers`` peers, which may count as ``separate_hosts``."""

    recipe: str
    epochs: int
    peers: int
    consistency: str
    separate_hosts: bool = False

    def command(self, output: Path) -> list[str]:
        """Return the command line; restarts are disabled, so losing a slice fails the run."""
        microbatches = (
            ("--set", f"train.microbatches={self.peers}") if self.consistency == "bsp" else ()
        )
        return [
            *(sys.executable, "-m", "paramserver", "train", self.recipe, "--json"),
            *("--epochs", str(self.epochs), "--peers", str(self.peers)),
            *("--consistency", self.consistency, "--output", str(output), *microbatches),
            *("--set", f"cluster.replicas={REPLICAS}", "--set", "train.max_restarts=0"),
            *("--set", f"cluster.min_slice_bytes={MIN_SLICE_BYTES}"),
        ]


@dataclass(frozen=True, slots=True)
class Trained:
    """A finished run's exit code, JSON result, model SHA-256 and training time in seconds."""

    code: int
    result: dict[str, Any]
    model: str | None
    seconds: float

    @property
    def speed(self) -> float:
        """The throughput in examples per second."""
        return float(self.result["examples"]) / self.seconds if self.seconds else 0.0


@dataclass(slots=True)
class Outcome:
    """A run with kills, compared with the baseline run.

    Attributes:
        hosts: The most hosts that have held replicas at one time.
        goodput: Throughput as a fraction of the baseline's.
        total_kills: Kills in this run and all earlier ones.
        bound: Upper bound on the fraction of kills that cause a failure, at 95% confidence.
        failures: The failed checks.
    """

    consistency: str
    hosts: int
    kills: int
    examples: int
    repeated_examples: int
    accuracy: float | None
    baseline_accuracy: float | None
    examples_per_second: float
    goodput: float
    longest_pause: float
    total_kills: int
    bound: float
    failures: list[str] = field(default_factory=list)


async def run_trial(
    training: Training, every: float, kills: int, rng: random.Random, directory: Path
) -> AsyncIterator[Outcome]:
    """Kill a peer every ``every`` seconds, repeating the run until ``kills`` kills are done."""
    baseline = await _train(
        replace(training, separate_hosts=False), directory / "baseline", _no_faults
    )
    if baseline.code:
        raise ParamserverError(f"the baseline run failed: {baseline.result['error']}")
    number = done = 0
    while done < kills:
        number += 1
        killer = Killer(every, kills - done, rng)
        trained = await _train(training, directory / f"run-{number}", killer.inject)
        done += killer.kills
        outcome = Outcome(
            consistency=training.consistency,
            hosts=killer.hosts,
            kills=killer.kills,
            examples=trained.result["examples"],
            repeated_examples=trained.result["repeated_examples"],
            accuracy=trained.result["accuracy"],
            baseline_accuracy=baseline.result["accuracy"],
            examples_per_second=trained.speed,
            goodput=trained.speed / baseline.speed,
            longest_pause=trained.result["longest_pause"],
            total_kills=done,
            bound=min(RULE_OF_THREE / max(done, 1), 1.0),
            failures=check_run(trained, baseline, killer.kills, training.consistency),
        )
        yield outcome
        if outcome.failures:
            return


def check_run(trained: Trained, baseline: Trained, kills: int, consistency: str) -> list[str]:
    """Return a message for each check that a run with kills fails."""
    result = trained.result
    if trained.code or result["status"] != "done":
        return [f"code {trained.code}, {result['status']}: {result['error']}"]
    failures = []
    if not kills:
        failures.append("the run finished before the first kill: increase --epochs")
    if result["examples"] != baseline.result["examples"]:
        failures.append(f"{result['examples']} examples, not {baseline.result['examples']}")
    if consistency == "bsp" and result["repeated_examples"]:
        failures.append(f"{result['repeated_examples']} examples were applied twice")
    if consistency == "bsp" and trained.model != baseline.model:
        failures.append("the model's SHA-256 differs from the baseline's")
    if consistency != "bsp":
        failures += _regressions(result, baseline.result)
    return failures


def _regressions(result: dict[str, Any], baseline: dict[str, Any]) -> Iterator[str]:
    """Yield a message for each sign that a kill lost training progress."""
    if result["accuracy"] < baseline["accuracy"] - ACCURACY_TOLERANCE:
        yield f"accuracy {result['accuracy']:.4f}, baseline {baseline['accuracy']:.4f}"
    losses = result["history"]["loss"]
    others = baseline["history"]["loss"]
    for epoch, (before, loss, other) in enumerate(
        zip(losses, losses[1:], others[1:], strict=False)
    ):
        if loss > LOSS_SPIKE_FACTOR * max(before, other):
            yield f"the loss went from {before:.4f} to {loss:.4f} in epoch {epoch + 2}"


Injector = Callable[[int, str], Coroutine[Any, Any, None]]
"""Injects faults until cancelled, given the launcher's PID and the run's name."""


async def _no_faults(_launcher: int, _run: str) -> None:
    pass


async def _train(training: Training, directory: Path, inject: Injector) -> Trained:
    """Run training to completion, with ``inject`` running from the first step on."""
    paths = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
    hosts = SEPARATE_HOSTS if training.separate_hosts else {}
    process = await asyncio.create_subprocess_exec(
        *training.command(directory),
        env={**os.environ, "PYTHONPATH": paths, **hosts},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    injector = asyncio.create_task(_inject_when_training(process.pid, directory, inject))
    try:
        out, _ = await process.communicate()
    finally:
        injector.cancel()
        if process.returncode is None:
            process.kill()
        with contextlib.suppress(asyncio.CancelledError, ParamserverError):  # the run has ended
            await injector
    assert process.returncode is not None
    return Trained(process.returncode, json.loads(out), _digest(directory), _seconds(directory))


def _digest(directory: Path) -> str | None:
    """Return the SHA-256 of the model in a run directory."""
    with contextlib.suppress(FileNotFoundError):
        return hashlib.sha256((directory / MODEL_FILE).read_bytes()).hexdigest()
    return None


async def _inject_when_training(launcher: int, directory: Path, inject: Injector) -> None:
    while not _phases(directory):
        await asyncio.sleep(POLL_INTERVAL)
    await inject(launcher, _name(directory))


def _name(directory: Path) -> str:
    """Return a run's name from the header of its saved recipe."""
    head, *_ = (directory / RECIPE_FILE).read_text().splitlines()
    return head.removeprefix(RECIPE_HEADER).rstrip(".")


def _phases(directory: Path) -> list[float]:
    """Return the Unix time at which each phase started, from the first training phase on."""
    with contextlib.suppress(FileNotFoundError):
        events = map(json.loads, (directory / EVENTS_FILE).read_text().splitlines())
        phases = [(one["time"], one["phase"]) for one in events if one["kind"] == "phase"]
        return [at for at, _ in dropwhile(lambda phase: phase[1] != "train", phases)]
    return []


def _seconds(directory: Path) -> float:
    """Return the seconds from the first step to the end of evaluation, including stalls.

    The scheduler's own timer would undercount after a failover.
    """
    phases = _phases(directory)
    return phases[-1] - phases[0] if phases else 0.0


class Killer:
    """Kills one peer of a run every ``every`` seconds, up to ``max_kills`` times.

    Before each kill it waits until all slices and the scheduler are fully replicated on live peers.
    """

    def __init__(self, every: float, max_kills: int, rng: random.Random) -> None:
        self._every = every
        self._max_kills = max_kills
        self._rng = rng
        self._dead: set[PeerId] = set()
        self.kills = self.hosts = 0

    def __repr__(self) -> str:
        return f"<Killer, {self.kills} of {self._max_kills} kills>"

    async def inject(self, launcher: int, run: str) -> None:
        """Kill peers of a run; ``launcher`` is the process that started them."""
        presence = find_local_run(run)
        secret = presence.read_secret()
        async with open_client(
            Client, [presence.address], cluster=presence.cluster, secret=secret, timeout=TIMEOUT
        ) as client:
            due = time.monotonic() + self._every
            while self.kills < self._max_kills:
                await asyncio.sleep(max(due - time.monotonic(), POLL_INTERVAL))
                holders = await self._holders(client)
                processes = peers_of(launcher)
                holders = [one for one in holders if one.name in processes]  # none as the run ends
                if holders:
                    victim = self._rng.choice(holders)
                    os.kill(processes[victim.name], signal.SIGKILL)
                    self._dead.add(victim)
                    self.kills += 1
                    due = time.monotonic() + self._every

    async def _holders(self, client: Client) -> list[PeerId]:
        """Return the peers that hold slices, or an empty list while any replica is missing."""
        cluster_map = await client.cluster_map()
        chains = [chain for run in cluster_map.runs for chain in cluster_map.chains_of_run(run)]
        members = {one.id for chain in chains for one in chain.members}
        self.hosts = max(self.hosts, len({one.host for chain in chains for one in chain.members}))
        replicated = all(one.joining is None and len(one.members) == REPLICAS for one in chains)
        return sorted(members) if replicated and not members & self._dead else []
