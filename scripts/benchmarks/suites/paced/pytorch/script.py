"""The training script of our side: ``script.py TASK STEPS SEED DATA LOG``.

A worker takes ``$BENCH_PACE`` seconds for a whole batch, of which the fraction ``$BENCH_FIXED`` ignores
the examples. It appends a JSON line to the file LOG when it begins the run's first step, when the last
merge has ended, and when it has scored the model. A spare starts this script again, so no single
process needs to see both the start and the end.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.suites.paced.pytorch.pacer import Pacer
from scripts.benchmarks.suites.paced.pytorch.seeding import create_task


def train(name: str, steps: int, seed: int, data: Path, log: Path) -> None:
    """Train a task in the ordinary loop, and score it in the main worker."""

    def report(**values: float) -> None:
        with log.open("a") as file:
            file.write(json.dumps(values) + "\n")

    task = create_task(name, seed, data)
    scheduler = task.schedule(steps)
    pace = float(os.environ["BENCH_PACE"])
    pacer = Pacer.for_batch(pace, task.batch_size, float(os.environ["BENCH_FIXED"]))
    run = load("paramserver.torch").prepare(task.model, task.optimizer, scheduler)
    for step in run.steps(steps):
        if step == 0:
            report(start=time.monotonic())
        if step in (steps // 2, steps - 2):  # no merge lies between these steps
            report(steady=time.monotonic())
        with pacer.working():
            task.optimizer.zero_grad()
            batch = task.batch(step, seed)
        for numbers in run.split(batch):
            with pacer.working():
                run.backward(task.loss(numbers))
            pacer.wait(len(numbers))  # here, because the run measures the speed of microbatches
        with pacer.working():
            task.optimizer.step()
            scheduler.step()
    end = time.monotonic()
    report(due=pacer.due, spent=pacer.spent)
    if run.is_main:
        report(end=end, loss=task.held_out_loss())


if __name__ == "__main__":
    train(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]), Path(sys.argv[5]))
