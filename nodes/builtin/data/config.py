"""The recipe's ``data`` section."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, BeforeValidator, Field, Strict, model_validator

from nodes.builtin.data.label_encoding import label_key
from nodes.builtin.data.paths import is_pattern, pattern_root, sample_parts
from nodes.builtin.data.pipeline.config import Direction, Size, StepConfig
from paramserver.checkpoint import ObjectUrl, parse_location
from paramserver.config import MAX_EXAMPLES, FilePath, Fraction, Section, field_error, parse_text

SourceFormat = Literal[
    "digits", "iris", "mnist", "csv", "jsonl", "parquet", "npz", "images", "libsvm", "text"
]
Task = Literal["classification", "regression", "multilabel"]
LabelColumns = str | int | tuple[str | int, ...]
"""A label column by name or index, or several."""

MissingPolicy = Literal["impute", "error", "drop"]
Standardize = bool | Literal["min_max"]
ShiftSplits = Literal["train", "all"]

SUFFIXES: dict[str, SourceFormat] = {
    **dict.fromkeys((".csv", ".tsv", ".tab", ".txt", ".data"), "csv"),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "jsonl"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    ".npz": "npz",
    **dict.fromkeys((".libsvm", ".svmlight", ".svm"), "libsvm"),
    "": "images",
}
TABULAR_FORMATS = ("csv", "jsonl", "parquet", "libsvm")
FILE_SOURCES = frozenset((*SUFFIXES.values(), "text"))
"""The sources that read the user's own files, as opposed to built-in datasets."""
TEXT_VALIDATION_FRACTION = 0.1
"""The default of `data.validation` for text."""
UNSUPPORTED_SUFFIXES = {
    **dict.fromkeys((".xlsx", ".xlsm", ".xls"), "an Excel workbook: save it as CSV"),
    ".ods": "a spreadsheet: save it as CSV",
    ".zip": "a zip archive: extract it",
    ".keras": "a Keras model: convert it with `paramserver import`",
    **dict.fromkeys(
        (".h5", ".hdf5"),
        "an HDF5 file: convert a Keras model with `paramserver import`, or save arrays as .npz",
    ),
}
"""Suffixes of unsupported data formats, each with a description and advice for the user."""
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz")
SOURCE_KEYS = ("path", "test_path", "validation_path")
"""The `DataConfig` keys that name data, by a path or by an object store's URL."""
PATH_KEYS = (*SOURCE_KEYS, "root")
"""The `DataConfig` keys that hold paths."""


def _label(value: object) -> object:
    if isinstance(value, bool) or not isinstance(value, str | int) or value == "":
        raise ValueError(f"must be a column name or a zero-based index, not {value!r}")
    return value


def _labels(value: object) -> object:
    """Normalize a list of label columns to a tuple, or to its only column."""
    if not isinstance(value, list | tuple) or not value:
        return _label(value)
    return tuple(map(_label, value)) if len(value) > 1 else _label(value[0])


def _header(value: object) -> object:
    if value != "auto" and not isinstance(value, bool):
        raise ValueError(f'must be true, false or "auto", not {value!r}')
    return value


def _standardize(value: object) -> object:
    if value != "min_max" and not isinstance(value, bool):
        raise ValueError(f'must be true, false or "min_max", not {value!r}')
    return value


def _columns(value: object) -> object:
    """Normalize a single column, a comma-separated string or a list to a tuple of columns."""
    if isinstance(value, str):
        value = [parse_column(name.strip()) for name in value.split(",")]
    return tuple(map(_label, value if isinstance(value, list | tuple) else [value]))


def _encoding(value: object) -> object:
    try:
        "".encode(value if isinstance(value, str) else "")
    except LookupError, ValueError:
        raise ValueError(
            f'must be the name of an encoding, such as "cp1252", not {value!r}'
        ) from None
    return value


