"""A script that has memory for ``--fits`` examples in step 5, or fails at the place ``--fails``."""

import argparse

import numpy as np

from tests.harness.numpy_scripts.adapter import Model, NumpyRun

BATCHES = np.arange(64, dtype=np.float32).reshape(4, 16, 1)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--fits", type=int, default=16)
    parser.add_argument("--rows", type=int, default=16, help="only these first rows are long")
    parser.add_argument("--fails", choices=["load", "update"])
    options = parser.parse_args()
    model = Model(1 << 58 if options.fails == "load" else 1)
    run = NumpyRun(model)
    for _ in run.epochs(2):
        for batch in run.steps(list(BATCHES)):
            for x in batch:
                if run.step == 5 and len(x) > options.fits and x[0, 0] % 16 < options.rows:
                    raise RuntimeError("CUDA error: out of memory")
                run.backward(float(x.mean()), x.mean(0))
            if options.fails == "update":
                raise MemoryError
            model.weights += model.gradient
    np.save("weights.npy", model.weights)


if __name__ == "__main__":
    main()
