"""Trains a workload for a given length on one host or on several, and remembers the outcome."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from paramserver.errors import Diverged, NotReady
from paramserver.training.result_file import RESULT_FILE
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import Command, running
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.harness.machine import cpu_load_during
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import Job
from scripts.benchmarks.suites.paced.slowing import load_awake
from scripts.benchmarks.suites.paced.workloads import Workload
from scripts.benchmarks.suites.slowlink.cluster import BOTH, Cluster
from scripts.benchmarks.suites.slowlink.network import Link, equal_links, open_network

ASP = {"consistency": "asp"}
PACING = Path(__file__).with_name("pacing")
WARM_UP_STEPS = 40
"""The length of a cluster's untimed first run, in which its peers import modules and load kernels."""


@dataclass(frozen=True)
class Hosts:
    """Several hosts on one switch, each with a shard and a worker.

    Attributes:
        speeds: The speed of each paced host, as a fraction of the full speed.
        rate: The bits per second of each link.
        pace: The seconds of a whole batch at full speed; None for real hosts, with one core each.
        fixed: The fraction of ``pace`` that a step takes whatever its examples.
    """

    speeds: tuple[float, ...]
    rate: float
    pace: float | None
    fixed: float = 0.0

    def slowed(self, factor: float) -> Hosts:
        """Return hosts whose transfers, and whose steps if paced, take ``factor`` times as long."""
        return replace(self, rate=self.rate / factor, pace=self.pace and self.pace * factor)


@asynccontextmanager
async def open_cluster(
    settings: Settings,
    hosts: Hosts,
    roles: str,
    pacing: Callable[[float], Mapping[str, str]],
    keys: Mapping[str, object],
) -> AsyncIterator[Cluster]:
    """Start the hosts, each with a peer of these ``roles``; see `Cluster` for ``keys``.

    A paced host has one thread on any core, and the environment variables that ``pacing`` returns for
    its seconds per minibatch.
    """
    async with open_network(equal_links(len(hosts.speeds), hosts.rate), settings.cores) as network:
        if hosts.pace is not None:
            paced = []
            for host, speed in zip(network.hosts, hosts.speeds, strict=True):
                variables = {**environments.for_ours(1), **pacing(hosts.pace / speed)}
                paced.append(replace(host, cores=settings.cores, variables=variables))
            network = replace(network, hosts=tuple(paced))
        async with Cluster(network, [roles] * len(hosts.speeds), settings.device, keys) as cluster:
            await cluster.start()
            yield cluster


