"""Benchmarks one PyTorch script under `paramserver run`, DistributedDataParallel and torchft."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, TypeVar

import numpy as np

from paramserver.errors import NotReady
from scripts.benchmarks.harness.frameworks import is_installed, load
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, build_row
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.faults import KILL_INTERVAL
from scripts.benchmarks.suites.steady_run import Period, Periods
from scripts.benchmarks.suites.torch import script
from scripts.benchmarks.suites.torch.runs import Ddp, Paramserver, System, Torchft
from scripts.benchmarks.suites.training_run import prepare_text

T = TypeVar("T")

ROUNDS = 3
PRETRAINED = "distilbert/distilgpt2"
TOKENS = 128
IMAGES = 4096
QUICK_BATCH = 16
MAX_PAUSE = 1.0
OURS, DDP, TORCHRUN, TORCHFT = "ours", "torch DDP", "torchrun", "torchft"
REPLICAS = {"one-replica": (1, 1.0), "two-replicas": (2, 0.85)}
"""The number of replicas, and the target against DDP."""


class Model(NamedTuple):
    """A workload: its name in the cases and in the script, its global batch, and how it is timed."""

    name: str
    key: str
    batch: int
    periods: Periods
    packages: tuple[str, ...] = ()


Figure = tuple[Case, int, str]
"""A case, our number of replicas in it, and its key in the result of `System.steady_state`."""

LONG_STEPS = Periods(warmup=Period(0.0, 2), window=Period(0.0, 4))
MEMORY_STEPS = Periods(warmup=Period(0.0, 1), window=Period(0.0, 3))
CNN = Model("cnn", "cnn", 128, Periods(warmup=Period(1.0, 3), window=Period(6.0, 8)))
FULL = Model("distilgpt2", "gpt2", 8, LONG_STEPS, ("transformers",))
LORA = Model("lora", "lora", 8, LONG_STEPS, ("transformers", "peft"))


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected cases."""
    if not is_installed("torch", reporter):
        return
    with TemporaryDirectory(prefix="bench-") as name:
        for model in (CNN,) if settings.quick else (CNN, FULL, LORA):
            await _steady_state(model, Path(name), settings, reporter)
        await _kills(Path(name), settings, reporter)


async def _steady_state(
    model: Model, directory: Path, settings: Settings, reporter: Reporter
) -> None:
    """Report a model's throughput, and for the language models the peak memory."""
    speed: list[Figure] = []
    memory: list[Figure] = []
    for name, (replicas, target) in REPLICAS.items():
        if model is not LORA or replicas == 2:  # its table is only 0.6 MB
            case = Case(f"{model.name}/{name}", "examples/s", 1.0)
            speed.append(
                (case if model is LORA else replace(case, target=target), replicas, "seconds")
            )
    if model is not CNN:
        speed.append((Case(f"{model.name}/worker-rss", "MB", target=1.0), 2, "worker"))
        memory.append((Case(f"memory/{model.name}/worker", "MB", target=1.0), 2, "worker"))
        memory.append((Case(f"memory/{model.name}/total", "MB"), 2, "total"))
    speed, memory = ([f for f in rows if reporter.selects(f[0])] for rows in (speed, memory))
    if not (speed or memory) or not all(is_installed(name, reporter) for name in model.packages):
        return
    try:
        workload = _workload(model, directory, settings, faults=False)
    except NotReady as error:
        reporter.note(f"{model.name} is skipped: {error}")
        return
    rounds = settings.rounds_or(ROUNDS, quick=1)
    await _compare(speed, workload, model.periods.under(settings), rounds, reporter)
    await _compare(memory, workload._replace(keep_freed=False), MEMORY_STEPS, 1, reporter)


async def _compare(
    figures: Sequence[Figure],
    workload: script.Settings,
    periods: Periods,
    rounds: int,
    reporter: Reporter,
) -> None:
    """Report figures of the steady state against DDP's."""
    if not figures:
        return
    systems: dict[str, System] = {f"{n} replicas": Paramserver(workload, n) for _, n, _ in figures}
    systems[DDP] = Ddp(workload)
    results = await _alternate(systems, lambda s: s.steady_state(periods), rounds, reporter)
    for case, replicas, key in figures:
        ours, theirs = (
            _figures([result[key] for result in results[name]])
            for name in (f"{replicas} replicas", DDP)
        )
        reporter.add(build_row(SUITE.name, case, ours, {DDP: theirs}))


