"""A user's script whose main worker logs each step, and keeps the best model of every third step.

That worker is killed at the end of the step before a save.
"""

import os
import signal
from pathlib import Path

import numpy as np

from tests.harness.numpy_scripts.adapter import Model, NumpyRun

STEPS = 30
BEST_STEP = 11
KILLED_IN = 13


def main() -> None:
    run = NumpyRun(Model(1), microbatches=2)
    run.state.best = STEPS
    log = Path("log").open("a", buffering=1) if run.is_main else None  # noqa: SIM115
    for step in run.steps(STEPS):
        for _ in run.split(np.ones(2)):
            run.backward(1.0, np.ones(1, np.float32))
        if log is None:
            continue
        print(step, file=log)
        if step % 3 == 2:
            Path(f"step-{step}").touch()
            if abs(step - BEST_STEP) < run.state.best:
                run.state.best = abs(step - BEST_STEP)
                Path("best").write_text(str(step))
        if step == KILLED_IN:
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main()
