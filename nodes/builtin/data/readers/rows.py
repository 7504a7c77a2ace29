"""Reads arrays and text for prediction and evaluation with a trained model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy.typing as npt

from nodes.builtin.data.config import TABULAR_FORMATS, DataConfig, infer_source
from nodes.builtin.data.encoded import RawFeatures
from nodes.builtin.data.images.folders import list_media
from nodes.builtin.data.label_encoding import LabelEncoder
from nodes.builtin.data.preparation.assemble import Examples
from nodes.builtin.data.readers import idx, npz
from nodes.builtin.data.readers.numpy_files import read_npy
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.text.reader import read_windows
from nodes.errors import DataError

PREFERRED_SPLITS = (npz.TEST, npz.TRAIN)
"""A file's test split is used if it has one, otherwise its only or training arrays."""


def read_features(path: Path, schema: Schema) -> RawFeatures:
    """Read raw features for prediction.

    Args:
        path: An .npz or .npy file, or IDX images.
        schema: The model's schema.

    Returns:
        Features [rows, features], not yet preprocessed.

    Raises:
        DataError: The file is missing or invalid, or does not match the schema.
    """
    match infer_format(path, schema):
        case "text":
            raise DataError(
                f"{path}: a language model cannot predict on a file: "
                "use `paramserver generate` or `paramserver evaluate`"
            )
        case ".npz":
            return _check_features(*npz.read_x(path, PREFERRED_SPLITS), schema)
        case ".npy":
            return _check_features(str(path), read_npy(path), schema)
        case _:
            images_file = idx.find_images_file(path)
            return _check_features(str(images_file), idx.read_idx(images_file, 3), schema)


def read_labeled(path: Path, schema: Schema, config: DataConfig) -> Examples:
    """Read raw features and labels for evaluation.

    A label is a class name. If the names are not numeric, it may also be a class index.

    Args:
        path: An .npz file with x and y, IDX images with a label file, or text.
        schema: The model's schema.
        config: The encoding of a text.

    Returns:
        The features, with the model's class indices or with targets in their original units.

    Raises:
        DataError: The file is missing or invalid, has no labels, or does not match the schema.
    """
    encoder = None
    if schema.task == "classification":
        encoder = LabelEncoder(schema.labels, accept_indices=True)
    match infer_format(path, schema):
        case "text":
            return Examples(*read_windows(path, schema, config))
        case ".npz":
            return _check_examples(*npz.read_xy(path, PREFERRED_SPLITS), schema, encoder)
        case ".npy":
            raise DataError(f"{path}: has no labels: pass a table, an .npz file or images")
        case _:
            images_file = idx.find_images_file(path)
            x = npz.NamedArray(str(images_file), idx.read_idx(images_file, 3))
            labels_file = idx.find_labels_file(images_file)
            y = npz.NamedArray(str(labels_file), idx.read_idx(labels_file, 1))
            return _check_examples(x, y, schema, encoder)


def infer_format(path: Path, schema: Schema) -> str:
    """Return a file's format from its suffix, falling back to the format of the training data."""
    if schema.positions > 1:
        return "text"
    if path.suffix.lower() in (".npz", ".npy"):
        return path.suffix.lower()
    if infer_source(path) in TABULAR_FORMATS:
        return "tabular"
    if list_media(path):
        return "images"
    return "idx"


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


def _check_examples(
    x: npz.NamedArray, y: npz.NamedArray, schema: Schema, encoder: LabelEncoder | None
) -> Examples:
    rows = npz.attach_labels(_check_features(*x, schema), y, encoder)
    if encoder is None and rows.y.shape[1] != schema.outputs:
        raise DataError(
            f"{y.location} has {rows.y.shape[1]} targets, but the model has {schema.outputs}"
        )
    return rows