def _delimiter(value: object) -> object:
    value = {"tab": "\t", "\\t": "\t"}.get(str(value), value)
    if not isinstance(value, str) or len(value) != 1 or value in '"\r\n':
        raise ValueError(f'must be one character, such as ";" or "\\t", not {value!r}')
    return value


def infer_source(path: Path) -> SourceFormat | None:
    """Return the `data.source` implied by a path's suffix, or None if the suffix is unknown.

    Text formats may be compressed: rows.csv.gz is CSV. A folder or a glob pattern that holds only
    tabular files of one format has that format.
    """
    source = _source_by_suffix(path)
    if source not in TABULAR_FORMATS:
        sources = {_source_by_suffix(part) for part in sample_parts(path)}
        if len(sources) == 1 and sources <= set(TABULAR_FORMATS):
            return sources.pop()
    return source


def _source_by_suffix(path: Path) -> SourceFormat | None:
    if path.suffix.lower() in COMPRESSED_SUFFIXES:
        source = SUFFIXES.get(Path(path.stem).suffix.lower())
        return source if source in ("csv", "jsonl", "libsvm") else None
    return SUFFIXES.get(path.suffix.lower())


def parse_column(text: str) -> str | int:
    """Parse a command-line column argument: an index if it is an integer, otherwise a name."""
    return int(text) if text.removeprefix("-").isdecimal() else text


def parse_labels(given: str | Sequence[str]) -> LabelColumns:
    """Parse the value of `--label`, or its values if it was repeated; see `parse_column`."""
    columns = tuple(map(parse_column, [given] if isinstance(given, str) else given))
    return columns if len(columns) > 1 else columns[0]


def drop_columns_option(columns: Iterable[str | int]) -> str:
    """Return the shell-quoted `--set data.drop=...` option that drops ``columns``."""
    unique = tuple(dict.fromkeys(columns))
    text = ",".join(map(str, unique))
    try:
        round_trips = _columns(parse_text(text)) == unique
    except ValueError:
        round_trips = False
    if not round_trips:  # a name contains a comma or would parse as another type
        text = json.dumps(unique, ensure_ascii=False)
    return f"--set {shlex.quote(f'data.drop={text}')}"


def dataset_name(path: Path) -> str:
    """Return a dataset's name from its path, such as "rows" for rows.csv.gz."""
    if is_pattern(path):
        return pattern_root(path).absolute().name or "data"
    return Path(path.stem).stem if path.suffix.lower() in COMPRESSED_SUFFIXES else path.stem


Location = Annotated[FilePath, AfterValidator(parse_location)]
ColumnKey = Annotated[str | int, BeforeValidator(_label)]
ColumnList = Annotated[tuple[str | int, ...], BeforeValidator(_columns)]


class AugmentConfig(Section):
    """`data.augment`: random changes to each training image, drawn anew in every epoch.

    They depend only on the seed, the epoch and the example. Validation, test and prediction see
    unchanged images.

    Attributes:
        flip: Mirror half of the images: `"horizontal"`, `"vertical"`, or `"both"` independently.
        shift: Move each image by up to this many pixels in each direction, repeating its edge.
        crop: Cut out a window with at least this fraction of the area, and scale it up to the
            image's size.
    """

    flip: Direction | None = None
    shift: Annotated[int, Field(ge=0, le=1 << 12)] = 0
    crop: Annotated[float, Field(gt=0, le=1)] = 1.0


