"""Starts a suite's baselines: the frameworks that are installed and work, or else NumPy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Protocol, TypeVar

from paramserver.errors import ParamserverError
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.processes import BenchProcess, spawn, wait_all_started
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.harness.tuning import thread_counts

FALLBACK = "numpy"


class Startable(Protocol):
    """The part of `BenchProcess` that `drop_failed` uses."""

    async def wait_started(self) -> None:
        """Wait for the process to start."""

    def kill(self) -> None:
        """Kill the process."""


P = TypeVar("P", bound=Startable)


@asynccontextmanager
async def start_contenders(
    suite: str, names: Sequence[str], settings: Settings, reporter: Reporter
) -> AsyncIterator[tuple[BenchProcess, dict[str, BenchProcess]]]:
    """Start our implementation and the named baselines, and stop them when the context exits.

    Yields:
        Our process, and the baseline processes by name.

    Raises:
        ParamserverError: Our implementation failed to start, or every baseline did.
    """
    async with AsyncExitStack() as stack:
        ours = await stack.enter_async_context(spawn(suite, "ours", settings, ours=True))
        await wait_all_started(ours)
        reporter.note(f"ours: {ours.description}")
        baselines = await _start_baselines(stack, suite, names, settings, reporter)
        for process in baselines.values():
            reporter.note(f"baseline: {process.description}")
        tried = ", ".join(map(str, thread_counts(len(settings.cores))))
        reporter.note(f"baseline: uses the fastest thread count for each case, out of {tried}")
        yield ours, baselines


async def _start_baselines(
    stack: AsyncExitStack, suite: str, names: Sequence[str], settings: Settings, reporter: Reporter
) -> dict[str, BenchProcess]:
    """Start the baselines whose framework is installed; fall back to NumPy if none works.

    A baseline's name is its package, optionally followed by a mode, as in ``torch.compile``.
    """
    packages = dict.fromkeys(name.partition(".")[0] for name in names)
    installed = {package for package in packages if is_installed(package, reporter)}

    async def launch(name: str) -> BenchProcess:
        return await stack.enter_async_context(spawn(suite, name, settings, ours=False))

    processes = {name: await launch(name) for name in names if name.partition(".")[0] in installed}
    processes = await drop_failed(processes, reporter)
    if not processes:
        processes = {FALLBACK: await launch(FALLBACK)}
        await wait_all_started(processes[FALLBACK])
    return processes


async def drop_failed(processes: Mapping[str, P], reporter: Reporter) -> dict[str, P]:
    """Wait for the processes to start; kill and report those that fail, and return the rest."""
    outcomes = await asyncio.gather(
        *(process.wait_started() for process in processes.values()), return_exceptions=True
    )
    survivors = {}
    for (name, process), error in zip(processes.items(), outcomes, strict=True):
        if error is None:
            survivors[name] = process
        elif isinstance(error, ParamserverError):
            process.kill()
            reporter.note(f"{name} is skipped: {error}")
        else:
            raise error
    return survivors
