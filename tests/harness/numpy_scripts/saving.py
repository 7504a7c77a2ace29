"""A user's script whose main worker opens a log in its set-up, and is killed in step 5.

Each step adds 1 to the weight. With the argument ``unregistered``, the data depends on a variable that
no joining worker has.
"""

import os
import signal
import sys
from pathlib import Path

import numpy as np

from tests.harness.numpy_scripts.adapter import Model, NumpyRun

EPOCHS = 30
STEPS_PER_EPOCH = 4


def main() -> None:
    model = Model(1)
    run = NumpyRun(model, microbatches=2)
    if run.is_main:
        log = Path("log").open("a", buffering=1)  # noqa: SIM115
    rollouts = 0
    for epoch in run.epochs(EPOCHS):
        rollouts += "unregistered" in sys.argv
        for batch in run.steps([np.full(2, rollouts)] * STEPS_PER_EPOCH):
            for _ in batch:
                run.backward(1.0, np.ones(1, np.float32))
            model.weights += model.gradient
            if run.step == 5 and run.is_main:
                os.kill(os.getpid(), signal.SIGKILL)
        if run.is_main:
            print(int(model.weights[0]), file=log)
        print("finished epoch", epoch)
    if run.is_main:
        print("end", int(model.weights[0]), file=log)


if __name__ == "__main__":
    main()
