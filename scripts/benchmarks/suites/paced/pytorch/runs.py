"""Trains a task with ``paramserver run`` on several paced hosts, and remembers the outcome."""

from __future__ import annotations

import json
import math
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

from paramserver.base import FAILURE_TIMEOUT
from paramserver.errors import Diverged
from scripts.benchmarks.harness.commands import OUTPUT, Command
from scripts.benchmarks.harness.journal import Journal, Record
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.paced.pytorch.scenarios import Scenario, data_directory
from scripts.benchmarks.suites.paced.runs import open_cluster
from scripts.benchmarks.suites.paced.slowing import load_awake
from scripts.benchmarks.suites.slowlink.cluster import Cluster

SCRIPT = Path(__file__).with_name("script.py")
OPTIONS = ("--local-steps=auto",)


class ScriptTrainer(AsyncExitStack):
    """Trains a scenario's task. Its runs share a cluster of shards, which starts with the first.

    Args:
        settings: The command's options.
        journal: The records so far.
        scenario: The task and the hosts.
    """

    def __init__(self, settings: Settings, journal: Journal, scenario: Scenario) -> None:
        super().__init__()
        self._settings = settings
        self._journal = journal
        self._task = scenario.goal.task
        self._hosts = scenario.hosts
        # Heartbeats do not slow down with the pace, and would fill the slowest of these toy links.
        transfer = scenario.r * scenario.goal.pace
        self._keys = {"cluster.failure_timeout": max(FAILURE_TIMEOUT, transfer)}
        self._log = Path(self.enter_context(TemporaryDirectory(prefix="bench-")), "log")
        self._cluster: Cluster | None = None

    async def together(self, steps: int, seed: int) -> Record:
        """Return the record of a run with `OPTIONS`, and otherwise default settings.

        It has the training ``seconds``, the held-out ``loss``, the ``cpu`` load of the machine, the
        fraction by which the workers ``overrun`` their pace, the last number of ``local_steps`` that
        the run has reported, the ``steady`` seconds of the second half of its steps, and its ``advice``
        and messages about spares. A run that diverged has the loss None, and 0 seconds.
        """
        description = {
            "task": self._task,
            "steps": steps,
            "seed": seed,
            "options": OPTIONS,
            "hosts": asdict(self._hosts),
            "device": self._settings.device,
            "quick": self._settings.quick,
        }
        return await self._journal.get(description, lambda: self._train(steps, seed))

    def _variables(self, pace: float) -> dict[str, str]:
        """Return the environment variables that give a host its pace."""
        return {"BENCH_PACE": str(pace), "BENCH_FIXED": str(self._hosts.fixed)}

    async def _train(self, steps: int, seed: int) -> Record:
        """Start the driver and all workers at once, and return the record of their run."""
        if self._cluster is None:
            opening = open_cluster(
                self._settings, self._hosts, "shard", self._variables, self._keys
            )
            self._cluster = await self.enter_async_context(opening)
        hosts = self._cluster.network.hosts
        script = map(str, (SCRIPT, self._task, steps, seed, data_directory(), self._log))
        keys = (f"--set={key}={value}" for key, value in self._keys.items())
        shared = [*self._cluster.join_options, *keys, *script]
        wait = f"--set=cluster.min_workers={len(hosts)}"
        commands: list[tuple[str, ...]] = [
            ("run", "--workers=1", *OPTIONS, wait, f"--output={OUTPUT}")
        ]
        # The name of an earlier run's worker may be taken until its session expires.
        commands += [("worker", f"--name={host.name}-{seed}-{steps}") for host in hosts[1:]]
        self._log.write_text("")
        async with AsyncExitStack() as stack:
            processes = []
            for host, command in zip(hosts, commands, strict=True):
                running = host.running(
                    "paramserver", *command, f"--listen={host.address}:0", *shared
                )
                processes.append(await stack.enter_async_context(running))
            return await self._observe(*processes)

    async def _observe(self, run: Command, *workers: Command) -> Record:
        """Wait for the end of a run, and return its record.

        Raises:
            NotReady: A worker failed before the first step, or the run for another reason than
                divergence.
        """

        def has_started() -> bool:
            for worker in workers:
                if worker.process.returncode:
                    raise worker.error("train")
            return bool(self._logged("start"))

        def has_ended() -> bool:
            return any(event["kind"] == "end" for event in run.events)

        await run.until(has_started, "train")
        training = run.until(lambda: bool(self._logged("due")) or has_ended(), "finish")
        cpu = await load_awake(training, self._settings.cores)
        await run.until(has_ended, "end")
        events = run.events
        lengths = [event["local_steps"] for event in events if event["kind"] == "local_steps"]
        record = {
            "cpu": cpu,
            "local_steps": lengths[-1] if lengths else None,
            "advice": [event["message"] for event in events if event["kind"] in ("hint", "spares")],
        }
        if any(event.get("cause") == Diverged.__name__ for event in events):
            return {**record, "seconds": 0.0, "loss": None}
        if not (losses := self._logged("loss")):
            raise run.error("score its model")
        return {
            **record,
            "seconds": self._logged("end")[-1] - min(self._logged("start")),
            "loss": losses[-1] if math.isfinite(losses[-1]) else None,
            "steady": max(self._logged("steady")) - min(self._logged("steady")),
            "overrun": sum(self._logged("spent")) / sum(self._logged("due")) - 1,
        }

    def _logged(self, key: str) -> list[float]:
        """Return the values that the workers of the current run have reported under a key."""
        *lines, _unfinished = self._log.read_text().split("\n")
        return [values[key] for values in map(json.loads, lines) if key in values]
