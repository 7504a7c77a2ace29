"""Imports every model under a directory of trusted files, and compares it with Keras.

    python -m tests.harness.keras_import.corpus DIRECTORY OUTPUTS.npz

OUTPUTS.npz is from `reference`. A file `*_inputs_and_outputs.h5` beside a model is compared too.
"""

from __future__ import annotations

import importlib
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.interop.keras.config import major_version, parse
from nodes.builtin.interop.keras.container import KerasFile, read
from nodes.builtin.interop.keras.importer import from_keras
from nodes.builtin.models.file import SavedModel
from nodes.errors import ModelError
from tests.harness.keras_import.reference import OPEN_SIZE, example, flat, model_files

TOLERANCE = 1e-4


def convert(file: KerasFile, shapes: Any = ()) -> TrainedModel:
    """Import in this process, which saves starting the reader's."""
    model, schema, weights, *_ = from_keras(file, shapes)
    return TrainedModel(Path("imported"), SavedModel(model, schema, weights, ""))


def example_for(trained: TrainedModel) -> npt.NDArray[Any]:
    """Return the inputs that `reference.run` uses."""
    config = trained.model.config
    shapes = list(config.inputs.values()) if config.inputs else [trained.schema.shape]
    return flat(example(shapes, ids=any(layer.type == "embedding" for layer in config.layers)))


def error(trained: TrainedModel, expected: npt.NDArray[Any], x: Any = None) -> float:
    """Return the largest difference from Keras's outputs, relative to them if they exceed 1."""
    x = example_for(trained) if x is None else x
    actual = trained.predict(x)
    classes = trained.schema.task == "classification" and actual.shape == expected.shape
    if classes and not np.allclose(expected.sum(axis=1), 1):  # trained with from_logits=True
        actual = trained.compute_outputs(x)
    if trained.schema.outputs == 2 and expected.shape[1] == 1:  # a sigmoid unit
        actual = actual[:, 1:]
    if actual.shape != expected.shape:
        return np.inf
    return float(np.abs(actual - expected).max() / max(np.abs(expected).max(), 1))


def recorded(model: Path) -> tuple[npt.NDArray[Any], npt.NDArray[Any]] | None:
    """Return the input and the predictions that a model's author recorded, if there are any."""
    path = model.with_name(f"{model.stem.removesuffix('_model')}_inputs_and_outputs.h5")
    if not path.exists():
        return None
    with importlib.import_module("h5py").File(path) as file:
        if "predictions" not in file:
            return None
        (x,) = file["inputs"].values()
        (y,) = file["predictions"].values()
        return x[()], flat(y[()])


def input_shapes(file: KerasFile) -> list[list[int]]:
    """Return a model's input shape with `OPEN_SIZE` filled in, if it has an open size."""
    layers = parse(file.model, major_version(file)).walk()
    shape: Any = next(filter(None, (one.options.get("batch_input_shape") for one in layers)), [])
    return [[size or OPEN_SIZE for size in shape[1:]]] if None in shape[1:] else []


def judge(path: Path, file: KerasFile, expected: npt.NDArray[Any] | None) -> tuple[str, str]:
    """Return verified, unverified, refused or wrong, and the details."""
    pair = recorded(path)
    try:
        trained = convert(file, input_shapes(file))
    except ModelError as refusal:
        return "refused", str(refusal)
    # Keras 2.15 no longer flips Theano's kernels.
    flipped = file.theano and any("conv" in layer.type for layer in trained.model.config.layers)
    errors = [error(trained, expected)] if expected is not None and not flipped else []
    if pair is not None:
        errors.append(error(convert(file, [pair[0].shape[1:]]), pair[1], pair[0]))
    if not errors:
        return "unverified", ""
    return "verified" if np.max(errors) <= TOLERANCE else "wrong", str(errors)


def main(directory: Path, outputs: Path) -> int:
    counts = Counter[str]()
    references = np.load(outputs)
    for path in model_files(directory):
        try:
            file = read(path)
        except ModelError as refusal:
            if "has no architecture" in str(refusal):
                continue
            verdict = "refused"
            details = str(refusal)
        else:
            verdict, details = judge(path, file, references.get(str(path.relative_to(directory))))
        counts[verdict] += 1
        print(verdict, path.relative_to(directory), details)
    print(dict(counts))
    return int(counts["wrong"] > 0)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2])))
