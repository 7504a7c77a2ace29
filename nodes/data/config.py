"""The recipe's ``data`` section."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, Strict, model_validator

from paramserver.config.fields import parse_text
from paramserver.config.sections import FilePath, Fraction, Section, field_error
from paramserver.spec.run import MAX_EXAMPLES

Source = Literal[
    "digits", "iris", "mnist", "csv", "jsonl", "parquet", "npz", "images", "libsvm", "text"
]
Task = Literal["classification", "regression"]

Missing = Literal["error", "mean", "drop"]
Standardize = bool | Literal["min_max"]
Shifts = Literal["train", "all"]

SUFFIXES: dict[str, Source] = {
    **dict.fromkeys((".csv", ".tsv", ".tab", ".txt", ".data"), "csv"),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "jsonl"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    ".npz": "npz",
    **dict.fromkeys((".libsvm", ".svmlight", ".svm"), "libsvm"),
    "": "images",
}
FILES = frozenset((*SUFFIXES.values(), "text"))
"""The sources that are a person's own files."""
TEXT_VALIDATION = 0.1
"""The share of a text that validation uses unless it is given."""
UNSUPPORTED_SUFFIXES = {
    **dict.fromkeys((".xlsx", ".xlsm", ".xls"), "an Excel workbook: save it as CSV"),
    ".ods": "a spreadsheet: save it as CSV",
    ".zip": "a zip archive: unpack it",
}
"""What files are that hold data and cannot be read, and what to do, by suffix."""
PACKED = (".gz", ".bz2", ".xz")
PATH_KEYS = ("path", "root", "test_path", "validation_path")
"""The keys that say where the data lie."""


def _label(value: object) -> object:
    if isinstance(value, bool) or not isinstance(value, str | int) or value == "":
        raise ValueError(f"must be a column's name or its index from 0, not {value!r}")
    return value


def _header(value: object) -> object:
    if value != "auto" and not isinstance(value, bool):
        raise ValueError(f'must be true, false or "auto", not {value!r}')
    return value


def _standardize(value: object) -> object:
    if value != "min_max" and not isinstance(value, bool):
        raise ValueError(f'must be true, false or "min_max", not {value!r}')
    return value


def _columns(value: object) -> object:
    """Take one column for a list of them, and a text with commas for several."""
    if isinstance(value, str):
        value = [parse_column(name.strip()) for name in value.split(",")]
    return tuple(map(_label, value if isinstance(value, list | tuple) else [value]))


def _encoding(value: object) -> object:
    try:
        "".encode(value if isinstance(value, str) else "")
    except (LookupError, ValueError):
        raise ValueError(
            f'must be the name of an encoding, such as "cp1252", not {value!r}'
        ) from None
    return value


def _delimiter(value: object) -> object:
    value = {"tab": "\t", "\\t": "\t"}.get(str(value), value)
    if not isinstance(value, str) or len(value) != 1 or value in '"\r\n':
        raise ValueError(f'must be one character, such as ";" or "\\t", not {value!r}')
    return value


def infer_source(path: Path) -> Source | None:
    """Return the source that a file's name stands for, None if it stands for none.

    Text may be packed: rows.csv.gz is CSV.
    """
    if path.suffix.lower() in PACKED:
        found = SUFFIXES.get(Path(path.stem).suffix.lower())
        return found if found in ("csv", "jsonl", "libsvm") else None
    return SUFFIXES.get(path.suffix.lower())


def parse_column(text: str) -> str | int:
    """Return the column that a text of the command line names: by its index, or by name."""
    return int(text) if text.removeprefix("-").isdecimal() else text


def drop_columns_option(columns: Iterable[str | int]) -> str:
    """Return the option that leaves columns out, as a person types it in a shell."""
    wanted = tuple(dict.fromkeys(columns))
    text = ",".join(map(str, wanted))
    try:
        plain = _columns(parse_text(text)) == wanted
    except ValueError:
        plain = False
    if not plain:  # a name has a comma, or could be a number
        text = json.dumps(wanted, ensure_ascii=False)
    return f"--set {shlex.quote(f'data.drop={text}')}"


def dataset_name(path: Path) -> str:
    """Return what a data set is called by its file: "rows" for rows.csv.gz."""
    return Path(path.stem).stem if path.suffix.lower() in PACKED else path.stem


Names = Annotated[tuple[str | int, ...], BeforeValidator(_columns)]


def _size(value: object) -> object:
    """Take one number for both directions."""
    if isinstance(value, int) and not isinstance(value, bool):
        return (value, value)
    if isinstance(value, list | tuple) and len(value) == 2:
        return tuple(value)
    raise ValueError(f"must be a number of pixels, or [height, width], not {value!r}")


Side = Annotated[int, Field(gt=0, le=1 << 12)]
Size = Annotated[tuple[Side, Side], Strict(False), BeforeValidator(_size)]
"""Height and width."""