async def _kills(directory: Path, settings: Settings, reporter: Reporter) -> None:
    """Report the goodput and the pause under kills, and note the examples that were lost."""
    pause = Case("kills/pause", "s", target=1.0)
    goodput = {
        TORCHRUN: Case("kills/goodput/torchrun", "examples/s", 1.0, target=1.15),
        TORCHFT: Case("kills/goodput/torchft", "examples/s", 1.0),
    }
    goodput = {name: case for name, case in goodput.items() if reporter.selects(case)}
    if TORCHFT in goodput and (settings.quick or not is_installed(TORCHFT, reporter)):
        del goodput[TORCHFT]
    if not goodput and not reporter.selects(pause):
        return
    workload = _workload(CNN, directory, settings, faults=True)
    baselines = {TORCHRUN: Ddp(workload), TORCHFT: Torchft(workload)}
    systems = {OURS: Paramserver(workload, 2), **{name: baselines[name] for name in goodput}}
    rounds = settings.rounds_or(ROUNDS, quick=1)
    results = await _alternate(
        systems, lambda system: system.with_kills(quick=settings.quick), rounds, reporter
    )
    seconds = {name: _figures([r.seconds for r in runs]) for name, runs in results.items()}
    longest = {name: max(r.pause for r in runs) for name, runs in results.items()}
    lost = {name: sum(r.lost for r in runs) for name, runs in results.items()}
    for name, case in goodput.items():
        row = build_row(SUITE.name, case, seconds[OURS], {name: seconds[name]})
        details = {"ours_lost": lost[OURS], "other_lost": lost[name], "other_pause": longest[name]}
        reporter.add(replace(row, metadata=details))
    if reporter.selects(pause):
        ours, budget = _figures([longest[OURS]]), _figures([MAX_PAUSE])
        reporter.add(build_row(SUITE.name, pause, ours, {"budget": budget}))
    for name in systems:
        reporter.note(f"{name}: {lost[name]:,} examples lost, longest pause {longest[name]:.2f} s")


async def _alternate(
    systems: Mapping[str, System],
    measure: Callable[[System], Awaitable[T]],
    rounds: int,
    reporter: Reporter,
) -> dict[str, list[T]]:
    """Measure each system once per round."""
    results: dict[str, list[T]] = {name: [] for name in systems}
    for index in range(rounds):
        for name, system in systems.items():
            reporter.show_progress(f"{SUITE.name}, {name}", index + 1, rounds)
            results[name].append(await measure(system))
    return results


def _figures(values: Sequence[float]) -> Measurements:
    """Wrap one figure per round, of which less is better."""
    return Measurements([{"seconds": value} for value in values])


def _workload(
    model: Model, directory: Path, settings: Settings, *, faults: bool
) -> script.Settings:
    """Write a model's data; raise `NotReady` if its pretrained weights cannot be downloaded."""
    data, pretrained = directory / f"{model.key}.npy", ""
    if model is CNN:
        np.save(data, np.random.default_rng(1).integers(0, 256, (IMAGES, 32, 32, 3), np.uint8))
    else:
        hub, files = load("huggingface_hub"), ["*.json", "model.safetensors"]
        try:
            pretrained = hub.snapshot_download(PRETRAINED, allow_patterns=files)
        except OSError as error:
            raise NotReady(f"cannot download {PRETRAINED}: {error}") from None
        tokenizer = load("tokenizers").Tokenizer.from_file(f"{pretrained}/tokenizer.json")
        tokens = tokenizer.encode(Path(prepare_text(directory)[0]["path"]).read_text()).ids
        np.save(data, np.array(tokens[: len(tokens) // TOKENS * TOKENS]).reshape(-1, TOKENS))
    batch = QUICK_BATCH if settings.quick else model.batch
    where = str(directory), list(settings.pair)
    return script.Settings("", model.key, batch, str(data), pretrained, faults, *where)


SUITE = Suite(
    "torch",
    "one PyTorch script under `paramserver run`, vs. DDP, torchrun and torchft",
    (
        "two workers of one thread; all processes share two cores; startup is not timed",
        f"cnn: {CNN.batch} images per step, SGD with momentum",
        f"distilgpt2, lora: {FULL.batch} × {TOKENS} tokens per step, AdamW, clipping",
        "DDP: Gloo, fused optimizer, bucket views, static graph, pinned ranks",
        f"kills: a worker of the CNN gets SIGKILL every {KILL_INTERVAL:g} s",
    ),
    run,
)
