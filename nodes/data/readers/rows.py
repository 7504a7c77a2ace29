"""Rows for a trained model: raw features, with or without labels."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy.typing as npt

from nodes.data.assemble import Examples
from nodes.data.config import DataConfig, infer_source
from nodes.data.label_encoding import LabelEncoder
from nodes.data.readers.csv.dialect import CsvOptions
from nodes.data.readers.idx import images_at, labels_beside, read_idx
from nodes.data.readers.images import (
    class_numbers,
    find_parts,
    images_by_class,
    list_images,
    read_as_trained,
)
from nodes.data.readers.npz import (
    TEST,
    TRAIN,
    Named,
    as_trained,
    flat_rows,
    labelled,
    read_x,
    read_xy,
)
from nodes.data.readers.numpy_files import read_npy
from nodes.data.readers.tables import TABLE_SOURCES, kind_by_name, open_table
from nodes.data.schema import InputColumn, Schema
from nodes.data.tables.load import read_feature_table, read_labeled_table
from nodes.data.tables.selection import TableFile
from nodes.data.text.reader import read_windows
from nodes.data.types import RawFeatures
from nodes.errors import DataError

TESTED = (TEST, TRAIN)
"""A file's test rows are taken if it has some, as of MNIST's own files."""


def read_features(path: Path, schema: Schema, config: DataConfig) -> RawFeatures:
    """Read raw features [rows, features] from a table, arrays, images or IDX images.

    ``config`` says how the file is written if it is a table, whose label column is passed over. Raises
    DataError, one line that names the file, and the line or row if there is one.
    """
    match _kind(path, schema):
        case "text":
            raise DataError(
                f"{path}: the model continues texts: `paramserver generate` does that, `paramserver "
                "evaluate` measures it"
            )
        case "table":
            file = _open_table(path, schema, config)
            label = _label(file, schema, config)
            fill = schema.transform.filling().fill is not None
            return read_feature_table(file, _columns(schema), label, schema.layout, fill=fill)
        case ".npz":
            return _features(*read_x(path, TESTED), schema)
        case ".npy":
            return _features(str(path), read_npy(path), schema)
        case "images":
            return read_as_trained(list_images(path), schema)
        case _:
            images = images_at(path)
            return _features(str(images), read_idx(images, 3), schema)


def read_labeled(path: Path, schema: Schema, config: DataConfig) -> Examples:
    """Read raw features, and labels as the model numbers its classes, or targets.

    From a table with a label column, .npz with ``x`` and ``y``, images in folders by class, IDX images
    with the labels beside them, or a text if the model was trained on one. A label is a class's name,
    or if the names are no numbers, also the class's number. Raises DataError as `read_features`.
    """
    codes = None
    if schema.task == "classification":
        codes = LabelEncoder(schema.labels, by_number=True)
    match _kind(path, schema):
        case "text":
            return Examples(*read_windows(path, schema, config))
        case "table":
            file = _open_table(path, schema, config)
            columns, label = _columns(schema), _label(file, schema, config)
            rows = read_labeled_table(file, columns, label, codes, config.missing, schema.layout)
            if rows.y.ndim > 1 and rows.y.shape[1] != schema.outputs:
                raise DataError(f"{path}: has one target, but the model has {schema.outputs}")
            return rows
        case ".npz":
            return _labelled(*read_xy(path, TESTED), schema, codes)
        case ".npy":
            raise DataError(
                f"{path}: holds no labels: give a table, an .npz file or images by class"
            )
        case "images":
            if codes is None or not path.is_dir():
                raise DataError(f"{path}: has no labels: give a folder of images by class")
            parts = find_parts(path)
            images = images_by_class(parts.get(TEST, parts[TRAIN]))
            pixels = read_as_trained([image for _, image in images], schema)
            return Examples(pixels, class_numbers(images, codes))
        case _:
            pictures = images_at(path)
            x = Named(str(pictures), read_idx(pictures, 3))
            numbers = labels_beside(pictures)
            return _labelled(x, Named(str(numbers), read_idx(numbers, 1)), schema, codes)


def _kind(path: Path, schema: Schema) -> str:
    """Return what a file is by its name; without a suffix that says it, what the model knows."""
    if schema.positions > 1:
        return "text"
    if path.suffix.lower() in (".npz", ".npy"):
        return path.suffix.lower()
    if infer_source(path) in TABLE_SOURCES:
        return "table"
    if list_images(path):
        return "images"
    return "table" if schema.columns else "idx"


def _open_table(path: Path, schema: Schema, config: DataConfig) -> TableFile:
    known = [column.name for column in schema.columns if column.name]
    return open_table(
        path, CsvOptions.for_inference(config), known, kind_by_name(path, config.kind)
    )


def _columns(schema: Schema) -> tuple[InputColumn, ...]:
    """Return the model's columns; a model that was trained on arrays takes numbers in their order."""
    return schema.columns or (InputColumn(""),) * schema.features


def _label(file: TableFile, schema: Schema, config: DataConfig) -> str | int:
    """Return the label's name if the file can have it, else as the recipe gives it."""
    return schema.label if schema.label and file.named else config.label


def _features(what: str, array: npt.NDArray[Any], schema: Schema) -> npt.NDArray[Any]:
    x = flat_rows(what, as_trained(array, schema.shape))
    if x.shape[1] != schema.features:
        raise DataError(
            f"{what} has {x.shape[1]} features a row, but the model takes {schema.features}"
        )
    return x


def _labelled(x: Named, y: Named, schema: Schema, codes: LabelEncoder | None) -> Examples:
    rows = labelled(_features(*x, schema), y, codes)
    if codes is None and rows.y.shape[1] != schema.outputs:
        raise DataError(
            f"{y.what} has {rows.y.shape[1]} targets, but the model has {schema.outputs}"
        )
    return rows
