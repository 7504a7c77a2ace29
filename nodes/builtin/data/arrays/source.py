"""Loads data that is stored as arrays, either to train on it or to pass it to a trained model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.arrays import npz
from nodes.builtin.data.arrays.bundled import load_digits, load_iris
from nodes.builtin.data.arrays.mnist import find_mnist, load_mnist
from nodes.builtin.data.arrays.npz import match_channel_order
from nodes.builtin.data.arrays.saving import validate_arrays
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.encoded import Encoded, Labels, RawFeatures
from nodes.builtin.data.interface import InputOptions, ModelInputs, Preparation, Source
from nodes.builtin.data.preparation.caching import identify_files
from nodes.builtin.data.readers import idx
from nodes.builtin.data.readers.in_memory import infer_objects
from nodes.builtin.data.readers.numpy_files import read_npy
from nodes.builtin.data.schema import Schema
from nodes.errors import DataError
from paramserver.base import Floats

PREFERRED_SPLITS = (npz.TEST, npz.TRAIN)
"""A file's test split is used if it has one, otherwise its only or training arrays."""


CHUNK_ROWS = 1024


class ArraySource(Source):
    """The data source for .npz and .npy files, IDX images, built-in datasets and arrays in memory."""

    def identify(self, config: DataConfig) -> object:
        """Return a hash that changes whenever one of the data's files changes, for use in a cache key.

        For MNIST it covers the downloaded files, although the `data` section does not name them.
        """
        paths = config.paths
        if config.kind == "mnist":
            paths.append(find_mnist(config))
            if config.validation_path is not None:
                paths.append(idx.find_labels_file(idx.find_images_file(config.validation_path)))
        return identify_files(paths)

    def prepare(self, config: DataConfig, preparation: Preparation) -> Dataset:
        """Split and preprocess the arrays for training, and write the result to the data cache."""
        loaders = {"digits": load_digits, "iris": load_iris, "mnist": load_mnist}
        return loaders.get(config.kind, npz.load_npz)(config, preparation.base)

    @contextlib.contextmanager
    def read(self, schema: Schema, options: InputOptions) -> Iterator[ModelInputs]:
        """Read the arrays as a trained model's inputs, scaled in the same way as its training data.

        Each label must be a class name. If no class name is a number, a class index is accepted too.
        """
        x: RawFeatures
        y = weights = None
        if not options.labeled and not isinstance(self.data, Path):
            x = _to_array(self.data, schema)
        else:
            features, labels = read_arrays(self.data, schema, labeled=options.labeled)
            x = _check_features(*features, schema)
            if labels is not None:
                y = npz.attach_labels(x, labels, schema.label_encoder, schema.task).y
                if schema.task != "classification" and y.shape[1] != schema.outputs:
                    raise DataError(
                        f"{labels.location} has {y.shape[1]} targets, but the model has "
                        f"{schema.outputs}"
                    )
                weights = read_file_weights(self.data, len(x))
        yield ModelInputs(len(x), scaled_chunks(x, y, schema), weights=weights)


def read_arrays(
    data: Any, schema: Schema, *, labeled: bool
) -> tuple[npz.NamedArray, npz.NamedArray | None]:
    """Return the features of a file or of a pair ``(x, y)``, and the labels if ``labeled``.

    Named label columns are put in the order of the outputs of the model that ``schema`` describes.
    """
    if not isinstance(data, Path):
        arrays = validate_arrays(data, schema.output_names)
        x, y = (npz.NamedArray(f"data: array {name!r}", one) for name, one in arrays.items())
        return x, y
    if data.suffix.lower() == ".npz":
        if labeled:
            return npz.read_xy(data, PREFERRED_SPLITS, schema.output_names)
        return npz.read_x(data, PREFERRED_SPLITS), None
    if data.suffix.lower() == ".npy":
        if labeled:
            raise DataError(f"{data}: has no labels: pass tabular data, an .npz file or images")
        return npz.NamedArray(str(data), read_npy(data)), None
    file = idx.find_images_file(data)
    x = npz.NamedArray(str(file), idx.read_idx(file, 3))
    if not labeled:
        return x, None
    file = idx.find_labels_file(file)
    return x, npz.NamedArray(str(file), idx.read_idx(file, 1))


def read_file_weights(data: Any, rows: int) -> Floats | None:
    """Return the sample weights that go with the result of `read_arrays`, if an .npz file has any."""
    is_npz = isinstance(data, Path) and data.suffix.lower() == ".npz"
    return npz.read_weights(data, PREFERRED_SPLITS, rows) if is_npz else None


def scaled_chunks(
    x: RawFeatures, y: Labels | None, schema: Schema
) -> Iterator[tuple[Encoded, Labels | None]]:
    """Yield the features ``x`` in chunks, scaled as the model expects, with their labels ``y``."""
    for start in range(0, len(x), CHUNK_ROWS):
        rows = slice(start, start + CHUNK_ROWS)
        yield Encoded(scale_rows(x[rows], schema, start)), None if y is None else y[rows]


def scale_rows(raw: npt.NDArray[Any], schema: Schema, first_row: int = 0) -> Floats:
    """Scale raw features [rows, features] in the same way as a model's training data was scaled.

    Raises:
        DataError: A result is not a finite float32. The message counts rows from ``first_row``.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        scaled = schema.transform.apply(raw)
    if not np.isfinite(scaled).all():
        row, column = (int(i) for i in np.argwhere(~np.isfinite(scaled))[0])
        raise DataError(
            f"row {first_row + row}, feature {column}: {raw[row, column]!s} is not a finite float32"
        )
    return scaled


def _check_features(location: str, array: npt.NDArray[Any], schema: Schema) -> npt.NDArray[Any]:
    array = npz.match_channel_order(array, schema.shape)
    x = npz.flatten_rows(location, array)
    if x.shape[1] != schema.features:
        raise DataError(
            f"{location} has {x.shape[1]} features per row, but the model expects {schema.features}"
        )
    if array.ndim - 1 == len(schema.shape):  # such as channels first for a model that has them last
        npz.check_layout(location, array.shape[1:], schema.shape)
    return x


def _to_array(x: Any, schema: Schema) -> RawFeatures:
    """Convert an array or a list of rows to a matrix [rows, features], without scaling its values."""
    if isinstance(x, Mapping):
        raise DataError("the model was trained without column names: pass an array of rows")
    try:
        raw = infer_objects(np.asarray(x))
    except ValueError as error:  # rows of different lengths
        raise DataError(f"cannot convert the features to an array: {error}") from None
    if raw.dtype.kind not in "buif":
        raise DataError(f"the features have dtype {raw.dtype}, expected numbers")
    features = schema.features
    shape = schema.shape
    raw = raw[:, None] if raw.ndim == features == 1 else match_channel_order(raw, shape)
    if raw.ndim > 1 and raw.shape[1:] in ((features,), shape):
        return raw.reshape(len(raw), features)
    alternative = f" or [rows, {', '.join(map(str, shape))}]" if len(shape) > 1 else ""
    raise DataError(
        f"the features have shape {list(raw.shape)}, but the model expects [rows, "
        f"{features}]{alternative}"
    )
