"""Tabular data in memory: pandas and Polars data frames, Arrow tables, and dicts of columns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from numbers import Number
from typing import Any

import numpy as np
import pyarrow as pa

from nodes.builtin.data.readers.in_memory import is_spark_frame
from nodes.builtin.data.readers.tabular.columns import cast_dictionaries
from nodes.builtin.data.readers.tabular.database import BATCH_BYTES, width_factor
from nodes.builtin.data.readers.tabular.nested import find_leaves, is_categorical
from nodes.builtin.data.readers.tabular.parts import ReadOptions, Reject, unique_names
from nodes.errors import DataError


class FrameReader:
    """Reads an in-memory data frame as tabular data. A pandas index is ignored.

    A data frame has only one part, so this class implements both `Origin` and `PartReader`.

    Args:
        data: A data frame, an object that exports an Arrow stream, or a mapping from names to
            columns. In a mapping, a scalar is a column with one row.
        name: The data's name in messages to the user.
        flatten: True to turn each field of a nested object into a column of its own.
        options: Tells how to spell the numbers of a column that also has strings.

    Attributes:
        arrow: The columns in Arrow's format.
        categorical: The columns whose type declares categories.

    Raises:
        DataError: ``data`` is not a data frame, or its columns differ in length.
    """

    named = True
    files = ()

    def __init__(
        self, data: Any, name: str, *, flatten: bool = False, options: ReadOptions | None = None
    ) -> None:
        self.name = name
        if is_spark_frame(data):
            raise DataError(
                f"{name}: this would collect a Spark DataFrame: pass it to paramserver.train with "
                "its label column, or predict with paramserver.spark.SparkModel"
            )
        if isinstance(data, Mapping) or hasattr(data, "iloc"):
            items = [(str(key), values) for key, values in data.items()]
            items = _without_row_keys(items, name)
            names = unique_names([key for key, _ in items])
            columns = [
                _to_column(
                    values,
                    f"{name}: column {key!r}",
                    bool(options and options.has_decimal_comma(key)),
                )
                for key, values in items
            ]
            if len(set(map(len, columns))) > 1:
                lengths = (f"{key!r}: {len(c)}" for key, c in zip(names, columns, strict=True))
                raise DataError(f"{name}: columns have different lengths ({', '.join(lengths)})")
            self.arrow = pa.table(columns, names=list(names))
        elif hasattr(data, "__arrow_c_stream__"):
            frame = pa.table(data)
            self.arrow = frame.rename_columns(list(unique_names(frame.column_names)))
        else:
            raise DataError(
                f"{name}: expected a data frame, an Arrow table or a dict of columns, not "
                f"{type(data).__name__}"
            )
        fields = zip(self.arrow.column_names, self.arrow.schema.types, strict=True)
        leaves = find_leaves(name, fields, flatten=flatten)
        roots = [cast_dictionaries(column, _without_views) for column in self.arrow.columns]
        self.arrow = pa.table({n: f.read(roots[f.indices[0]]) for n, f in leaves.items()})
        self.names = tuple(leaves)
        self.categorical = {name for name, leaf in leaves.items() if is_categorical(leaf.type)}
        if not self.names:
            raise DataError(f"{name}: has no columns")

    @property
    def parts(self) -> Sequence[FrameReader]:
        """The readers of the data's parts. A data frame has one part, so this is ``[self]``."""
        return [self]

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the given ``columns`` of the data frame as Arrow batches of about `BATCH_BYTES`."""
        frame = self.arrow.select(columns)
        size = BATCH_BYTES * width_factor(len(columns))
        rows = max(1, len(frame) * size // max(frame.get_total_buffer_size(), size))
        for start in range(0, len(frame), rows):
            yield pa.concat_batches(frame.slice(start, rows).to_batches())

    def locate(self, row: int) -> str:
        """Describe where the row with this zero-based index is, for use in error messages."""
        return f"row {row}"


def _without_views(kind: pa.DictionaryType) -> pa.DictionaryType:
    """Replace Polars' dictionary of string views, which Arrow can neither decode nor store."""
    has_views = pa.types.is_string_view(kind.value_type)
    return pa.dictionary(pa.int32(), pa.string()) if has_views else kind


def _without_row_keys(items: list[tuple[str, Any]], name: str) -> list[tuple[str, Any]]:
    """Convert columns that are dicts from row label to value, as in `DataFrame.to_dict`, to lists.

    A dict whose keys are all strings is left alone, because it is taken for a single nested object.
    """
    keyed = {
        key: values
        for key, values in items
        if isinstance(values, Mapping) and not all(isinstance(row, str) for row in values)
    }
    first = next(iter(keyed), "")
    for key, values in keyed.items():
        if values.keys() != keyed[first].keys():
            raise DataError(f"{name}: column {key!r} has other keys than {first!r}")
    return [
        (key, [values[row] for row in keyed[first]] if key in keyed else values)
        for key, values in items
    ]


def _to_column(values: Any, location: str, comma: bool = False) -> pa.Array | pa.ChunkedArray:
    if isinstance(values, pa.Array | pa.ChunkedArray):
        return values
    if not hasattr(values, "iloc") and hasattr(values, "__arrow_c_stream__"):  # a Polars series
        return pa.chunked_array(values)
    if isinstance(values, str | bytes | Mapping) or not hasattr(values, "__len__"):
        values = [values]
    elif isinstance(values, np.ndarray) and values.ndim != 1:
        values = list(values) if values.ndim else [values.item()]
    try:
        array = pa.array(values, from_pandas=True)
    except pa.ArrowException, OverflowError, TypeError:  # mixed types, as in [1, "2", "x"]
        if any(isinstance(value, list | tuple | dict | np.ndarray) for value in values):
            raise DataError(f"{location} mixes lists or objects with other values") from None
        text = _to_column([_to_text(value, comma) for value in values], location)
        return text.dictionary_encode() if str(getattr(values, "dtype", "")) == "category" else text
    except UnicodeError:
        raise DataError(f"{location} has a string that is not valid Unicode") from None
    if pa.types.is_dictionary(array.type) and isinstance(array.type.value_type, pa.ExtensionType):
        # Categories that are objects, such as the intervals of `pandas.cut`, count by their text.
        categories = getattr(values, "cat", values).categories
        return pa.DictionaryArray.from_arrays(array.indices, pa.array(map(str, categories), "str"))
    return array


def _to_text(value: object, comma: bool) -> str | None:
    if _is_missing(value):
        return None
    return str(value).replace(".", ",") if comma and isinstance(value, Number) else str(value)


def _is_missing(value: object) -> bool:
    """Return True for None, NaN, NaT and `pandas.NA` (whose truth value raises TypeError)."""
    try:
        return value is None or bool(value != value)
    except TypeError:
        return True
