"""Benchmarks one PyTorch script under `paramserver run`, DistributedDataParallel and torchft."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from paramserver.errors import NotReady
from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.frameworks import is_installed, load
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.results import Measurements as Measurements
from scripts.benchmarks.harness.results import build_row as build_row
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.jobs import text_keys
from scripts.benchmarks.suites.steady_run import CHECKED_STEPS, Period, Periods
from scripts.benchmarks.suites.torch import bfloat16, script
from scripts.benchmarks.suites.torch.runs import DDP, KILL_INTERVAL, OURS, System

ROUNDS = 3
PRETRAINED = "distilbert/distilgpt2"
TOKENS = 128
IMAGES = 4096
QUICK_BATCH = 16
MAX_PAUSE = 1.0
TORCHRUN = "torchrun"
TORCHFT = "torchft"
PYTHON = "python script.py"
SPEED_TARGET = 0.97
"""The target for the throughput, as a fraction of DDP's."""
MEMORY_TARGET = 1 / 1.3
"""The target for memory: all processes together may use 1.3 times as much as with DDP."""
FIRST_STEP_TARGET = 1 / 1.4
"""The target for the start: the first step may take 1.4 times as long to come as with torchrun."""
FINE_TUNING_TARGET = 0.95
"""The target for the throughput of distilgpt2, whose steps exchange 150 times the CNN's bytes."""


class Model(NamedTuple):
    """A workload: its name in the cases and in the script, its global batch, and how it is timed."""

    name: str
    key: str
    batch: int
    periods: Periods
    packages: tuple[str, ...] = ()


Figure = tuple[Case, str]
"""A case, and its key in the result of `System.steady_state`."""

LONG_STEPS = Periods(warmup=Period(0.0, 4), window=Period(0.0, 4))
"""On both sides, the heap grows for four steps, and its page faults cost up to a second in each."""
MEMORY_STEPS = Periods(warmup=Period(0.0, 1), window=Period(0.0, 3))
CNN = Model("cnn", "cnn", 128, Periods(warmup=Period(1.0, CHECKED_STEPS), window=Period(6.0, 8)))
FULL = Model("distilgpt2", "gpt2", 8, LONG_STEPS, ("transformers",))
LORA = Model("lora", "lora", 8, LONG_STEPS, ("transformers", "peft"))


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected cases."""
    if not is_installed("torch", reporter):
        return
    with TemporaryDirectory(prefix="bench-") as name:
        for model in (CNN,) if settings.quick else (CNN, FULL, LORA):
            await _steady_state(model, Path(name), settings, reporter)
        await bfloat16.compare_with_ddp(Path(name), settings, reporter)
        await _one_worker(Path(name), settings, reporter)
        await _first_step(Path(name), settings, reporter)
        await _kills(Path(name), settings, reporter)


async def _steady_state(
    model: Model, directory: Path, settings: Settings, reporter: Reporter
) -> None:
    """Report a model's throughput, and for the language models the peak memory."""
    target = {CNN: SPEED_TARGET, FULL: FINE_TUNING_TARGET}.get(model)
    speed = [(Case(f"{model.name}/speed", "examples/s", 1.0, target=target), "seconds")]
    memory: list[Figure] = []
    if model is not CNN:
        speed.append((Case(f"{model.name}/worker-rss", "MB", target=1.0), "worker"))
        memory.append((Case(f"memory/{model.name}/worker", "MB", target=1.0), "worker"))
        memory.append((Case(f"memory/{model.name}/total", "MB", target=MEMORY_TARGET), "total"))
    speed, memory = ([f for f in rows if reporter.selects(f[0])] for rows in (speed, memory))
    if not (speed or memory) or not all(is_installed(name, reporter) for name in model.packages):
        return
    try:
        workload = prepare_script(model, directory, settings, faults=False)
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
    systems = {OURS: System(workload), DDP: System(workload._replace(system="ddp"))}
    runs = {name: partial(system.steady_state, periods) for name, system in systems.items()}
    results = await alternate(reporter, runs, rounds)
    for case, key in figures:
        ours, other = ([r[key] for r in results[name]] for name in (OURS, DDP))
        reporter.add_costs(case, ours, other, DDP)


async def _one_worker(directory: Path, settings: Settings, reporter: Reporter) -> None:
    """Report the throughput of a run with one worker against that of the script without a run."""
    case = Case("cnn/one-worker", "examples/s", 1.0, target=SPEED_TARGET)
    if not reporter.selects(case):
        return
    workload = prepare_script(CNN, directory, settings, faults=False)
    systems = {OURS: workload, PYTHON: workload._replace(system="python")}
    periods = CNN.periods.under(settings)
    runs = {
        name: partial(System(one, peers=1).steady_state, periods) for name, one in systems.items()
    }
    results = await alternate(reporter, runs, settings.rounds_or(ROUNDS, quick=1))
    ours, other = ([result["seconds"] for result in results[name]] for name in systems)
    reporter.add_costs(case, ours, other, PYTHON)