class DataConfig(Section):
    """What to train on.

    ``source`` is one of the data sets known by name, or what ``path`` is: by its suffix unless given,
    and without one a folder of images. ``path`` is the user's own file or folder, for "mnist" that of
    its four files.
    ``root`` is a folder with data sets by name, as the variable PARAMSERVER_DATA names it. Files that
    are not in the current folder are looked for there.

    For files: ``label`` is the label's column by name or index (negative from the end), ``header``
    whether a CSV's first line names the columns, ``classes`` how many there are (counted unless
    given), ``test_path`` a file of test rows, or ``test`` the share of rows to hold out. Of the
    rows left to train on, ``validation`` is the share to watch training by (none unless given), or
    ``validation_path`` a file of such rows, for "mnist" a folder or file of images with its labels.
    Which rows are held out depends on ``split_seed`` alone.
    ``standardize`` brings each feature to mean 0 and variance 1 over the training rows, or with
    "min_max" to 0..1, and ``standardize_target`` the numbers that a regression learns; predictions
    are in the target's own units all the same. ``pixels`` are divided by 255 instead; unless given,
    these are images whose numbers are whole, from 0 to 255, and not all below 128. ``image_size`` is
    the height and width to which all images of a folder are brought. ``shifts`` adds each image moved
    by one pixel up, down, left and right: "train" those to train on, "all" those of validation and
    test too. With ``reproduce`` a model learns the features themselves instead of the labels, as
    autoencoders do.

    For tables: ``columns`` are the features, all but the label unless given, and ``drop`` columns to
    leave out, both by name or index. ``missing`` says what an empty cell is: an error ("error"), its
    column's "mean" (in a column of texts, no category), or a reason to leave out ("drop") its row. A
    CSV's ``delimiter`` and the ``decimal`` mark of its numbers, a point or a comma, are found, and its
    ``encoding`` is UTF-8 or what its byte order mark says, unless they are given.

    For the source "text", which learns to continue a text: an example is ``context`` characters (64
    unless given), and an epoch has ``windows`` of them, as many as lie side by side unless given. The
    last ``validation`` share of the text is held out, a tenth unless given, and behind it that of
    ``test``, by default none.
    """

    source: Source | None = None
    path: FilePath | None = None
    root: FilePath | None = None
    label: Annotated[str | int, BeforeValidator(_label)] = -1
    header: Annotated[bool | Literal["auto"], BeforeValidator(_header)] = "auto"
    classes: Annotated[int, Field(gt=1, le=65536)] | None = None
    test: Fraction = 0.2
    test_path: FilePath | None = None
    validation: Fraction = 0.0
    validation_path: FilePath | None = None
    split_seed: Annotated[int, Field(ge=0, lt=1 << 63)] = 0
    standardize: Annotated[Standardize, BeforeValidator(_standardize)] = True
    rescale_pixels: bool | None = None
    image_size: Size | None = None
    shift_augmentation: Shifts | None = None
    reconstruct: bool = False
    columns: Names | None = None
    drop: Names = ()
    missing: Missing = "error"
    delimiter: Annotated[str, BeforeValidator(_delimiter)] | None = None
    decimal: Literal[".", ","] | None = None
    encoding: Annotated[str, BeforeValidator(_encoding)] | None = None
    standardize_target: bool = True
    context_length: Annotated[int, Field(gt=0, le=1 << 16)] | None = None
    windows_per_epoch: Annotated[int, Field(gt=0, le=MAX_EXAMPLES)] | None = None
    task: Task = "classification"

    @model_validator(mode="after")
    def _check(self) -> DataConfig:
        self._check_path()
        if self.kind == "text":
            self._set_default("test", 0.0)
            if self.validation_path is None:
                self._set_default("validation", TEXT_VALIDATION)
            if self.test + self.validation >= 1:
                raise field_error("validation", "leaves no text to train on beside data.test")
        if self.test_path is not None and self.kind not in FILES:
            raise field_error("test_path", f"{self.kind} has its own test rows")
        if self.validation_path is not None:
            if self.validation:
                raise field_error(
                    "validation", "give either validation or validation_path, not both"
                )
            if self.kind in ("digits", "iris"):
                raise field_error(
                    "validation_path",
                    f"{self.kind} comes with the package: set data.validation to hold out rows",
                )
        if self.task == "regression":
            if self.kind not in FILES or self.kind in ("images", "text"):
                raise field_error("task", f"{self.kind} is for classification")
            if self.classes is not None:
                raise field_error("classes", "must be left out where data.task is regression")
        if self.kind == "images" and self.rescale_pixels is False:
            raise field_error("rescale_pixels", "must be left out where the data are images")
        if self.kind != "images" and self.image_size is not None:
            raise field_error("image_size", f"is for a folder of images, not for {self.kind}")
        for key in ("context_length", "windows_per_epoch"):
            if self.kind != "text" and getattr(self, key) is not None:
                raise field_error(key, f'is for data.source = "text", not for {self.kind}')
        return self

    def _check_path(self) -> None:
        """Raise the fault of a path that is missing, or that no source reads."""
        if self.path is None:
            if self.source is None:
                raise field_error(
                    "path", "missing: name a file or a folder of images, or give data.source"
                )
            if self.source in FILES and self.source != "text":
                raise field_error(
                    "path", f'missing: data.source "{self.source}" reads a file or folder'
                )
        elif self.source is None and (other := UNSUPPORTED_SUFFIXES.get(self.path.suffix.lower())):
            raise field_error("path", f"{self.path.name} is {other}")
        elif self.source is None and infer_source(self.path) is None:
            raise field_error(
                "path",
                f"{self.path.name} has none of the suffixes {', '.join(filter(None, SUFFIXES))}: give "
                "data.source to say what it is",
            )
        elif self.source in ("digits", "iris"):
            raise field_error(
                "path",
                f"{self.source} comes with the package and is read from no file: "
                'set data.source to "csv" or another for one of your own',
            )

    @property
    def kind(self) -> Source:
        """The source, by the path's suffix unless it is given."""
        if self.source is not None:
            return self.source
        found = infer_source(self.path) if self.path is not None else None
        assert found is not None  # the validator has seen to it
        return found
