"""Loads an .npz file as a dataset. Error messages name the array and the row."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.arrays.assemble import Examples, RowView, assemble
from nodes.builtin.data.config import DataConfig, Task
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.encoded import RawFeatures, fits_float32, invalid_weights
from nodes.builtin.data.label_encoding import LabelEncoder, LabelKey, fit_label_encoder, label_key
from nodes.builtin.data.pipeline.scaling import chunks
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.numpy_files import array_names, array_shape, read_npz
from nodes.errors import DataError
from paramserver.base import Floats, echo, join_first

TRAIN = ""
"""The id of the training split. A split's id is the suffix of its arrays' names, here x and y."""
TEST = "_test"
"""The id of the test split, whose arrays are x_test and y_test."""
VALIDATION = "_validation"
"""The id of the validation split, whose arrays are x_validation and y_validation."""

SPLIT_NAMES = {"train": TRAIN, "test": TEST}
"""The split id for each name used in array and directory names."""
SPLIT_NAMES |= dict.fromkeys(("val", "valid", "validation"), VALIDATION)

Y_NAMES = "y_names"
"""The optional array with a name for each column of the labels, in all splits of its file."""

_ARRAY_NAME = re.compile(
    rf"(?:({'|'.join(SPLIT_NAMES)})_?)?(\w+?)(?:_?({'|'.join(SPLIT_NAMES)}))?", re.IGNORECASE
)
_ARRAY_ALIASES = (
    {"x": "x", "y": "y", "sample_weight": "w", "sample_weights": "w"},
    dict.fromkeys(("data", "images", "features", "inputs"), "x")
    | dict.fromkeys(("label", "labels", "target", "targets"), "y"),
)
"""Accepted array names by canonical name. The first mapping takes precedence over the second."""
_Factorized = tuple[list[LabelKey], npt.NDArray[np.intp]]


class NamedArray(NamedTuple):
    """An array, and its file and name for error messages."""

    location: str
    values: npt.NDArray[Any]


def load_npz(config: DataConfig, base: Pretrained | None = None) -> Dataset:
    """Load features and labels from an .npz file, with its test and validation splits if it has any.

    See `find_arrays` for the accepted array names. Features are numeric [rows, …]; channels-last
    images are converted to channels-first. Class labels are integers or strings [rows], and
    regression targets are [rows] or [rows, targets]. Multi-label data has a 0/1 matrix [rows, classes].
    If `Y_NAMES` names the columns of such a matrix, they are matched by name with those of the other
    files and of ``base``.

    Raises:
        DataError: An array is missing or invalid.
    """
    assert config.path is not None
    present = {role[1:] for role in find_arrays(config.path)}
    places = {TRAIN: (config.path, [TRAIN])}
    for subset, path in ((TEST, config.test_path), (VALIDATION, config.validation_path)):
        if path is not None:
            places[subset] = path, [subset, TRAIN]
        elif subset in present:
            places[subset] = config.path, [subset]
    columns = _output_names(config, base)
    arrays = {subset: read_xy(*place, columns) for subset, place in places.items()}
    for subset, (x, y) in arrays.items():
        if config.example_shape is None:
            arrays[subset] = x._replace(values=channels_first(x.values)), y
        else:
            check_layout(x.location, x.values.shape[1:], config.example_shape)
            arrays[subset] = x._replace(values=x.values.reshape(-1, *config.example_shape)), y
    flat = {subset: _flatten_lazily(*x) for subset, (x, _) in arrays.items()}
    x, y = arrays[TRAIN]
    encoder = None
    if config.class_names is not None:
        encoder = LabelEncoder(config.class_names, accept_indices=True)
    elif config.task == "classification":
        found = class_keys(*y)[0]
        encoder = base.classes(config, found, y.location) if base else None
        encoder = encoder or fit_label_encoder(found, y.location, config.classes)
    rows = {
        subset: attach_labels(flat[subset], y, encoder, config.task)
        for subset, (_, y) in arrays.items()
    }
    for subset, (path, splits) in places.items():
        rows[subset] = attach_weights(rows[subset], read_weights(path, splits, len(flat[subset])))
    train = rows[TRAIN]
    for subset, other in rows.items():
        location = arrays[subset][0].location
        _, *shape = arrays[subset][0].values.shape
        reshaped = len(shape) == x.values.ndim - 1 and tuple(shape) != x.values.shape[1:]
        resized = other.x.shape[1] != train.x.shape[1] or other.y.shape[1:] != train.y.shape[1:]
        if reshaped or resized:
            raise DataError(f"{location}: example or target shape differs from {x.location}")
    pixels = config.rescale_pixels
    if pixels is None:
        pixels = looks_like_pixels(x.values)
        if pixels:
            echo(
                f"{x.location} looks like images: dividing by 255 unless data.rescale_pixels = false"
            )
    if encoder is not None:
        names = encoder.names
    elif config.task == "multilabel":
        names = columns
    else:
        names = ()
    return assemble(
        config.path.stem,
        config,
        train,
        rows.get(TEST),
        rows.get(VALIDATION),
        outputs=len(names) or train.y.shape[1],
        shape=tuple(int(n) for n in x.values.shape[1:]) or (1,),
        pixels=bool(pixels),
        base=base,
        class_names=() if names == tuple(map(str, range(len(names)))) else names,
        text_labels=y.values.dtype.kind in "US",
        array_targets=columns if config.task == "regression" else (),
    )


def _output_names(config: DataConfig, base: Pretrained | None) -> tuple[str, ...]:
    """Return the names of the label columns.

    They come from the pretrained model ``base`` if it has the same task and as many named outputs.
    Otherwise they come from the data file.
    """
    assert config.path is not None
    shape = array_shape(config.path, _array_names(config.path, [TRAIN], "xy")[1])
    if base and (base.schema.task, (len(base.schema.output_names),)) == (config.task, shape[1:]):
        return base.schema.output_names
    return _read_names(config.path)


def _read_names(path: Path) -> tuple[str, ...]:
    """Return the names in the array `Y_NAMES`, or nothing if the file lacks it."""
    if Y_NAMES not in array_names(path):
        return ()
    return tuple(_read(path, Y_NAMES).values.astype(str).ravel().tolist())


def order_columns(y: NamedArray, own: Sequence[str], names: Sequence[str]) -> NamedArray:
    """Put the columns of ``y``, which are named ``own``, in the order of ``names``.

    If either side has no names, the columns are matched by position.

    Raises:
        DataError: The names differ in more than their order, or do not fit ``y``.
    """
    if own and (y.values.shape[1:] != (len(own),) or len(set(own)) < len(own)):
        raise DataError(f"{y.location}: needs one distinct name for each of its columns")
    if not own or not names:
        return y
    if set(own) != set(names):
        found, expected = (join_first([*map(repr, one)]) for one in (own, names))
        raise DataError(
            f"{y.location} has the columns {found}, not {expected}: rename them, or pass them "
            "without names to match them by position"
        )
    return y._replace(values=y.values[:, [own.index(name) for name in names]])


def find_arrays(path: Path) -> dict[str, str]:
    """Map the canonical names (x, y, x_test, y_test, x_validation, y_validation) to a file's arrays.

    Features may be named x, data, images, features or inputs, and labels y, label(s) or target(s).
    Names are case-insensitive, and may have train, test or val as a prefix or suffix. The
    positional arrays of `numpy.savez`, arr_0 and arr_1, are x and y. Sample weights, w, are named
    sample_weight(s).

    Raises:
        DataError: Two arrays map to the same canonical name.
    """
    names = array_names(path)
    if sorted(names) in (["arr_0"], ["arr_0", "arr_1"]):
        return dict(zip("xy", sorted(names), strict=False))
    by_role: dict[str, str] = {}
    for aliases in _ARRAY_ALIASES:
        matches: dict[str, str] = {}
        for name in names:
            match = _ARRAY_NAME.fullmatch(name)
            if match is None or match[2].lower() not in aliases:
                continue
            suffix = SPLIT_NAMES[(match[1] or match[3] or "train").lower()]
            role = aliases[match[2].lower()] + suffix
            if role in matches:
                raise DataError(
                    f"{path}: arrays {matches[role]!r} and {name!r} are both read as {role}: "
                    "remove one of them"
                )
            matches[role] = name
        by_role = matches | by_role
    return by_role


def read_xy(
    path: Path, splits: Sequence[str], names: Sequence[str]
) -> tuple[NamedArray, NamedArray]:
    """Read the features and labels of the first of ``splits`` that the file contains.

    Named label columns are put in the order of ``names``; see `order_columns`.

    Raises:
        DataError: The features or the labels are missing. The message lists the file's arrays.
    """
    x, y = (_read(path, name) for name in _array_names(path, splits, "xy"))
    return x, order_columns(y, _read_names(path), names)


def read_weights(path: Path, splits: Sequence[str], rows: int) -> Floats | None:
    """Read and check the sample weights of the ``rows`` rows of `read_xy`, if the file has any."""
    by_role = find_arrays(path)
    name = by_role.get("w" + next(subset for subset in splits if f"x{subset}" in by_role))
    return check_weights(*_read(path, name), rows) if name else None


def check_weights(location: str, values: npt.NDArray[Any], rows: int) -> Floats:
    """Return an array of sample weights as float32 [rows], or raise `DataError` if it is invalid."""
    if values.shape != (rows,) or values.dtype.kind not in "buif":
        raise DataError(f"{location} is {values.dtype} {list(values.shape)}, not {rows:,} numbers")
    bad = invalid_weights(values.astype(np.float64))
    if bad.any():
        raise DataError(
            f"{location}, row {bad.argmax()}: has {values[bad][0]!s}, but a sample weight is a finite "
            "number of at least 0"
        )
    weights = values.astype(np.float32)
    if not weights.any():
        raise DataError(f"{location}: all sample weights are zero")
    return weights


def attach_weights(rows: Examples, weights: Floats | None) -> Examples:
    """Return the examples with the sample ``weights``, but without those whose weight is 0."""
    if weights is None:
        return rows
    kept = np.flatnonzero(weights)
    return Examples(RowView(rows.x, kept), rows.y[kept], weights[kept])


def read_x(path: Path, splits: Sequence[str]) -> NamedArray:
    """Read the features of the first of ``splits`` that an .npz file contains, without the labels."""
    return _read(path, _array_names(path, splits, "x")[0])


def read_y(path: Path) -> tuple[tuple[int, ...], NamedArray]:
    """Return the shape of an .npz file's training features, and its training labels."""
    x, y = _array_names(path, [TRAIN], "xy")
    return array_shape(path, x), _read(path, y)


