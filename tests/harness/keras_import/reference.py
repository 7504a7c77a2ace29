"""Records what Keras computes for model files. It needs only Keras, of version 2 or 3, and NumPy.

python -m tests.harness.keras_import.reference DIRECTORY OUTPUT.npz
"""

from __future__ import annotations

import importlib
import math
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

ROWS = 3
OPEN_SIZE = 12
"""The size to use where a model leaves it open."""


def example(shapes: Sequence[Sequence[int]], *, ids: bool) -> list[npt.NDArray[Any]]:
    """Return reproducible inputs. Sequences have steps of zeros at the start, inside and at the end."""
    inputs = []
    for index, shape in enumerate(shapes):
        x = np.sin(np.arange(ROWS * math.prod(shape)) ** 1.5 + index).reshape(ROWS, *shape)
        x = np.floor(np.abs(x) * 3) + 1 if ids else x
        x = np.minimum(x, 3)
        if len(shape) == (1 if ids else 2) and shape[0] > 3:
            x[0, :2] = x[1, -2:] = x[1, 1] = 0
        inputs.append(x.astype(np.float32))
    return inputs


def flat(arrays: Any) -> npt.NDArray[Any]:
    """Flatten and concatenate each example's arrays, as an imported model has them."""
    arrays = arrays if isinstance(arrays, list | tuple) else [arrays]
    return np.concatenate([np.asarray(one).reshape(len(one), -1) for one in arrays], axis=1)


def run(model: Any) -> npt.NDArray[Any]:
    """Call a Keras model eagerly on `example`."""
    shapes = [[size or OPEN_SIZE for size in one.shape[1:]] for one in model.inputs]
    x = example(shapes, ids=any(type(one).__name__ == "Embedding" for one in model.layers))
    return flat(model(x if len(x) > 1 else x[0], training=False))


def model_files(directory: Path) -> list[Path]:
    """Return the files under a directory that may be models."""
    return sorted(p for p in directory.rglob("*") if p.suffix in (".h5", ".hdf5", ".keras"))


def record(directory: Path, output: Path) -> None:
    """Save the outputs of every model that Keras loads, by relative path. Trusted files only."""
    keras = importlib.import_module("keras")
    outputs = {}
    for path in model_files(directory):
        if b'"Lambda"' in path.read_bytes():  # another Python's bytecode can crash this one
            continue
        try:
            model = keras.models.load_model(path, compile=False)
            outputs[str(path.relative_to(directory))] = run(model)
        except Exception as error:
            print(f"{path}: {error!r:.100}")
    np.savez_compressed(output, **outputs)  # type: ignore[arg-type]


if __name__ == "__main__":
    record(Path(sys.argv[1]), Path(sys.argv[2]))