class Trainer(AsyncExitStack):
    """Trains one workload. Its runs on several hosts share a cluster, which starts with the first.

    A record has the run's ``seconds``, ``examples``, held-out ``loss`` and ``error``, the ``advice``
    that it printed, the workers' ``cycles`` through all fragments of the model, their share of time
    ``computing``, and the ``cpu`` load of the machine. The loss and the error are None if the run
    diverged. With paced hosts, ``overrun`` is the fraction by which their calls outlasted the pace.

    Args:
        settings: The command's options.
        journal: The records so far.
        workload: What to train.
        hosts: The hosts that are compared with one host.
    """

    def __init__(
        self, settings: Settings, journal: Journal, workload: Workload, hosts: Hosts
    ) -> None:
        super().__init__()
        self._settings = settings
        self._journal = journal
        self._workload = workload
        self._hosts = hosts
        self._directory = Path(self.enter_context(TemporaryDirectory(prefix="bench-")))
        self._pace_log = self._directory / "pace"
        self._slowdown = self._directory / "slowdown"
        self._slowdown.write_text("1")
        self._cluster: Cluster | None = None

    async def alone(self, steps: int, seed: int) -> Record:
        """Return the record of a plain run on one host.

        One host never waits for a network, so a paced one is computed at the speed of one core, and
        its seconds follow from its examples. Such a record does not depend on the machine or the pace.
        """
        job = self._workload.job(steps, seed)
        pace = self._hosts.pace

        async def measure() -> Record:
            options = "--peers=1", f"--device={self._settings.device}"
            command = self._with_data(job, steps).command(*options)
            async with running(command, self._settings.cores[:1], environments.for_ours(1)) as run:
                return await self._observe(run)

        description = {**self._describe(job, steps), "timed": pace is None}
        record = await self._journal.get(description, measure)
        if pace is None:
            return record
        return {**record, "seconds": record["examples"] / self._workload.batch_size * pace}

    async def together(self, factor: float, steps: int, seed: int) -> Record:
        """Return the record of an asynchronous run on all hosts, with the recipe of `alone`.

        Paced hosts and their links take ``factor`` times as long as usual.
        """
        hosts = self._hosts.slowed(factor)
        job = self._workload.job(steps, seed).with_keys(ASP)

        async def measure() -> Record:
            self._slowdown.write_text(str(factor))
            cluster = self._cluster or await self._start_cluster()
            for host in cluster.network.hosts:
                await cluster.network.reshape(host, Link(hosts.rate))
            self._pace_log.write_text("")
            async with cluster.training(self._with_data(job, steps)) as run:
                record = await self._observe(run)
            if hosts.pace is not None:
                record["overrun"] = self._overrun(record["examples"])
            return record

        description = {**self._describe(job, steps), "timed": True, "hosts": asdict(hosts)}
        return await self._journal.get(description, measure)

    def _describe(self, job: Job, steps: int) -> dict[str, object]:
        """Return what identifies a run in the journal, apart from its hosts."""
        return {
            "recipe": job.recipe,
            "keys": job.overrides,
            "steps": steps,
            "device": self._settings.device,
            "quick": self._settings.quick,
        }

    def _with_data(self, job: Job, steps: int) -> Job:
        """Return a job with the data for its length."""
        keys = self._workload.data(steps, self._directory, quick=self._settings.quick)
        return job.with_keys(keys)

    async def _start_cluster(self) -> Cluster:
        """Start the hosts and their peers, which stay until this trainer closes."""
        opening = open_cluster(self._settings, self._hosts, BOTH, self._pacing, {})
        cluster = await self.enter_async_context(opening)
        self._cluster = cluster
        if not self._settings.quick:
            job = self._workload.job(WARM_UP_STEPS, seed=0).with_keys(ASP)
            async with cluster.training(self._with_data(job, WARM_UP_STEPS)) as run:
                await self._observe(run)
        return cluster

    def _pacing(self, pace: float) -> dict[str, str]:
        """Return the environment variables that give a worker ``pace`` seconds per whole batch."""
        fixed = self._hosts.fixed * pace
        return {
            "PYTHONPATH": str(PACING),
            "BENCH_STEP_SECONDS": str(fixed),
            "BENCH_EXAMPLE_SECONDS": str((pace - fixed) / self._workload.batch_size),
            "BENCH_SLOWDOWN": str(self._slowdown),
            "BENCH_PACE_LOG": str(self._pace_log),
        }

    def _overrun(self, examples: int) -> float:
        """Return the fraction by which the calls of the last run outlasted their pace.

        Raises:
            NotReady: Some of the run's ``examples`` were not paced, so its time is too short.
        """
        calls = np.array(self._pace_log.read_text().split(), float).reshape(-1, 3)
        paced, due, elapsed = calls.sum(axis=0)
        if paced < examples:
            raise NotReady(f"only {paced:,.0f} of {examples:,} examples were paced: see {PACING}")
        return float(elapsed / due - 1)

    async def _observe(self, run: Command) -> Record:
        """Wait for the end of a run, and return its record.

        Raises:
            NotReady: The run failed for another reason than divergence.
        """
        await run.until(lambda: _phase(run) not in (None, "initialize"), "train")
        training = run.until(lambda: _phase(run) != "train", "finish")
        measure = cpu_load_during if self._hosts.pace is None else load_awake
        cpu = await measure(training, self._settings.cores)
        try:
            result = await run.result()
        except NotReady:
            if not any(event.get("cause") == Diverged.__name__ for event in run.events):
                raise
            result = json.loads((run.output / RESULT_FILE).read_text())
        times = result["time_breakdown"]["total"]
        accuracy = result["accuracy"]
        return {
            "seconds": result["seconds"],
            "examples": result["examples"],
            "cycles": result["steps"],
            "loss": result["test_loss"],
            "error": None if accuracy is None else 1 - accuracy,
            "advice": [event["message"] for event in run.events if event["kind"] == "hint"],
            "computing": times["compute"] / sum(times.values()),
            "cpu": cpu,
        }


def _phase(run: Command) -> str | None:
    """Return the phase of a run, which is None before its first and "end" after its last."""
    for event in reversed(run.events):
        if event["kind"] in ("phase", "end"):
            return str(event.get("phase", "end"))
    return None
