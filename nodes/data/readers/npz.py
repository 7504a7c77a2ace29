"""An .npz file as a data set, with errors that name array and row."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from nodes.data.assemble import Examples, assemble, fits_float32, split
from nodes.data.config import DataConfig
from nodes.data.dataset import Dataset
from nodes.data.label_encoding import Key, LabelEncoder, key_of, number_classes
from nodes.data.readers.numpy_files import array_names, read_npz
from nodes.errors import DataError
from paramserver.base.wording import echo

TRAIN, TEST, VALIDATION = "", "_test", "_validation"
"""The parts of a data set, by what follows x and y in the roles of their arrays."""
MAX_LISTED = 10

PARTS = {"train": TRAIN, "test": TEST} | dict.fromkeys(("val", "valid", "validation"), VALIDATION)
"""What people call them."""

_NAME = re.compile(rf"(?:({'|'.join(PARTS)})_?)?(\w+?)(?:_?({'|'.join(PARTS)}))?", re.IGNORECASE)
_WORDS = (
    {"x": "x", "y": "y"},
    dict.fromkeys(("data", "images", "features", "inputs"), "x")
    | dict.fromkeys(("label", "labels", "target", "targets"), "y"),
)
"""What arrays are called; the first words win over the others."""


class Named(NamedTuple):
    """An array, and what errors call it."""

    what: str
    values: npt.NDArray[Any]


def load_npz(config: DataConfig) -> Dataset:
    """Read features and labels, and those of test and validation rows if there are any.

    `find_arrays` says by which names. Features are [rows, …] numbers, made flat, with the channels of
    images before height and width. Labels are [rows] of whole numbers or text in a classification,
    [rows] or [rows, targets] numbers in a regression. ``data.test_path`` and ``data.validation_path``
    name files of their own. Raises DataError, one line that names file, array and row.
    """
    assert config.path is not None
    there = {role[1:] for role in find_arrays(config.path)}
    given = {TRAIN: read_xy(config.path, [TRAIN])}
    for part, path in ((TEST, config.test_path), (VALIDATION, config.validation_path)):
        if path is not None:
            given[part] = read_xy(path, [part, TRAIN])
        elif part in there:
            given[part] = read_xy(config.path, [part])
    given = {part: (Named(x.what, channels_first(x.values)), y) for part, (x, y) in given.items()}
    flat = {part: flat_rows(*x) for part, (x, _) in given.items()}
    x, y = given[TRAIN]
    codes = None
    if config.task == "classification":
        codes = number_classes(class_keys(*y)[0], y.what, config.classes)
    rows = {part: labelled(flat[part], y, codes) for part, (_, y) in given.items()}
    train = rows[TRAIN]
    for part, other in rows.items():
        what, (_, *shape) = given[part][0].what, given[part][0].values.shape
        turned = len(shape) == x.values.ndim - 1 and tuple(shape) != x.values.shape[1:]
        if turned or other.x.shape[1] != train.x.shape[1] or other.y.shape[1:] != train.y.shape[1:]:
            raise DataError(f"{what}: its rows have another shape than {x.what}")
    if TEST not in rows:
        train, rows[TEST] = split(train, config.task, config.test, seed=config.split_seed)
    pixels = config.rescale_pixels if config.rescale_pixels is not None else holds_pixels(x.values)
    if pixels and config.rescale_pixels is None:
        echo(f"{x.what} holds pixels: they are divided by 255, unless data.rescale_pixels = false")
    names = codes.names if codes is not None else ()
    data = assemble(
        config.path.stem,
        config.task,
        train,
        rows[TEST],
        outputs=len(names) or train.y.shape[1],
        shape=tuple(int(n) for n in x.values.shape[1:]) or (1,),
        pixels=pixels,
        standardize=config.standardize,
        split_seed=config.split_seed,
        class_names=() if names == tuple(map(str, range(len(names)))) else names,
        validation=rows.get(VALIDATION, config.validation),
    )
    return replace(data, schema=replace(data.schema, text_labels=y.values.dtype.kind in "US"))


def find_arrays(path: Path) -> dict[str, str]:
    """Return the names of a file's arrays by role: x, y, x_test, y_test, x_validation, y_validation.

    Features may be called x, data, images, features or inputs, labels y, labels or targets, in any
    case, with train, test or val before or after it. If numpy.savez was given one or two arrays
    without names, the first is the features. Raises DataError if two names mean the same.
    """
    names = array_names(path)
    if sorted(names) in (["arr_0"], ["arr_0", "arr_1"]):
        return dict(zip("xy", sorted(names), strict=False))
    found: dict[str, str] = {}
    for words in _WORDS:
        mine: dict[str, str] = {}
        for name in names:
            match = _NAME.fullmatch(name)
            if match is None or match[2].lower() not in words:
                continue
            role = words[match[2].lower()] + PARTS[(match[1] or match[3] or "train").lower()]
            if role in mine:
                raise DataError(
                    f"{path}: arrays {mine[role]!r} and {name!r} are the same by their names: "
                    "leave one out of the file"
                )
            mine[role] = name
        found = mine | found
    return found


def read_xy(path: Path, parts: Sequence[str]) -> tuple[Named, Named]:
    """Read features and labels of the first of ``parts`` that a file has.

    Raises DataError, one line that names the arrays that are there, if one of the two is missing.
    """
    x, y = _read(path, parts, "xy")
    return x, y


def read_x(path: Path, parts: Sequence[str]) -> Named:
    """Read features only; see `read_xy`."""
    return _read(path, parts, "x")[0]


def _read(path: Path, parts: Sequence[str], kinds: str) -> list[Named]:
    found = find_arrays(path)
    part = next((part for part in parts if f"x{part}" in found), parts[-1])
    for role in (f"{kind}{part}" for kind in kinds):
        if role not in found:
            there = array_names(path)
            listed = ", ".join(there[:MAX_LISTED]) + (", …" if len(there) > MAX_LISTED else "")
            raise DataError(
                f"{path}: no array {role!r} in it, but {listed or 'none'}: save features as x and "
                "labels as y"
            )
    if part != TRAIN and f"x{TRAIN}" in found and TRAIN in parts:
        echo(f"{path}: array {found[f'x{part}']!r} is taken, not {found['x']!r}")
    names = [found[f"{kind}{part}"] for kind in kinds]
    arrays = read_npz(path, names)
    return [Named(f"{path}: array {name!r}", arrays[name]) for name in names]


def channels_first(x: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return images of [height, width, channels] as [channels, height, width], others as they are."""
    colours = (1, 3, 4)
    if x.ndim == 4 and x.shape[3] in colours and x.shape[1] not in colours:
        return np.moveaxis(x, 3, 1)
    return x


