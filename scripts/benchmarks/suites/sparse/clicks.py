"""One pass of logistic regression over a generated click log, against Vowpal Wabbit."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from nodes.builtin.data.blocks.cache import DIRECTORY_VARIABLE
from paramserver.errors import NotReady
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.processes import BenchProcess, spawn
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, build_row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.sparse.click_data import CARDINALITIES, LABEL, write_clicks
from scripts.benchmarks.suites.sparse.vowpal_baseline import CANDIDATES, PACKAGE
from scripts.benchmarks.suites.training_run import (
    RUN_TIMEOUT,
    log_tail,
    start_module,
    terminate,
    train_arguments,
)

SIZES = {"train": 1_000_000, "validation": 50_000, "test": 100_000}
QUICK_DIVISOR = 50
ROUNDS = 3
BATCH, QUICK_BATCH = 6250, 250
"""They divide the training rows. The examples of a shorter last step would weigh more."""
RATES, INITIAL_ACCUMULATOR = ((0.0, 0.1), (0.95, 0.03)), 5.0
"""AdaGrad's rate from each fraction of the steps on, and its accumulator for summed gradients.

They were chosen on the validation split. The lower rate removes the noise that large steps leave.
"""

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
    sizes, cores = _sizes(settings), tuple(dict.fromkeys(settings.pair))
    ours: dict[str, list[Sample]] = {cluster: [] for _, cluster, _ in cases}
    theirs: list[Sample] = []
    with TemporaryDirectory(prefix="bench-") as scratch:
        directory = Path(scratch)
        best, distinct = await asyncio.to_thread(write_clicks, directory, sizes)
        reporter.note(
            f"clicks: {sizes['train']:,} examples of {len(CARDINALITIES)} ids, {distinct:,} distinct; "
            f"the true weights have a log loss of {best:.4f}"
        )
        first = await _train(directory, next(iter(ours)), "first", cores, settings)
        reporter.note(f"our first run, from Parquet: {first['command']:.1f} s")
        async with spawn(
            "sparse", "vowpal", settings, ours=False, cores=cores, directory=scratch
        ) as vowpal:
            await vowpal.wait_started()
            options = await _tune(vowpal, reporter)
            await _configure(vowpal, options, "test")
            rounds = settings.rounds_or(ROUNDS, quick=1)
            for number in range(1, rounds + 1):
                reporter.show_progress("sparse clicks", number, rounds)
                for cluster, samples in ours.items():
                    samples.append(await _train(directory, cluster, str(number), cores, settings))
                theirs.append(await vowpal.measure())
    for case, cluster, figure in cases:
        baseline = _measurements(theirs, figure, f"{vowpal.description}, {options}")
        mine = _measurements(ours[cluster], figure, cluster)
        reporter.add(build_row("sparse", case, mine, {"vowpal": baseline}))


def _sizes(settings: Settings) -> dict[str, int]:
    return {split: n // QUICK_DIVISOR if settings.quick else n for split, n in SIZES.items()}


def _measurements(samples: Sequence[Sample], figure: str, description: str) -> Measurements:
    return Measurements([{"seconds": sample[figure]} for sample in samples], description)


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
    directory: Path, cluster: str, name: str, cores: tuple[int, ...], settings: Settings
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
    recipe, output = directory / "clicks.toml", directory / f"{cluster}-{name}"
    toml = json.JSONEncoder(ensure_ascii=False, separators=(", ", " = ")).encode
    text = "".join(f"{key} = {toml(value)}\n" for key, value in keys.items())
    await asyncio.to_thread(recipe.write_text, text, "utf-8")
    command = ["paramserver", *train_arguments(str(recipe), [], output)]
    log, env = output.with_suffix(".log"), {**os.environ, DIRECTORY_VARIABLE: f"{directory}/blocks"}
    start = time.perf_counter()
    process = await start_module(command, cores, log, env)
    try:
        async with asyncio.timeout(RUN_TIMEOUT):
            out, _ = await process.communicate()
    except TimeoutError:
        raise NotReady(f"paramserver train timed out after {RUN_TIMEOUT:g} s") from None
    finally:
        await terminate(process)
    seconds = time.perf_counter() - start
    if process.returncode != 0:
        raise NotReady(f"paramserver train exited with code {process.returncode}: {log_tail(log)}")
    result = json.loads(out)
    if result["examples"] != examples:
        raise NotReady(f"paramserver train used {result['examples']} of the {examples} examples")
    return {"training": result["seconds"], "command": seconds, "loss": result["test_loss"]}
