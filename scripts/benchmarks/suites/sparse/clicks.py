"""One pass of logistic regression over a generated click log, against Vowpal Wabbit."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from paramserver.errors import NotReady
from paramserver.files.cache import DIRECTORY_VARIABLE
from scripts.benchmarks.harness.commands import running
from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.processes import BenchProcess, spawn
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import Job
from scripts.benchmarks.suites.sparse.click_data import CARDINALITIES, LABEL, write_clicks
from scripts.benchmarks.suites.sparse.vowpal_baseline import CANDIDATES, PACKAGE

SIZES = {"train": 1_000_000, "validation": 50_000, "test": 100_000}
QUICK_DIVISOR = 50
ROUNDS = 3
BATCH = 6250
"""The batch size. It divides the training rows, as a shorter last step's examples would weigh more."""
QUICK_BATCH = 250
"""The batch size with ``--quick``, which also divides the training rows."""
RATES = ((0.0, 0.1), (0.95, 0.03))
"""AdaGrad's schedule, as pairs of a fraction of the steps and the learning rate from there on.

The rates were chosen on the validation split. The lower one removes the noise that large steps leave.
"""
INITIAL_ACCUMULATOR = 5.0
"""AdaGrad's initial accumulator for summed gradients, which was chosen on the validation split."""

CLUSTERS = {
    "one-replica": {"cluster.shards": 1, "cluster.workers": 1, "train.row_slices": 1},
    "two-replicas": {"cluster.peers": 2, "train.row_slices": 2},
}
CASES = (
    (Case("clicks/log-loss", "nats", target=1.0), "one-replica", "loss"),
    (Case("clicks/training", "s", target=1.0), "one-replica", "training"),
    (Case("clicks/command", "s", target=1.0), "one-replica", "command"),
    (Case("clicks/training/two-replicas", "s"), "two-replicas", "training"),
)
"""Each case, our cluster in it, and the figure that it compares."""

Sample = Mapping[str, float]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Fill both caches and tune the baseline, then train with each side in alternating rounds."""
    cases = [entry for entry in CASES if reporter.selects(entry[0])]
    if not cases or not is_installed(PACKAGE, reporter):
        return
    sizes = _sizes(settings)
    cores = tuple(dict.fromkeys(settings.pair))
    clusters = dict.fromkeys(cluster for _, cluster, _ in cases)
    with TemporaryDirectory(prefix="bench-") as scratch:
        directory = Path(scratch)
        best, distinct = await asyncio.to_thread(write_clicks, directory, sizes)
        reporter.note(
            f"clicks: {sizes['train']:,} examples of {len(CARDINALITIES)} ids, {distinct:,} distinct; "
            f"the true weights have a log loss of {best:.4f}"
        )
        first = await _train(directory, next(iter(clusters)), cores, settings)
        reporter.note(f"our first run, from Parquet: {first['command']:.1f} s")
        async with spawn(
            "sparse", "vowpal", settings, ours=False, cores=cores, directory=scratch
        ) as vowpal:
            await vowpal.wait_started()
            options = await _tune(vowpal, reporter)
            await _configure(vowpal, options, "test")
            runs: dict[str, Callable[[], Awaitable[Sample]]] = {
                name: partial(_train, directory, name, cores, settings) for name in clusters
            }
            rounds = settings.rounds_or(ROUNDS, quick=1)
            samples = await alternate(reporter, {**runs, "vowpal": vowpal.measure}, rounds)
    for case, cluster, figure in cases:
        ours, other = ([sample[figure] for sample in samples[name]] for name in (cluster, "vowpal"))
        reporter.add_costs(
            case, ours, other, "vowpal", other_info=f"{vowpal.description}, {options}"
        )


def _sizes(settings: Settings) -> dict[str, int]:
    return {split: n // QUICK_DIVISOR if settings.quick else n for split, n in SIZES.items()}


async def _configure(vowpal: BenchProcess, options: str, split: str) -> None:
    await vowpal.prepare(Case("clicks", "s", params={"options": options, "split": split}))


async def _tune(vowpal: BenchProcess, reporter: Reporter) -> str:
    """Return the options with the lowest validation loss."""
    losses: dict[str, float] = {}
    for options in CANDIDATES:
        await _configure(vowpal, options, "validation")
        sample = await vowpal.measure()
        reporter.note(
            f"vw {options}: validation loss {sample['loss']:.5f}, {sample['training']:.1f} s"
            + ("" if losses else " from text")
        )
        losses[options] = sample["loss"]
    return min(losses, key=losses.__getitem__)


async def _train(
    directory: Path, cluster: str, cores: tuple[int, ...], settings: Settings
) -> Sample:
    """Run `paramserver train`; return the same figures as `Vowpal.measure`.

    Raises:
        NotReady: The command failed, timed out, or did not train on every example once.
    """
    batch = QUICK_BATCH if settings.quick else BATCH
    steps = (examples := _sizes(settings)["train"]) // batch
    optimizer = {
        "name": "adagrad",
        "learning_rate": [[round(start * steps), rate] for start, rate in RATES],
        "initial_accumulator": INITIAL_ACCUMULATOR / batch**2,  # the shards see a step's mean
    }
    keys: dict[str, Any] = {
        "consistency": "bsp",
        "data.path": str(directory / "train.parquet"),
        "data.test_path": str(directory / "test.parquet"),
        "data.label": LABEL,
        "data.validation": 0.0,
        "data.pipeline": [{"type": "ids", "columns": "C*"}],
        "model.layers": [{"type": "sparse_linear", "optimizer": optimizer}],
        "train.batch_size": batch,
        "train.epochs": 1,
        "train.optimizer": "adagrad",
        "train.learning_rate": 0.02,
        "device.select": settings.device,
        "device.cores": 1,
        **CLUSTERS[cluster],
    }
    recipe = directory / "clicks.toml"
    toml = json.JSONEncoder(ensure_ascii=False, separators=(", ", " = ")).encode
    text = "".join(f"{key} = {toml(value)}\n" for key, value in keys.items())
    await asyncio.to_thread(recipe.write_text, text, "utf-8")
    env = {**os.environ, DIRECTORY_VARIABLE: f"{directory}/blocks"}
    start = time.perf_counter()
    async with running(Job(str(recipe)).command(), cores, env) as run:
        result = await run.result()
        seconds = time.perf_counter() - start
    if result["examples"] != examples:
        raise NotReady(f"paramserver train used {result['examples']} of the {examples} examples")
    return {"training": result["seconds"], "command": seconds, "loss": result["test_loss"]}