class DataConfig(Section):
    """The `data` section of a recipe: what to train on, and how to split and preprocess it.

    Set `path`, `source` or both. Preprocessing is fitted on the training split only, and is stored
    in the model file so that prediction applies the same steps.

    Attributes:
        source: A built-in dataset (`"digits"`, `"iris"`, `"mnist"`) or the format of `path`
            (`"csv"`, `"jsonl"`, `"parquet"`, `"libsvm"`, `"npz"`, `"images"`, `"text"`). By default
            it is inferred from the suffix of `path`; no suffix means `"images"`.
        path: The data file or directory. Tabular data can also be a glob pattern or a folder of parts.
            For `"images"`, a directory with one subdirectory of images or videos per
            class. For `"mnist"`, the directory with its four files; by default they are downloaded.
            For `"text"`, a file or a directory of `.txt` files; by default Tiny Shakespeare is
            downloaded. This and the other paths may be in an object store: `s3://bucket/key`.
        root: A directory to search for relative paths that are not in the current directory. Also
            set by the environment variable `PARAMSERVER_DATA`.
        sql: A SELECT statement, in DuckDB's dialect, whose result is the data to train on. The query
            refers to the data in `path` (and in `test_path` and `validation_path`) by the table name
            `data`, and to other files by their quoted paths. It runs only on the machine where training
            is started.
        label: The label column of tabular data, by name or zero-based index. Negative indices count
            from the end. A list of columns gives several regression targets, or the 0/1 columns of a
            multi-label classification.
        sample_weight: A column of tabular data with each row's weight in the loss and in the metrics.
            It is never a feature. In an .npz file, name the array `sample_weight` instead.
        header: Whether the first line of a CSV file has the column names. `"auto"` detects it.
        classes: The number of classes; by default the number of distinct training labels. If set,
            integer labels are used as class indices.
        class_names: The classes of tabular data or of an `.npz` file, in the order of the model's
            outputs. By default they are the sorted labels. A label may also be an index into them.
        example_shape: The shape of one example that a pretrained model expects. Arrays must have
            it or be flat, and channels-last images are not transposed.
        test: The fraction of rows to hold out for testing, stratified by class. Ignored if the data
            has its own test split. For text, the end of the text is held out, and the default is 0.
        test_path: A separate file or directory with the test split.
        validation: The fraction of the remaining training rows to hold out for validation. For
            text, a fraction of the whole text, just before the test split; the default is then 0.1.
        validation_path: A separate file or directory with the validation split. It cannot be combined
            with `validation`. For `"mnist"`, an IDX image file or its directory.
        split_seed: The seed of the test and validation splits. It is independent of the run's seed,
            so that runs are compared on the same rows.
        split_by_time: A column of dates or numbers in tabular data. The latest rows are then the test
            split and those before them the validation split, instead of random rows. Rows with equal
            times are in the same split.
        split_by_group: A column of tabular data, such as a patient's ID. All rows with the same value
            are then in the same split. The column is not a feature, unless `columns` or a step of
            `pipeline` names it, or the model in `model.weights` reads it.
        standardize: `true` scales each feature to mean 0 and variance 1, `"min_max"` to the range 0
            to 1, and `false` leaves it unchanged. One-hot features are never scaled.
        rescale_pixels: Divide the features by 255 (`"digits"`: by 16) instead of standardizing
            them. By default this applies to the built-in images, and to `.npz` arrays of images with
            integer values from 0 to 255 and a maximum above 127.
        image_size: Resize all images of a directory to `[height, width]`, or to a square. By
            default, to their median size, scaled down to at most 4,096 pixels.
        augment: Random flips, shifts and crops of the training images. See `AugmentConfig`.
        shift_augmentation: Add four copies of each image, shifted by one pixel up, down, left and
            right. `"train"` augments the training split, `"all"` every split.
        reconstruct: Use the preprocessed features as regression targets instead of the labels, to
            train an autoencoder.
        columns: The feature columns of tabular data, by name or index. By default all but the label.
        drop: Columns of tabular data to exclude, by name or index.
        pipeline: The preprocessing steps, in order. Columns that they leave unencoded get default
            steps for their type.
        sparse: Turn the data's categories, text and sparse rows into ids for a sparse model, instead of
            features from vocabularies of bounded size. By default true if the model has a sparse layer;
            without a model, it is chosen from the data.
        missing: What to do with missing values in tabular data. `"impute"` leaves them to the pipeline,
            `"error"` rejects the file, and `"drop"` leaves out the row, also if its label is missing.
        on_error: What to do with malformed rows, invalid values and unreadable files. `"error"`
            rejects the data and lists the bad files; `"skip"` leaves them out and says how many.
            It also skips absurd regression labels.
        delimiter: The CSV field delimiter. By default it is detected.
        decimal: The CSV decimal separator, `"."` or `","`. By default the file's numbers must show it.
        encoding: The encoding of a text file that has no byte order mark. By default it is UTF-8, or
            Windows-1252 if the first line that is not ASCII is not valid UTF-8.
        standardize_target: Train on regression targets scaled to mean 0 and variance 1. Predictions
            are always in the original units.
        context_length: For text, the number of characters per example; by default 64.
        windows_per_epoch: For text, the number of examples sampled per epoch. By default the length
            of the training text divided by `context_length`.
        task: `"classification"`, `"regression"`, or `"multilabel"` if a row has any number of classes.

    Examples:
        ```toml
        [data]
        path = "houses.csv"
        label = "price"
        task = "regression"
        drop = ["id"]
        validation = 0.1
        ```
    """

    UNSCALED: ClassVar[dict[str, bool]] = dict.fromkeys(
        ("standardize", "rescale_pixels", "standardize_target"), False
    )
    """The keys with which features and targets reach the model unchanged."""

    source: SourceFormat | None = None
    path: Location | None = None
    root: FilePath | None = None
    sql: Annotated[str, Field(min_length=1)] | None = None
    label: Annotated[LabelColumns, BeforeValidator(_labels)] = -1
    header: Annotated[bool | Literal["auto"], BeforeValidator(_header)] = "auto"
    classes: Annotated[int, Field(gt=1, le=65536)] | None = None
    class_names: Annotated[tuple[str, ...], Strict(False), Field(min_length=2)] | None = None
    example_shape: Annotated[tuple[Annotated[int, Field(gt=0)], ...], Strict(False)] | None = None
    test: Fraction = 0.2
    test_path: Location | None = None
    validation: Fraction = 0.0
    validation_path: Location | None = None
    split_seed: Annotated[int, Field(ge=0, lt=1 << 63)] = 0
    sample_weight: ColumnKey | None = None
    split_by_time: ColumnKey | None = None
    split_by_group: ColumnKey | None = None
    standardize: Annotated[Standardize, BeforeValidator(_standardize)] = True
    rescale_pixels: bool | None = None
    image_size: Size | None = None
    augment: AugmentConfig = Field(default_factory=AugmentConfig)
    shift_augmentation: ShiftSplits | None = None
    reconstruct: bool = False
    columns: ColumnList | None = None
    drop: ColumnList = ()
    pipeline: Annotated[tuple[StepConfig, ...], Strict(False)] = ()
    sparse: bool = False
    missing: MissingPolicy = "impute"
    on_error: Literal["error", "skip"] = "error"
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
        if self.needs_listing:
            return self  # `load_recipe` sets the source, and validates again
        if self.path is not None and self.kind != _source_by_suffix(self.path):
            self._set_default("source", self.kind)  # peers cannot look into the folder
        for key in ("sql", "sample_weight", "split_by_time", "split_by_group"):
            if getattr(self, key) is not None and self.kind not in TABULAR_FORMATS:
                raise field_error(key, f"applies only to tabular data, not {self.kind}")
        if self.split_by_time is not None and self.split_by_group is not None:
            raise field_error("split_by_group", "cannot be combined with data.split_by_time")
        if self.sparse and self.kind not in TABULAR_FORMATS:
            raise field_error("sparse", f"applies only to tabular data, not {self.kind}")
        if self.kind == "text":
            self._set_default("test", 0.0)
            if self.validation_path is None:
                self._set_default("validation", TEXT_VALIDATION_FRACTION)
            if self.test + self.validation >= 1:
                raise field_error("validation", "must be less than 1 - data.test")
        if self.test_path is not None and self.kind not in FILE_SOURCES:
            raise field_error("test_path", f"is not supported for the built-in dataset {self.kind}")
        if self.validation_path is not None:
            if self.validation:
                raise field_error("validation", "cannot be combined with data.validation_path")
            if self.kind in ("digits", "iris"):
                raise field_error(
                    "validation_path", f"is not supported for {self.kind}: set data.validation"
                )
        if self.task != "classification" and self.kind not in (*TABULAR_FORMATS, "npz"):
            raise field_error("task", f"{self.kind} supports only classification")
        if self.task == "regression" and self.classes is not None:
            raise field_error("classes", "must not be set for regression")
        if isinstance(self.label, tuple) and self.kind not in TABULAR_FORMATS:
            raise field_error("label", f"a list applies only to tabular data, not {self.kind}")
        self._check_pretrained()
        if self.kind != "images" and self.image_size is not None:
            raise field_error("image_size", f"applies only to image directories, not {self.kind}")
        for key in ("context_length", "windows_per_epoch"):
            if self.kind != "text" and getattr(self, key) is not None:
                raise field_error(key, f'applies only to data.source = "text", not {self.kind}')
        return self

    def _check_pretrained(self) -> None:
        """Check that `class_names` and `example_shape`, which a pretrained model sets, fit the data.

        A mismatch raises a validation error for that field.
        """
        if self.example_shape is not None and self.kind in ("images", "text"):
            raise field_error(
                "example_shape",
                f"the model expects arrays of shape {list(self.example_shape)}, not {self.kind} "
                "files: prepare them as it was trained, and save them as x and y in an .npz file",
            )
        names = self.class_names
        if names is not None:
            if self.task != "classification" or self.kind not in (*TABULAR_FORMATS, "npz"):
                raise field_error(
                    "class_names", "applies only to classes in tabular data and .npz files"
                )
            if len({label_key(name) for name in names} - {""}) != (self.classes or len(names)):
                raise field_error("class_names", "must have one distinct name for each class")

    def _check_path(self) -> None:
        """Raise a field error if `path` is missing, is unsupported or conflicts with `source`."""
        if self.path is None:
            if self.source is None:
                raise field_error(
                    "path", "missing: set it to a file or a directory of images, or set data.source"
                )
            if self.source in FILE_SOURCES and self.source != "text":
                raise field_error("path", f'missing: required for data.source = "{self.source}"')
        elif self.source is None and (advice := UNSUPPORTED_SUFFIXES.get(self.path.suffix.lower())):
            raise field_error("path", f"{self.path.name} is {advice}")
        elif self.source is None and infer_source(self.path) is None:
            raise field_error(
                "path",
                f"cannot infer the format of {self.path.name}: set data.source, or use one of the "
                f"suffixes {', '.join(filter(None, SUFFIXES))}",
            )
        elif self.source in ("digits", "iris"):
            raise field_error(
                "path",
                f"{self.source} is a built-in dataset and takes no path: set data.source to your "
                'file\'s format, such as "csv"',
            )

    @property
    def paths(self) -> list[Path]:
        """The values of `path`, `test_path` and `validation_path`, omitting any that are unset."""
        return [path for key in SOURCE_KEYS if (path := getattr(self, key)) is not None]

    @property
    def scaling(self) -> Standardize:
        """How a table's numbers are scaled: as `standardize` says, unless they are pixels."""
        return False if self.rescale_pixels else self.standardize

    @property
    def needs_listing(self) -> bool:
        """True if `path` is a prefix in an object store, which must be listed to find its format."""
        return self.source is None and isinstance(self.path, ObjectUrl) and not self.path.suffix

    @property
    def kind(self) -> SourceFormat:
        """The effective source: `source` if set, otherwise inferred from the suffix of `path`."""
        if self.source is not None:
            return self.source
        source = infer_source(self.path) if self.path is not None else None
        assert source is not None  # checked by _check_path
        return source
