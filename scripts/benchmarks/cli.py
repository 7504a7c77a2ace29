"""Command-line interface of ``scripts/bench``."""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from paramserver.base.loop import run_loop
from paramserver.base.wording import echo
from paramserver.cli.console import run_app
from paramserver.cli.signals import Signals
from paramserver.errors import NotReady, UserError
from scripts.benchmarks.harness.journal import Journal
from scripts.benchmarks.harness.machine import MAX_CPU_LOAD, cpu_load, cpu_name
from scripts.benchmarks.harness.records import (
    LONG_SUITES,
    MIN_ROUNDS,
    ROOT,
    Recorder,
    measured_commit,
    published_cases,
    required_rounds,
)
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings, Suite

KERNEL_SUITES = ("gemm", "conv", "embedding", "step", "launches", "optimizers", "codecs")
MODULES = (
    *(f"kernels.{name}" for name in KERNEL_SUITES),
    *("wire", "scheduler", "local", "train", "scaling", "checkpoint", "durability", "memory"),
    *("sparse", "billion", "start", "tables", "data", "managers", "serving", "torch"),
    *("lan", "hosts", "slowlink", "paced", "paced.tuning", "paced.pytorch"),
)
SUITES: dict[str, Suite] = {
    suite.name: suite
    for suite in (importlib.import_module(f"{__package__}.suites.{name}").SUITE for name in MODULES)
}
ALL = "all"
USAGE = "\n".join(
    [
        "usage: scripts/bench SUITE… [--json] [--quick] [--case PATTERN] [--rounds N] [--device cpu]",
        *(f"  {suite.name:13} {suite.summary}" for suite in SUITES.values()),
        f"  {ALL:13} all of these",
    ]
)

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(help="Benchmark this system against baselines on this machine.")
def bench(
    suites: Annotated[
        list[str] | None,
        typer.Argument(metavar="SUITE…", help=f"{', '.join(SUITES)}; or {ALL}."),
    ] = None,
    json: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
    quick: Annotated[
        bool, typer.Option("--quick", help="Run a few short cases as a smoke test.")
    ] = False,
    case: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATTERN", help="Run only matching cases, e.g. 'lenet/*'; repeatable."
        ),
    ] = None,
    rounds: Annotated[
        int | None, typer.Option(min=1, help="Timed rounds per case. Default: set by the suite.")
    ] = None,
    no_compile: Annotated[
        bool, typer.Option("--no-compile", help="Skip torch.compile, which can take many minutes.")
    ] = False,
    device: Annotated[
        str, typer.Option(help="Device for our code: cpu, gpu, numpy, an index or a name.")
    ] = "cpu",
    reuse: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The paced suites and slowlink: reuse the runs in this file, and add new ones.",
        ),
    ] = None,
    record: Annotated[
        bool, typer.Option("--record", help="Record the published rows that this commit lacks.")
    ] = False,
    repeat: Annotated[
        bool, typer.Option("--repeat", help="With --record: measure each row a second time.")
    ] = False,
    update_docs: Annotated[
        bool, typer.Option("--update-docs", help="Generate the published tables and plots.")
    ] = False,
) -> None:
    """Run the named suites in order, record the published rows, or update the documentation."""
    if update_docs:
        if suites:
            raise UserError("--update-docs runs no suite: first run the suites with --record")
        # Matplotlib is slow to import, and no suite needs it.
        from scripts.benchmarks.documents import update_documents

        update_documents(ROOT)
        return
    if repeat and not record:
        raise UserError("--repeat needs --record")
    if record and not suites:
        suites = list(published_cases(ROOT))
    if not suites:
        print(USAGE)
        raise typer.Exit(UserError.exit_code)
    selected = list(SUITES) if ALL in suites else list(dict.fromkeys(suites))
    for name in selected:
        if name not in SUITES:
            raise UserError(f"unknown suite {name!r}: use {', '.join(SUITES)} or {ALL}")
    cores = tuple(sorted(os.sched_getaffinity(0)))
    settings = Settings(device, cores, quick, rounds, torch_compile=not no_compile, reuse=reuse)
    if not record:
        reporter = Reporter(sys.stdout, as_json=json, patterns=case or ())
        run_loop(run_suites(dict.fromkeys(selected, reporter), settings, None)).reraise()
        return
    if quick or no_compile or device != "cpu":
        raise UserError(
            "--record runs the published cases: omit --quick, --no-compile and --device"
        )
    if rounds is not None and rounds < (least := max(map(required_rounds, selected))):
        raise UserError(f"--record needs at least {least} rounds")
    commit = measured_commit(ROOT)
    recorder = Recorder(
        ROOT, cpu_name(), len(cores), commit, repeats=repeat, patterns=case or ["*"]
    )
    record_suites(selected, settings, recorder, as_json=json)


def record_suites(
    names: list[str], settings: Settings, recorder: Recorder, *, as_json: bool
) -> None:
    """Measure those published cases of the named suites that the recorder still lacks.

    Raises:
        UserError: A suite has no published cases.
        NotReady: A suite has skipped a case, for example because its baseline is not installed.
    """
    reporters = {}
    for name in names:
        if name not in published_cases(recorder.root):
            raise UserError(f"{name} has no published rows: --record alone selects all that have")
        cases = sorted(recorder.missing_cases(name))
        if cases:
            reporters[name] = Reporter(sys.stdout, as_json=as_json, patterns=cases)
        else:
            echo(f"bench: {name} is already recorded at {recorder.commit}")
    run_loop(run_suites(reporters, settings, recorder)).reraise()
    skipped = [f"{name} {case}" for name in names for case in sorted(recorder.missing_cases(name))]
    if skipped:
        raise NotReady(f"these rows were not measured: {', '.join(skipped)}")


async def run_suites(
    reporters: dict[str, Reporter], settings: Settings, recorder: Recorder | None
) -> Signals:
    """Run each named suite with its reporter. SIGINT or SIGTERM stops all processes gracefully."""
    task = asyncio.current_task()
    assert task is not None

    def stop(_: str) -> None:
        task.cancel()

    signals = Signals(stop)
    signals.install()
    try:
        for name, reporter in reporters.items():
            await run_suite(SUITES[name], settings, reporter, recorder)
    except asyncio.CancelledError:
        if signals.received is None:
            raise
    return signals


async def run_suite(
    suite: Suite, settings: Settings, reporter: Reporter, recorder: Recorder | None
) -> None:
    """Run one suite, and report the circumstances that make its results less reliable."""
    load = await cpu_load(settings.cores)
    notes = list(suite.notes)
    caveats = []
    if not settings.torch_compile:
        notes.append("torch.compile is skipped; it may be faster")
    if load > MAX_CPU_LOAD:
        notes.append(f"NOT IDLE: other processes use {load:.0%} CPU; results are unreliable")
        caveats.append("busy machine")
    if recorder is not None:
        if Journal(settings.reuse).commits - {recorder.commit}:
            caveats.append("may reuse earlier runs")
        if suite.name not in LONG_SUITES:
            settings = replace(settings, requested_rounds=settings.requested_rounds or MIN_ROUNDS)
        recorder = replace(recorder, caveats=tuple(caveats))
    with reporter.open(suite.name, suite.summary, recorder):
        cores = ", ".join(map(str, settings.cores))
        reporter.note(f"processor: {cpu_name()}, cores {cores}")
        for line in notes:
            reporter.note(line)
        await suite.run(settings, reporter)


def main() -> None:
    """Run the CLI."""
    run_app(app, "bench")