def _read(path: Path, name: str) -> NamedArray:
    return NamedArray(f"{path}: array {name!r}", read_npz(path, [name])[name])


def _array_names(path: Path, splits: Sequence[str], kinds: str) -> list[str]:
    by_role = find_arrays(path)
    subset = next((subset for subset in splits if f"x{subset}" in by_role), splits[-1])
    for role in (f"{kind}{subset}" for kind in kinds):
        if role not in by_role:
            listed = join_first(array_names(path))
            raise DataError(
                f"{path}: no array {role!r} (found: {listed or 'none'}): save the features as x "
                "and the labels as y"
            )
    if subset != TRAIN and f"x{TRAIN}" in by_role and TRAIN in splits:
        echo(f"{path}: using array {by_role['x' + subset]!r} instead of {by_role['x']!r}")
    return [by_role[f"{kind}{subset}"] for kind in kinds]


def channels_first(x: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Convert NHWC images to NCHW; return any other array unchanged."""
    channel_counts = (1, 3, 4)
    if x.ndim == 4 and x.shape[3] in channel_counts and x.shape[1] not in channel_counts:
        return np.moveaxis(x, 3, 1)
    return x


def match_channel_order(x: npt.NDArray[Any], shape: tuple[int, ...]) -> npt.NDArray[Any]:
    """Convert NHWC images to NCHW if that gives a model's example ``shape``; else return ``x``."""
    converted = channels_first(x)
    return converted if converted.shape[1:] == shape else x


def check_layout(location: str, shape: tuple[int, ...], expected: tuple[int, ...]) -> None:
    """Raise `DataError` unless examples are flat or have the ``expected`` shape.

    Axes of length 1 are ignored in the comparison.
    """
    sizes, needed = ([size for size in one if size != 1] for one in (shape, expected))
    if sizes not in (needed, [math.prod(expected)]):
        raise DataError(
            f"{location} has examples of shape {list(shape)}, but the model expects {list(expected)}"
        )


def looks_like_pixels(x: npt.NDArray[Any]) -> bool:
    """Return True for 8-bit images: [rows, height, width, …] with integer values from 0 to 255.

    Arrays with a maximum below 128 are assumed to be measurements, such as counts.
    """
    if x.ndim < 3 or not 127 < x.max() <= 255 or x.min() < 0:
        return False
    return x.dtype.kind != "f" or all((part == np.floor(part)).all() for _, part in chunks(x))


def attach_labels(
    x: RawFeatures, y: NamedArray, encoder: LabelEncoder | None, task: Task = "classification"
) -> Examples:
    """Combine the features ``x`` and the labels ``y`` into `Examples`.

    In a classification, ``encoder`` converts the labels to class indices.

    Raises:
        DataError: The row counts differ, or a label is invalid or unknown.
    """
    if y.values.ndim < 1 or len(y.values) != len(x):
        raise DataError(
            f"{y.location} has shape {list(y.values.shape)}, but the features have {len(x)} rows"
        )
    if task == "multilabel":
        matrix = flatten_rows(*y)
        bad = (matrix != 0) & (matrix != 1)
        if bad.any():
            raise DataError(
                f"{y.location}, row {bad.any(axis=1).argmax()}: has {matrix[bad][0]!s}, but a "
                "multi-label classification needs 0 or 1"
            )
        return Examples(x, matrix.astype(np.uint8))
    if encoder is None:
        return Examples(x, flatten_rows(*y).astype(np.float64))
    keys, inverse = class_keys(*y)
    indices = [encoder.find(key) for key in keys]
    if None in indices:
        unknown = indices.index(None)
        row = int(np.flatnonzero(inverse == unknown)[0])
        raise DataError(
            f"{y.location}, row {row}: label {keys[unknown]} is not one of the "
            f"{len(encoder.names)} classes ({encoder.listed})"
        )
    return Examples(x, np.array(indices, np.int32)[inverse])


def flatten_rows(location: str, array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Validate an array and reshape it to [rows, values]; ``location`` names it in errors.

    Raises:
        DataError: The array is empty, or contains strings or a value that is not a finite float32.
    """
    _check_rows(location, array)
    return array.reshape(len(array), -1)


def _flatten_lazily(location: str, array: npt.NDArray[Any]) -> RawFeatures:
    """Validate and flatten an array like `flatten_rows`, but never copy all of it.

    Reshaping a transposed array would copy it, so such an array is wrapped in a `RowView`.
    """
    _check_rows(location, array)
    return array.reshape(len(array), -1) if array.flags.c_contiguous else RowView(array)


def _check_rows(location: str, array: npt.NDArray[Any]) -> None:
    if array.dtype.kind in "US":
        raise DataError(f"{location} contains strings, expected numbers")
    if array.ndim < 1 or not array.size:
        raise DataError(f"{location} has shape {list(array.shape)} and contains no rows")
    if array.dtype.kind != "f":
        return
    for start, part in chunks(array):
        fits = fits_float32(part)
        if not fits.all():
            row, *column = np.argwhere(~fits)[0].tolist()
            in_column = ""
            if column:
                index = column[0] if len(column) == 1 else column
                in_column = f", column {index}"
            raise DataError(
                f"{location}, row {start + row}{in_column}: {part[row, *column]!s} is not a finite "
                "float32"
            )


def class_keys(location: str, labels: npt.NDArray[Any]) -> _Factorized:
    """Return the distinct labels and each row's index into them; ``location`` names the array.

    Raises:
        DataError: The array is not [rows], or a label is missing or fractional.
    """
    if labels.ndim > 1 and labels.size != len(labels):
        raise DataError(
            f"{location} has shape {list(labels.shape)}, expected [rows]: if the labels are one-hot, "
            'save their argmax(axis=1); otherwise set data.task to "multilabel" or "regression"'
        )
    if labels.dtype.kind in "US":
        return _string_keys(location, labels.reshape(-1))
    if labels.dtype.kind == "f" and np.isnan(labels).any():
        raise DataError(f"{location}, row {np.isnan(labels).argmax()}: the label is missing")
    column = flatten_rows(location, labels)[:, 0]
    if labels.dtype.kind == "f" and (fractional := np.flatnonzero(column != np.floor(column))).size:
        raise DataError(
            f"{location}, row {fractional[0]}: label {column[fractional[0]]!s} is not an integer: "
            'set data.task = "regression" to predict numbers'
        )
    values, inverse = np.unique(column, return_inverse=True)
    return [int(value) for value in values], inverse


def _string_keys(location: str, labels: npt.NDArray[Any]) -> _Factorized:
    values, first, inverse = np.unique(labels, return_index=True, return_inverse=True)
    keys: list[LabelKey] = []
    for value, row in zip(values, first, strict=True):
        try:
            text = value.decode() if isinstance(value, bytes) else str(value)
            text.encode()
        except ValueError:
            raise DataError(f"{location}, row {row}: the label is not valid Unicode") from None
        if not text.strip():
            raise DataError(f"{location}, row {row}: the label is missing")
        keys.append(label_key(text))
    return keys, inverse
