"""A user's script whose main worker is killed in the second save of ``best.bin``.

Its argument is the last step that saves. Before it dies, the worker completes ``whole.npy``.
"""

import os
import signal
import sys
from pathlib import Path

import numpy as np

from tests.harness.numpy_scripts.adapter import Model, NumpyRun

STEPS = 6
KILLED_IN = 2
SIZE = 1000


def main() -> None:
    run = NumpyRun(Model(1), microbatches=2)
    for step in run.steps(STEPS):
        for _ in run.split(np.ones(2)):
            run.backward(1.0, np.ones(1, np.float32))
        if run.is_main and 0 < step <= int(sys.argv[1]):
            with Path("best.bin").open("wb", buffering=0) as file:
                file.write(bytes(SIZE // 2))
                if step == KILLED_IN:
                    np.save("whole.npy", np.ones(3))
                    os.kill(os.getpid(), signal.SIGKILL)
                file.write(bytes(SIZE // 2))


if __name__ == "__main__":
    main()
