"""A user's script that fits a linear model. Files in its directory make it slow or faulty.

``slow`` delays each microbatch from step 5 on, and more with every step, so that the run outlasts the
disturbances of a test even on a busy machine. ``start`` holds every worker before it joins, and
``finish`` holds the main worker after the loop. While ``bug`` exists, step 20 raises. ``flip`` flips a
bit in the main worker's weights just before a comparison. Each main worker that passes the loop adds
its PID to ``passed``, and each worker that sets up adds its hash of a string and its first random
number to ``set_up``. The main worker of each epoch adds its PID to ``main``.
"""

import argparse
import multiprocessing
import os
import random
import sys
import time
from pathlib import Path

import numpy as np

from nodes.frameworks.worker import host_first
from paramserver.base.arrays import Floats
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

EXAMPLES = 60
BATCH_SIZE = 12
RATE = 2.0**-10
MOMENTUM = 0.5
EPOCHS = 40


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
    parser.add_argument("--mistake", choices=["alone", "log", "after", "width"])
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
    with host_first(), Path("set_up").open("a") as file:
        print(hash("label"), random.random(), file=file)
    if options.mistake == "alone":
        return
    model = Model(options.width)
    run = NumpyRun(model, microbatches=3)
    run.state.velocity = np.zeros(options.width, np.float32)
    batches = list(np.arange(EXAMPLES).reshape(-1, BATCH_SIZE))
    if "OTHER_DATA" in os.environ:
        batches = [rows[::-1] for rows in batches]
    for epoch in run.epochs(options.epochs):
        for batch in run.steps(batches):
            for rows in batch:
                errors = x[rows] @ model.weights - y[rows]
                run.backward(float(np.mean(errors**2)), errors @ x[rows] / len(rows))
                run.log(error=float(np.mean(np.abs(errors))))
                if run.step >= 5 and Path("slow").exists():
                    time.sleep(run.step / 250)
                if run.step == 20 and Path("bug").exists():
                    raise ValueError(f"bad batch in process {os.getpid()}")
                if options.mistake == "log":
                    run.log(loss=0.0)
            run.state.velocity = MOMENTUM * run.state.velocity + model.gradient
            model.weights -= RATE * run.state.velocity
            if run.step == 7 and Path("flip").exists() and run.is_main:
                Path("flip").unlink()
                model.weights.view(np.int32)[0] ^= 1 << 22
        run.log(val_norm=float(np.linalg.norm(model.weights)))
        if run.is_main:
            with Path("main").open("a") as file:
                print(os.getpid(), file=file)
        print("finished epoch", epoch)
    if run.is_main:
        with Path("passed").open("a") as file:
            print(os.getpid(), file=file)
        hold("finish")
        if options.mistake == "after":
            raise OSError("the disk is full")
        np.save("weights.npy", model.weights)
        print("saved the weights")


if __name__ == "__main__":
    main()
