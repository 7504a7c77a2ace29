"""A long script for `paramserver check`, which reads ``targets.npy`` and overwrites ``best.npy``.

It has what must raise no alarm: timers, a log that the main worker opens and appends to, a running
average that is only printed, and its own checkpoint. With ``--careless``, it also counts its steps in
a plain variable, and collects a metric in the loop over microbatches. ``--average`` saves an
unregistered average of the weights, and with ``--large`` only one worker has the memory for it.
"""

import sys
import time
from pathlib import Path

import numpy as np

from tests.harness.numpy_scripts.adapter import Model, NumpyRun


def main(*, is_careless: bool) -> None:
    began = time.time()
    batches = list(np.load("targets.npy"))
    first = int(Path("epoch").read_text()) + 1 if Path("epoch").exists() else 0
    if "--large" in sys.argv and "worker-1" in sys.orig_argv:
        raise MemoryError
    model = Model(1)
    average = np.zeros(2)
    run = NumpyRun(model)
    log = None
    if run.is_main:
        log = Path(f"log-{time.time_ns()}.txt").open("a", buffering=1)  # noqa: SIM115
        print("starting at epoch", first, file=log)
    iteration = 0
    largest = 0.0
    for epoch in run.epochs(range(first, 1000)):
        losses = []
        for batch in run.steps(batches):
            if is_careless:
                iteration += 1
            scale = iteration if is_careless else run.step + 1
            for targets in batch:
                errors = model.weights - targets
                run.backward(float(np.mean(errors**2)), errors.mean(keepdims=True) / scale)
                if is_careless:
                    largest = float(targets.max())
            model.weights -= 0.1 * model.gradient
            if "--average" in sys.argv:
                average += 0.05 * (model.weights - average)
            losses.append(batch.metrics["loss"])
        print(f"epoch {epoch}: loss {np.mean(losses):.4f} after {time.time() - began:.0f}")
        if log is not None:
            print(epoch, model.weights[0], file=log)
            np.save("best.npy", model.weights)
            Path("epoch").write_text(str(epoch))
    if "--average" in sys.argv and run.is_main:
        np.save("average.npy", average)
    run.state.largest = largest
    run.state.seconds = time.time() - began


if __name__ == "__main__":
    main(is_careless="--careless" in sys.argv)
