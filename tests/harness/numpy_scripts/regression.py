"""A user's script that fits a linear model. Files in its directory make it slow or faulty.

``slow`` delays each microbatch from step 5 on. ``start`` and ``finish`` hold it before and after the
loop. While ``bug`` exists, step 20 raises. Each worker that passes the loop adds its PID to ``passed``,
and each that runs the loop's ``finally`` block to ``unwound``.
"""

import argparse
import multiprocessing
import os
import sys
import time
from pathlib import Path

import numpy as np

from nodes.frameworks.description import DataInfo
from paramserver.base.arrays import Floats
from paramserver.config.spec.table import Optimizer
from tests.harness.numpy_scripts.adapter import NumpyRun

EXAMPLES, BATCH_SIZE, RATE, EPOCHS = 60, 12, 2.0**-9, 80


def make_data(width: int) -> tuple[Floats, Floats]:
    x = np.random.default_rng(0).standard_normal((EXAMPLES, width)).astype(np.float32)
    return x, x @ np.arange(1, width + 1, dtype=np.float32)


def hold(name: str) -> None:
    while Path(name).exists():
        time.sleep(0.05)


def main() -> None:
    parser = argparse.ArgumentParser(description="Fits a line.")
    parser.add_argument("--width", type=int, default=3)
    parser.add_argument("--epochs", type=int, default=EPOCHS)
    parser.add_argument("--mistake", choices=["break", "log", "after", "width"])
    parser.add_argument("--children", action="store_true", help="like a data loader's workers")
    parser.add_argument("--spawn", action="store_true")
    options = parser.parse_args()
    print("loading", *sys.argv[1:], "from", Path(sys.path[0]).name)
    hold("start")
    if options.mistake == "width":
        options.width += os.getpid() % 10_000
    if options.spawn:
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            pool.apply(make_data, (1,))
    if options.children:
        multiprocessing.get_context("fork").Process(
            target=time.sleep, args=(600,), daemon=True
        ).start()
    x, y = make_data(options.width)
    weights = np.zeros(options.width, np.float32)
    data = DataInfo(length=EXAMPLES, batch_size=BATCH_SIZE)
    run = NumpyRun(weights, data, Optimizer(name="sgd", learning_rate=RATE))
    try:
        for rows in run.batches(options.epochs):
            errors = x[rows] @ weights - y[rows]
            run.backward(float(np.mean(errors**2)), errors @ x[rows] / len(rows))
            print("in step", run.step)
            if run.step >= 5 and Path("slow").exists():
                time.sleep(0.3)
            if run.step == 20 and Path("bug").exists():
                raise ValueError(f"bad batch in process {os.getpid()}")
            if run.step == 3 and options.mistake == "break":
                break
            if options.mistake == "log":
                run.log(loss=0.0)
    finally:
        with Path("unwound").open("a") as file:
            print(os.getpid(), file=file)
    with Path("passed").open("a") as file:
        print(os.getpid(), file=file)
    hold("finish")
    if options.mistake == "after":
        raise OSError("the disk is full")
    np.save("weights.npy", weights)
    print("saved the weights")


if __name__ == "__main__":
    main()