def as_trained(x: npt.NDArray[Any], shape: tuple[int, ...]) -> npt.NDArray[Any]:
    """Return images with their channels first if that is the ``shape`` of a model's examples."""
    turned = channels_first(x)
    return turned if turned.shape[1:] == shape else x


def holds_pixels(x: npt.NDArray[Any]) -> bool:
    """Return True if these are images of 8 bits: [rows, height, width, …] of whole numbers to 255.

    Images that use only the lower half of the range are taken for measurements, such as counts.
    """
    if x.ndim < 3 or not 127 < x.max() <= 255 or x.min() < 0:
        return False
    return x.dtype.kind != "f" or bool((x == np.floor(x)).all())


def labelled(x: npt.NDArray[Any], y: Named, codes: LabelEncoder | None) -> Examples:
    """Return checked features with labels as ``codes`` number them, or with targets if it is None.

    Raises DataError, one line with array and row, if a label does not fit.
    """
    if y.values.ndim < 1 or len(y.values) != len(x):
        raise DataError(
            f"{y.what} is {list(y.values.shape)}, but there are {len(x)} rows of features"
        )
    if codes is None:
        return Examples(x, flat_rows(*y).astype(np.float32))
    keys, places = class_keys(*y)
    numbers = [codes.find(key) for key in keys]
    if None in numbers:
        unknown = numbers.index(None)
        row = int(np.flatnonzero(places == unknown)[0])
        raise DataError(
            f"{y.what}, row {row}: label {keys[unknown]} is none of the {len(codes.names)} classes "
            f"({codes.listed})"
        )
    return Examples(x, np.array(numbers, np.int32)[places])


def flat_rows(what: str, array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return an array as [rows, numbers], checked; ``what`` names it in errors.

    Raises DataError if it holds text, no rows, or a number that is no finite float32.
    """
    if array.dtype.kind in "US":
        raise DataError(f"{what} holds text, not numbers")
    if array.ndim < 1 or not array.size:
        raise DataError(f"{what} is {list(array.shape)}: it holds no rows")
    fits = fits_float32(array) if array.dtype.kind == "f" else None
    if fits is not None and not fits.all():
        row, *column = np.argwhere(~fits)[0].tolist()
        place = f", column {column[0] if len(column) == 1 else column}" if column else ""
        raise DataError(
            f"{what}, row {row}{place}: {array[row, *column]!s} is not a finite float32"
        )
    return array.reshape(len(array), -1)


def class_keys(what: str, labels: npt.NDArray[Any]) -> tuple[list[Key], npt.NDArray[np.intp]]:
    """Return the distinct classes of an array of labels, and the index of each row's among them.

    ``what`` names the array in errors. Raises DataError if it is not [rows], or a label is missing or
    no class.
    """
    if labels.ndim > 1 and labels.size != len(labels):
        raise DataError(
            f"{what} is {list(labels.shape)}, not [rows]: if each row has a 1 at its class, save its "
            "argmax(axis=1)"
        )
    if labels.dtype.kind in "US":
        return _text_keys(what, labels.reshape(-1))
    if labels.dtype.kind == "f" and np.isnan(labels).any():
        raise DataError(f"{what}, row {np.argwhere(np.isnan(labels))[0][0]}: the label is missing")
    column = flat_rows(what, labels)[:, 0]
    if labels.dtype.kind == "f" and (broken := np.flatnonzero(column != np.floor(column))).size:
        raise DataError(
            f"{what}, row {broken[0]}: {column[broken[0]]!s} is no class: "
            'set data.task = "regression" to predict numbers'
        )
    values, places = np.unique(column, return_inverse=True)
    return [int(value) for value in values], places


def _text_keys(what: str, labels: npt.NDArray[Any]) -> tuple[list[Key], npt.NDArray[np.intp]]:
    values, first, places = np.unique(labels, return_index=True, return_inverse=True)
    keys: list[Key] = []
    for value, row in zip(values, first, strict=True):
        try:
            text = value.decode() if isinstance(value, bytes) else str(value)
            text.encode()
        except ValueError:
            raise DataError(f"{what}, row {row}: the label is no valid text") from None
        if not text.strip():
            raise DataError(f"{what}, row {row}: the label is missing")
        keys.append(key_of(text))
    return keys, places
