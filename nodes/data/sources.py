"""The data sets known by name, and the way from a recipe's ``data`` section to a data set."""

from __future__ import annotations

import gzip
import io
from collections.abc import Callable
from dataclasses import replace
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path

import numpy as np

from nodes.data.assemble import Examples, assemble, split
from nodes.data.config import PATH_KEYS, DataConfig
from nodes.data.dataset import PIXEL, Dataset
from nodes.data.readers.images import load_images
from nodes.data.readers.mnist import load_mnist
from nodes.data.readers.npz import load_npz
from nodes.data.readers.tables import load_table
from nodes.data.text.reader import load_text
from nodes.data.transforms.reconstruction import reproducing
from nodes.data.transforms.shifts import add_shifts
from nodes.data.transforms.target import TargetScale
from nodes.errors import DataError

LEVEL = 1.0 / 16.0


def load_dataset(config: DataConfig) -> Dataset:
    """Read and check the data that a recipe names.

    Raises DataError, one line that names the file, and the line or row if there is one.
    """
    config = resolve_paths(config)
    dataset = _SOURCES[config.kind](config)
    if config.shift_augmentation is not None:
        dataset = add_shifts(dataset, config.shift_augmentation)
    if config.reconstruct:
        return reproducing(dataset)
    if config.task == "regression" and config.standardize_target:
        return _standardize_target(dataset)
    return dataset


def resolve_paths(config: DataConfig) -> DataConfig:
    """Look in ``root`` for files that are not in the current folder.

    Raises:
        DataError: a file is in neither, and not even its folder.
    """
    found = {}
    for key in PATH_KEYS:
        path = getattr(config, key)
        if path is None or key == "root" or path.exists():
            continue
        if config.root is not None and (config.root / path).exists():
            found[key] = config.root / path
        elif not path.parent.exists():
            raise DataError(_missing(path, config.root))
    return config.model_copy(update=found)


def _missing(path: Path, root: Path | None) -> str:
    """Say where a file was looked for whose folder is missing."""
    here = Path.cwd()
    if not path.is_relative_to(here):
        return f"{path}: no such file"
    name = path.relative_to(here)
    if root is not None:
        return f"{name}: no such file, neither here nor in {root}"
    return f"{name}: no such file here: set PARAMSERVER_DATA to the folder that has {name.parent}/"


def _standardize_target(dataset: Dataset) -> Dataset:
    """Bring a regression's targets to the scale of its training rows."""
    scale = TargetScale.fit(dataset.train_y)
    return replace(
        dataset,
        schema=replace(dataset.schema, target=scale),
        train_y=scale.apply(dataset.train_y),
        validation_y=scale.apply(dataset.validation_y),
        test_y=scale.apply(dataset.test_y),
    )


def _bundled(name: str) -> Traversable:
    """Return a file of the data that comes with the package."""
    return resources.files("nodes.data") / "bundled" / name


def _load_digits(config: DataConfig) -> Dataset:
    """Read the 1,797 images of 8 by 8 handwritten digits (UCI, Alpaydin and Kaynak 1998)."""
    text = gzip.decompress(_bundled("digits.csv.gz").read_bytes()).decode("ascii")
    values = np.loadtxt(io.StringIO(text), delimiter=",", dtype=np.uint8)
    rows = Examples(values[:, :-1], values[:, -1].astype(np.int32))
    return _classification("digits", rows, config, shape=(8, 8), pixels=True, scale=LEVEL)


def _load_iris(config: DataConfig) -> Dataset:
    """Read Fisher's 150 irises (1936): four lengths, three species."""
    with _bundled("iris.csv").open(encoding="ascii") as file:
        names = tuple(file.readline().strip().split(",")[2:])
        values = np.loadtxt(file, delimiter=",", dtype=np.float64)
    rows = Examples(values[:, :-1], values[:, -1].astype(np.int32))
    return _classification("iris", rows, config, shape=(4,), names=names)


def _classification(
    name: str,
    rows: Examples,
    config: DataConfig,
    *,
    shape: tuple[int, ...],
    pixels: bool = False,
    names: tuple[str, ...] = (),
    scale: float = PIXEL,
) -> Dataset:
    train, test = split(rows, "classification", config.test, seed=config.split_seed)
    return assemble(
        name,
        "classification",
        train,
        test,
        outputs=int(rows.y.max()) + 1,
        shape=shape,
        pixels=config.rescale_pixels if config.rescale_pixels is not None else pixels,
        standardize=config.standardize,
        split_seed=config.split_seed,
        class_names=names,
        validation=config.validation,
        scale=scale,
    )


_SOURCES: dict[str, Callable[[DataConfig], Dataset]] = {
    "digits": _load_digits,
    "iris": _load_iris,
    "mnist": load_mnist,
    "csv": load_table,
    "jsonl": load_table,
    "parquet": load_table,
    "libsvm": load_table,
    "npz": load_npz,
    "images": load_images,
    "text": load_text,
}
