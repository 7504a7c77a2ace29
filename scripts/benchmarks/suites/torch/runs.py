"""Runs the script under `paramserver run`, torchrun or torchft, and measures it through its log."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

import psutil

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import OUTPUT, Command, Event, kill, running
from scripts.benchmarks.harness.machine import megabytes
from scripts.benchmarks.harness.results import Timeline
from scripts.benchmarks.suites.jobs import PEERS
from scripts.benchmarks.suites.steady_run import Period, Periods, seconds_per_example
from scripts.benchmarks.suites.torch import lighthouse, script

OURS = "ours"
DDP = "torch DDP"
KILL_INTERVAL = 15.0
KILLS = 2
"""A round lasts this many intervals, each of which begins with a kill."""
BEFORE_KILLS = Periods(warmup=Period(0.0, 0), window=Period(2.0, 6))
"""Training with both workers before the first kill."""
TORCHRUN_ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "1",
    # Otherwise restarted ranks read the addresses of dead ranks from the shared rendezvous store.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


class UnderKills(NamedTuple):
    """How a run fared while its workers were killed.

    Attributes:
        seconds: The time per example that entered the weights, including all recovery.
        pause: The longest time without progress, less a usual step, in seconds.
        lost: The examples of completed steps whose gradients are not in the weights.
        timeline: The kills and the progress.
    """

    seconds: float
    pause: float
    lost: int
    timeline: Timeline


def workers(run: Command) -> list[psutil.Process]:
    """Return the live processes that have computed, oldest first."""
    pids = sorted({line["pid"] for line in run.events})
    return [psutil.Process(pid) for pid in pids if psutil.pid_exists(pid)]


async def until_steady(run: Command, periods: Periods, peers: int = PEERS) -> float:
    """Wait until all workers have trained for ``periods``, and return the seconds per example."""

    def seconds() -> float | None:
        lines = run.events
        seen = set()
        for index, line in enumerate(lines):
            seen.add(line["pid"])
            if len(seen) == peers:
                return seconds_per_example(advances(lines[index:]), periods)
        return None

    return await run.until(seconds, "train with all its workers")


def replaced_at(run: Command) -> float | None:
    """Return when a third process began to compute, once the run has made progress after that."""
    lines = run.events
    starts = sorted({line["pid"]: line["time"] for line in reversed(lines)}.values())[PEERS:]
    return starts[0] if starts and starts[0] < advances(lines)[-3]["time"] else None


@dataclass
class System:
    """A way to train the script. Each measurement starts a new run.

    Attributes:
        settings: The script's settings; `Settings.system` selects the launcher.
        peers: The number of workers.
    """

    settings: script.Settings
    peers: int = PEERS
    _rounds: int = 0

    def script(self, **changes: Any) -> tuple[str, str]:
        """Return the script and its argument."""
        return script.__file__, json.dumps(
            self.settings._asdict() | {"directory": OUTPUT} | changes
        )

    def paramserver_command(self, *options: str) -> list[str]:
        """Return the command that trains the script with paramserver."""
        own = f"--peers={self.peers}", f"--output={OUTPUT}-own"
        return ["paramserver", "run", *own, *options, *self.script()]

    @contextlib.asynccontextmanager
    async def _running(self) -> AsyncIterator[Command]:
        cores = tuple(self.settings.cores)
        env = environments.for_baseline()
        async with AsyncExitStack() as stack:

            async def torchrun(ranks: int, **changes: Any) -> Command:
                options = "--standalone", f"--nproc-per-node={ranks}", "--max-restarts=1000"
                command = ["torch.distributed.run", *options, *self.script(**changes)]
                return await stack.enter_async_context(
                    running(command, cores, env | TORCHRUN_ENVIRONMENT)
                )

            if self.settings.system == "paramserver":
                yield await stack.enter_async_context(
                    running(self.paramserver_command(), cores, env)
                )
            elif self.settings.system == "python":
                _, argument = self.script()
                yield await stack.enter_async_context(
                    running([script.__name__, argument], cores, env)
                )
            elif self.settings.system == "ddp":
                yield await torchrun(self.peers)
            else:  # torchft's coordinator, and two replica groups that each have their own torchrun
                server = await stack.enter_async_context(running([lighthouse.__name__], cores, env))
                port = (await server.until_logged(r"listening on port (\d+)\."))[1]
                shared = {"lighthouse": f"http://127.0.0.1:{port}", "directory": str(server.output)}
                for replica in range(self.peers):
                    last = await torchrun(1, replica=replica, **shared)
                yield replace(last, output=server.output)

    async def steady_state(self, periods: Periods) -> dict[str, float]:
        """Return the "seconds" per example, and the peak MB of a "worker" and in "total"."""
        async with self._running() as run:
            return {
                "seconds": await until_steady(run, periods, self.peers),
                "worker": max(megabytes(process.pid, "VmHWM") for process in workers(run)),
                "total": sum(megabytes(process.pid, "VmHWM") for process in run.family()),
            }

    async def first_step(self) -> float:
        """Return the seconds from the command until every worker has completed a step."""
        start = time.time()
        async with self._running() as run:

            def seconds() -> float | None:
                times = {line["pid"]: line["time"] for line in reversed(run.events) if line["step"]}
                return max(times.values()) - start if len(times) == self.peers else None

            return await run.until(seconds, "train with all its workers")

    async def with_kills(self, *, quick: bool) -> UnderKills:
        """Kill a random worker every `KILL_INTERVAL` seconds; if ``quick``, only once."""
        self._rounds += 1
        rng = random.Random(self._rounds)  # every system gets the same victims
        async with self._running() as run:
            await until_steady(run, BEFORE_KILLS)
            kills = []
            for _ in range(1 if quick else KILLS):
                alive = await run.until(lambda: workers(run), "restart its workers")
                kills.append(time.time())
                kill([rng.choice(alive)])
                if quick:
                    await run.until(lambda: replaced_at(run), "replace its worker")
                else:
                    await asyncio.sleep(KILL_INTERVAL)
            await run.until(lambda: run.process.returncode is None, "survive")
            return under_kills(run.events, kills, time.time(), self.settings.batch)


def advances(lines: Sequence[Event]) -> list[Event]:
    """Return the lines whose weights hold more examples than any before, as progress events."""
    events: list[Event] = []
    for line in lines:
        if not events or line["examples"] > events[-1]["examples"]:
            events.append({**line, "kind": "progress"})
    return events


def under_kills(
    lines: Sequence[Event], kills: Sequence[float], stop: float, batch: int
) -> UnderKills:
    """Summarize a run from its first kill to ``stop``, in Unix time. A step has ``batch`` examples."""
    start = kills[0]
    events = [event for event in advances(lines) if event["time"] <= stop]
    before = [event for event in events if event["time"] <= start]
    usual = statistics.median(b["time"] - a["time"] for a, b in pairwise(before))
    times = [event["time"] for event in events[len(before) - 1 :]] + [stop]
    progress = [(0.0, 0)]
    for event in events[len(before) :]:
        examples = event["examples"] - before[-1]["examples"]
        progress.append((round(event["time"] - start, 2), examples))
    _, trained = progress[-1]
    progress.append((round(stop - start, 2), trained))
    return UnderKills(
        seconds=(stop - start) / max(trained, 1),
        pause=max(b - a for a, b in pairwise(times)) - usual,
        lost=events[-1]["step"] * batch - events[-1]["examples"],
        timeline=Timeline([round(moment - start, 2) for moment in kills], progress),
    )