async def _first_step(directory: Path, settings: Settings, reporter: Reporter) -> None:
    """Report the time from the command to the first step against torchrun's."""
    case = Case("cnn/first-step", "s", target=FIRST_STEP_TARGET)
    if not reporter.selects(case):
        return
    workload = prepare_script(CNN, directory, settings, faults=False)
    systems = {OURS: workload, TORCHRUN: workload._replace(system="ddp")}
    runs = {name: System(one).first_step for name, one in systems.items()}
    rounds = settings.rounds_or(ROUNDS, quick=1)
    seconds = await alternate(reporter, runs, rounds, "first step after {:.1f} s".format)
    reporter.add_costs(case, seconds[OURS], seconds[TORCHRUN], TORCHRUN)


async def _kills(directory: Path, settings: Settings, reporter: Reporter) -> None:
    """Report the goodput and the pause under kills, and note the examples that were lost."""
    pause = Case("kills/pause", "s", target=1.0)
    goodput = {
        TORCHRUN: Case("kills/goodput/torchrun", "examples/s", 1.0, target=1.15),
        TORCHFT: Case("kills/goodput/torchft", "examples/s", 1.0, target=1.0),
    }
    pauses = {name: Case(f"kills/pause/{name}", "s") for name in goodput}
    baselines = [
        name
        for name in goodput
        if reporter.selects(goodput[name]) or reporter.selects(pauses[name])
    ]
    if TORCHFT in baselines and (settings.quick or not is_installed(TORCHFT, reporter)):
        baselines.remove(TORCHFT)
    if not baselines and not reporter.selects(pause):
        return
    workload = prepare_script(CNN, directory, settings, faults=True)
    systems = {OURS: "paramserver", TORCHRUN: "ddp", TORCHFT: "torchft"}
    runs = {
        name: partial(
            System(workload._replace(system=systems[name])).with_kills, quick=settings.quick
        )
        for name in (OURS, *baselines)
    }
    results = await alternate(reporter, runs, settings.rounds_or(ROUNDS, quick=1))
    seconds = {name: [r.seconds for r in runs] for name, runs in results.items()}
    paused = {name: [r.pause for r in runs] for name, runs in results.items()}
    lost = {name: sum(r.lost for r in runs) for name, runs in results.items()}
    for name in baselines:
        reporter.add_costs(
            goodput[name],
            seconds[OURS],
            seconds[name],
            name,
            ours_lost=lost[OURS],
            other_lost=lost[name],
            ours_timelines=[result.timeline for result in results[OURS]],
            other_timelines=[result.timeline for result in results[name]],
        )
        reporter.add_costs(pauses[name], paused[OURS], paused[name], name)
    reporter.add_costs(pause, [max(paused[OURS])], [MAX_PAUSE])
    for name in results:
        longest = max(paused[name])
        reporter.note(f"{name}: {lost[name]:,} examples lost, longest pause {longest:.2f} s")


def prepare_script(
    model: Model, directory: Path, settings: Settings, *, faults: bool
) -> script.Settings:
    """Write a model's data; raise `NotReady` if its pretrained weights cannot be downloaded."""
    data = directory / f"{model.key}.npy"
    pretrained = ""
    if model.key in ("mlp", "cnn"):
        np.save(data, np.random.default_rng(1).integers(0, 256, (IMAGES, 32, 32, 3), np.uint8))
    else:
        hub = load("huggingface_hub")
        files = ["*.json", "model.safetensors"]
        try:
            pretrained = hub.snapshot_download(PRETRAINED, allow_patterns=files)
        except OSError as error:
            raise NotReady(f"cannot download {PRETRAINED}: {error}") from None
        tokenizer = load("tokenizers").Tokenizer.from_file(f"{pretrained}/tokenizer.json")
        tokens = tokenizer.encode(Path(text_keys(directory)["data.path"]).read_text()).ids
        np.save(data, np.array(tokens[: len(tokens) // TOKENS * TOKENS]).reshape(-1, TOKENS))
    batch = QUICK_BATCH if settings.quick else model.batch
    where = str(directory), list(settings.pair)
    return script.Settings("paramserver", model.key, batch, str(data), pretrained, faults, *where)


SUITE = Suite(
    "torch",
    "one PyTorch script under `paramserver run`, vs. DDP, torchrun and torchft",
    (
        "two workers of one thread; all processes share two cores; only first-step times the startup",
        f"cnn: {CNN.batch} images per step, SGD with momentum",
        f"distilgpt2, lora: {FULL.batch} × {TOKENS} tokens per step, AdamW, clipping",
        "DDP: Gloo, fused optimizer, bucket views, static graph, pinned ranks",
        "bf16: 101M bfloat16 parameters with AdamW; the loss is a small model's, over five seeds",
        "one-worker: a run with one worker, against the same script under plain Python",
        f"kills: a worker of the CNN gets SIGKILL every {KILL_INTERVAL:g} s",
    ),
    run,
)
