"""The small datasets that are shipped with the package."""

from __future__ import annotations

import gzip
import io
from importlib import resources
from importlib.resources.abc import Traversable

import numpy as np

from nodes.builtin.data.arrays.assemble import Examples, assemble
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.pretrained import Pretrained

DIGITS_SCALE = 1.0 / 16.0


def _bundled(name: str) -> Traversable:
    """Return a data file that is shipped with the package."""
    return resources.files("nodes.builtin.data") / "bundled" / name


def load_digits(config: DataConfig, base: Pretrained | None = None) -> Dataset:
    """Load the 1,797 8x8 images of handwritten digits (UCI; Alpaydin and Kaynak 1998)."""
    text = gzip.decompress(_bundled("digits.csv.gz").read_bytes()).decode("ascii")
    values = np.loadtxt(io.StringIO(text), delimiter=",", dtype=np.uint8)
    rows = Examples(values[:, :-1], values[:, -1].astype(np.int32))
    pixels = config.rescale_pixels is not False
    return assemble(
        "digits",
        config,
        rows,
        outputs=10,
        shape=(8, 8),
        pixels=pixels,
        scale=DIGITS_SCALE,
        base=base,
    )


def load_iris(config: DataConfig, base: Pretrained | None = None) -> Dataset:
    """Load the Iris dataset (Fisher 1936): 150 examples, 4 features, 3 classes."""
    with _bundled("iris.csv").open(encoding="ascii") as file:
        names = tuple(file.readline().strip().split(",")[2:])
        values = np.loadtxt(file, delimiter=",", dtype=np.float64)
    rows = Examples(values[:, :-1], values[:, -1].astype(np.int32))
    pixels = config.rescale_pixels is True
    return assemble(
        "iris", config, rows, outputs=3, shape=(4,), pixels=pixels, class_names=names, base=base
    )
