"""Infers what a column holds: numbers, categories, dates, free text, identifiers and so on."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.images.file_types import (
    is_encoded_image,
    is_encoded_video,
    is_image,
    is_video,
)
from nodes.builtin.data.pipeline import inputs
from nodes.builtin.data.pipeline.inputs import Input, quote
from nodes.builtin.data.pipeline.operations.text import UNSPACED_SCRIPTS
from nodes.builtin.data.pipeline.values import CellError, InputKind, Ints, ValueCounts
from nodes.builtin.data.readers.tabular import cells
from nodes.builtin.data.readers.tabular.cells import (
    find_date_formats,
    parse_dates,
    swap_day_and_month,
)
from nodes.builtin.data.readers.tabular.nested import is_list
from paramserver.base import Doubles, Floats, pluralize

FEW_VALUES = 20
"""A column with at most this many distinct values is never an identifier or free text.

If it mixes numbers and words, it holds categories rather than numbers with errors.
"""
MAX_MALFORMED = 0.1
"""The share of a column's distinct strings that may fail to parse as numbers or as dates.

Below this share, those strings are errors. From this share on, the column is not of that type.
"""
MAX_EXAMINED = 2000
"""The most distinct strings of a column that type inference examines."""
MAX_DATES_EXAMINED = 200
"""The most distinct strings on which every date format is tried."""
REPEATED = 5
"""The number of times that a value must occur for a model to learn from it as a category."""
MIN_HASH_SPREAD = 2.0**61
"""The interquartile range above which a column of integers is taken to hold hashes.

It is half of the range expected of 63-bit hashes. Times in nanoseconds would have to span 73 years.
"""

_MULTIPLIERS = frozenset({"k", "K", "M", "B", "mn", "bn", "Mio"})
ID_NAME = re.compile(
    r"(?i:(^|[\W_])(id|uuid|guid|key|serial|zip|(zip|post|postal)[_ ]?code)_*$"
    r"|^id[\W_]|^(index|idx|row[_ ]?(id|num|number)?|uid|sku)$"
    r"|^(user|customer|item|product|movie|film|song|artist|ad|session|visitor)(id|[\W_]?idx)?$"
    r"|^(account|app|campaign|category|client|device|member|shop|site|store|video)(id|[\W_]?idx)$)"
    r"|[a-z](Id|ID)$|^(Unnamed: \d+|__index_level_\d+__|)$"
)
NAMED_LIKE_IDS = "is read as ids, not as numbers, because of its name: a cast step can change that"

Unusable = Literal["empty", "constant", "identifier", "unsupported"]


@dataclass(frozen=True)
class InferredType:
    """The result of inferring the type of one column of tabular data.

    Attributes:
        input: The settings for parsing the column's cells. `input.kind` is the inferred type.
        unusable: The reason why the default pipeline leaves the column out, if it does.
        remark: A note for the user, worded to follow the column's name, such as "is empty in every
            row".
        declared: True if the column's stored type declares categories.
        is_plain_identifier: True if the column is left out only because it looks like an ID or a name.
    """

    input: Input
    unusable: Unusable | None = None
    remark: str = ""
    declared: bool = False
    is_plain_identifier: bool = False


def infer_formats(
    sample: pa.Table,
    verbatim: Collection[str] = (),
    batches: Iterable[pa.RecordBatch] = (),
    categorical: Collection[str] = (),
) -> dict[str, InferredType]:
    """Infer how the cells of text columns are spelled: as numbers, as dates, or as neither.

    This is the first half of type inference. It may see all rows, also those that are held out, since
    every row must be readable. `infer_column` then decides by the training rows what the values mean.

    A sample can miss the cells that decide a format. For example, if the sampled dates are all like
    01/02/2024, a single 25/01/2024 elsewhere shows that the day comes first in every row. A column with
    cells that do not fit its format is therefore inferred again, from the sample and those cells
    together.

    Args:
        sample: A uniform sample of the rows.
        verbatim: Columns to leave out, in which codes such as 007 must keep their spelling.
        batches: All rows, which are checked against the formats that the sample suggests.
        categorical: Columns that are declared as categories, so that nothing is inferred.

    Returns:
        The type "number", "date" or "category" for each column of text or of floats, and for each of
        ``categorical``.
    """
    verbatim = set(verbatim)
    formats = {n: InferredType(Input(name=n, kind="category"), declared=True) for n in categorical}
    for name in (n for n in sample.column_names if n not in verbatim and n not in categorical):
        array = inputs.plain_array(sample[name])
        is_text = inputs.is_string(array.type)
        if pa.types.is_floating(array.type) or (is_text and cells.exact_numbers(array) is not None):
            formats[name] = InferredType(Input(name=name, kind="number"))
        elif is_text:
            formats[name] = _infer_format(name, array)
    parsers = [
        one.input
        for name, one in formats.items()
        if one.input.kind != "category" and inputs.is_string(sample[name].type)
    ]
    for name, misfits in _find_misfits(parsers, batches).items():
        fitting = inputs.plain_array(
            sample[name].filter(pc.invert(pc.is_in(sample[name], misfits)))
        )
        again = _infer_format(name, pa.concat_arrays([fitting, misfits]))
        # If the values rarely repeat, the sample has only a fraction of the distinct ones, so a few
        # typing errors from all rows would outweigh them. Such misfits remain errors.
        repeats = 2 * pc.count_distinct(fitting).as_py() <= len(fitting)
        if again.input.kind == "date" or (again.input.kind == "category" and repeats):
            formats[name] = again
    return formats


def _find_misfits(parsers: list[Input], batches: Iterable[pa.RecordBatch]) -> dict[str, pa.Array]:
    """Return up to `MAX_EXAMINED` distinct strings that do not parse, for each column that has any."""
    misfits: dict[str, pa.Array] = {}
    if not parsers:
        return misfits
    for batch in batches:
        for parser in parsers:
            try:
                parser.read(batch[parser.name], ValueCounts())
            except CellError as error:
                found = batch[parser.name].take(error.rows)
                both = pa.concat_arrays([misfits.get(parser.name, found), found])
                misfits[parser.name] = pc.unique(both)[:MAX_EXAMINED]
    return misfits


def infer_column(
    name: str, array: pa.Array | pa.ChunkedArray, spelling: InferredType | None = None
) -> InferredType:
    """Infer the type of a column from its name and a sample of its rows. Never raises for bad cells.

    Args:
        name: The column's name.
        array: The column's values in the sampled rows.
        spelling: The column's format, as returned by `infer_formats`. By default it is inferred from
            the sample.
    """
    array = with_numbers(array, spelling)
    kind = array.type
    if array.null_count == len(array):
        read_as: InputKind = "category" if inputs.is_string(kind) else "number"
        return InferredType(Input(name=name, kind=read_as), "empty", "is empty in every row")
    if inputs.is_string(kind) and (files := media_files(array)):
        if any(map(os.path.isfile, files)):
            return InferredType(Input(name=name, kind="image"))
        inferred = _infer_strings(name, array, spelling)
        remark = (
            f"names files such as {quote(files[0])} that are not beside the data: the path of a "
            "decode_image step can say where they are"
        )
        if inferred.unusable:
            return replace(inferred, remark=remark, is_plain_identifier=False)
        return inferred
    if inputs.is_string(kind):
        return _infer_strings(name, array, spelling)
    if inputs.is_binary(kind):
        first = array.drop_null()[:FEW_VALUES].to_pylist()
        if any(is_encoded_image(content) or is_encoded_video(content) for content in first):
            return InferredType(Input(name=name, kind="image"))
    if spelling is not None and spelling.declared and not inputs.is_binary(kind):
        if is_list(kind):
            return InferredType(Input(name=name, kind="tokens"))
        return _infer_strings(name, array, spelling)
    if inputs.is_moment(kind):
        return InferredType(Input(name=name, kind="date"))
    if inputs.is_sparse(kind):
        return InferredType(Input(name=name, kind="sparse"))
    if _is_number(kind):
        return _infer_numbers(Input(name=name, kind="number"), array)
    if is_list(kind) and _is_number(kind.value_type):
        return InferredType(Input(name=name, kind="list"))
    if is_list(kind) and inputs.is_string(kind.value_type):
        return InferredType(Input(name=name, kind="tokens"))
    remark = f"has the unsupported type {kind}"
    return InferredType(Input(name=name, kind="category"), "unsupported", remark)


def with_numbers(array: pa.Array | pa.ChunkedArray, spelling: InferredType | None) -> pa.Array:
    """Return a column as one Arrow array, converting its strings to numbers if that loses nothing.

    Strings are converted only if ``spelling`` says that they are numbers without units or separators.
    """
    array = inputs.plain_array(array)
    if spelling is None or not spelling.input.is_plain_number or not inputs.is_string(array.type):
        return array
    numbers = cells.exact_numbers(array)
    return array if numbers is None else numbers


def media_files(strings: pa.Array | pa.ChunkedArray) -> list[str]:
    """Return a sample of a column's cells if it holds names of image or video files, else [].

    Only the first cells are examined. More than half of them must be such names, and the result has
    those that are.
    """
    head = strings.slice(0, MAX_EXAMINED)
    first = (head.drop_null() if head.null_count else head).slice(0, FEW_VALUES).to_pylist()
    files = [cell for cell in first if is_image(cell) or is_video(cell)]
    return files if 2 * len(files) > len(first) else []


def _is_number(kind: pa.DataType) -> bool:
    tests = ("is_integer", "is_floating", "is_decimal", "is_boolean", "is_duration")
    return any(getattr(pa.types, test)(kind) for test in tests)


def _infer_numbers(source: Input, array: pa.Array) -> InferredType:
    values = source.read(array, ValueCounts(strict=False))
    assert isinstance(values, np.ndarray)
    present = values[~np.isnan(values)]
    if not len(present):
        return InferredType(source, "empty", "has no finite number")
    low = present.min()
    high = present.max()
    if low == high and len(present) == len(values):
        return InferredType(source, "constant", f"is {low:g} in every row")
    if len(present) > FEW_VALUES and (present == np.floor(present)).all():
        counts = np.unique(present, return_counts=True)[1]
        distinct = len(counts)
        is_named = ID_NAME.search(source.name) and distinct > FEW_VALUES
        are_hashes = _are_hashes(present, array.type)
        if is_named or are_hashes:  # codes, whose order means nothing
            if _rarely_repeat(counts):
                return _plain_identifier(source, distinct, len(values), by_name=not are_hashes)
            remark = "" if are_hashes else NAMED_LIKE_IDS
            return InferredType(Input(name=source.name, kind="category"), remark=remark)
        if distinct == len(values) and high - low < 1.5 * distinct and 0 <= low <= FEW_VALUES:
            return InferredType(
                source, remark="looks like a row number: if it is, add it to data.drop"
            )
    return InferredType(source)


def _are_hashes(integers: Doubles | Floats, stored: pa.DataType) -> bool:
    """Return True if integers are scattered over 63 or 64 bits, as no count or measurement is."""
    if pa.types.is_floating(stored) or not MIN_HASH_SPREAD < np.abs(integers).max() <= 2.0**64:
        return False
    low, high = np.quantile(np.unique(integers), [0.25, 0.75])
    return bool(high - low > MIN_HASH_SPREAD)


def _plain_identifier(
    source: Input, distinct: int, rows: int, *, by_name: bool = False
) -> InferredType:
    sign = "is named like an ID" if by_name else "looks like an ID or a name"
    remark = f"{sign} ({distinct:,} distinct values in {pluralize(rows, 'row')})"
    return InferredType(source, "identifier", remark, is_plain_identifier=True)


def _distinct_strings(array: pa.Array) -> tuple[pa.Array, Ints, pa.Array]:
    """Return a column's distinct strings, their counts, and the strings to examine.

    The last array has at most `MAX_EXAMINED` of the distinct strings, and no tokens such as "NA".
    """
    encoded = inputs.read_strings(array).distinct()
    valid = cells.to_mask(encoded.dictionary.is_valid())
    distinct = encoded.dictionary.filter(valid)
    strings = distinct.filter(~cells.missing_tokens(distinct))
    if len(strings) > MAX_EXAMINED:
        strings = strings.take(np.linspace(0, len(strings) - 1, MAX_EXAMINED).astype(np.int64))
    return distinct, np.bincount(encoded.codes, minlength=len(valid))[valid], strings


def _infer_format(name: str, array: pa.Array) -> InferredType:
    distinct, counts, strings = _distinct_strings(array)
    unique = len(distinct) > FEW_VALUES and _rarely_repeat(counts)
    if not len(strings) or (number := _number_format(name, strings, unique=unique)) is None:
        return infer_date_format(name, strings) or InferredType(Input(name=name, kind="category"))
    signs = pc.unique(pc.extract_regex(strings, r"(?P<sign>\p{Sc})").drop_null().field(0))
    remark = f"mixes currencies ({' '.join(signs.to_pylist())}), which are not converted"
    return InferredType(number, remark=remark if len(signs) > 1 else "")


def _infer_strings(name: str, array: pa.Array, spelling: InferredType | None) -> InferredType:
    spelling = spelling or _infer_format(name, array)
    if spelling.input.kind == "number":
        inferred = _infer_numbers(spelling.input, array)
        if spelling.remark:
            return replace(inferred, remark=spelling.remark, is_plain_identifier=False)
        return inferred
    distinct, counts, strings = _distinct_strings(array)
    category = Input(name=name, kind="category")
    if not len(strings) and len(distinct) <= 1 and counts.sum() in (0, len(array)):
        return InferredType(category, "empty", "is empty in every row")
    if spelling.input.kind == "date":
        return spelling
    unique = len(distinct) > FEW_VALUES and _rarely_repeat(counts)
    if len(distinct) == 1 and counts[0] == len(array):
        return InferredType(category, "constant", f"is {quote(distinct[0].as_py())} in every row")
    may_be_text = len(distinct) > FEW_VALUES and not spelling.declared
    if may_be_text and _is_text(name, strings, unique=unique):
        return InferredType(Input(name=name, kind="text"))
    if unique:
        return _plain_identifier(category, len(distinct), len(array))
    return InferredType(category)


def _rarely_repeat(counts: Ints) -> bool:
    total = counts.sum()
    return bool(2 * len(counts) > total and 4 * counts[counts >= REPEATED].sum() < total)


def _number_format(name: str, strings: pa.Array, *, unique: bool) -> Input | None:
    """Return how to read distinct strings as numbers, or None if they are something else."""
    digits = cells.matches(strings, r"^\d+$")
    if digits.all() and cells.matches(strings, r"^0\d\d").any():  # postal codes, 007
        return None
    malformed = int(np.isnan(cells.parse_numbers(strings)).sum())
    if not malformed:
        # A duration is in seconds, but beside a bare "3", "4 days" is a number with a unit.
        has_unit = digits.any() and cells.any_match(strings, "days$")
        return Input(name=name, kind="number", unit="days" if has_unit else "")
    few = len(strings) <= FEW_VALUES
    if few and not cells.matches(strings, r"[\p{Sc}%]").all():  # "1,2" and "3a" may be codes
        return None
    source = infer_number_format(name, strings)
    bad = np.isnan(cells.parse_numbers(strings, source.decimal, source.unit))
    if few and (bad | cells.matches(strings, r"\.\d{3}")).any():  # 1.200 € is ambiguous
        return None
    codes = cells.matches(strings.filter(bad), r"\d").sum()
    if unique and codes > 2 and (digits | bad).all():  # serial numbers, some with a prefix
        return None
    if unique and cells.matches(strings, r"^[+(]?\d+\)? [\d ]{6,}$").mean() > 0.5:  # telephones
        return None
    return source if bad.mean() < MAX_MALFORMED else None


def infer_number_format(name: str, strings: pa.Array) -> Input:
    """Return the number format that reads most of the trimmed ``strings``."""
    # The length is checked separately, because RE2 compiles a counted repetition of \pL very slowly.
    suffixes = pc.extract_regex(strings, r"\d\s?(?P<unit>[\pL°][\pL/²³°]*)$").drop_null()
    suffixes = suffixes.filter(pc.less_equal(pc.utf8_length(suffixes.field("unit")), 12))
    units = (
        pc.unique(suffixes.field("unit")).to_pylist() if 2 * len(suffixes) > len(strings) else []
    )
    unit = units[0] if len(units) == 1 else ""  # different units cannot be compared
    if unit in _MULTIPLIERS and cells.matches(strings, r"[1-9][\d.,]*$").any():  # nor 950 and 1.2K
        unit = ""
    decimals: tuple[cells.Decimal | None, ...] = (None, ".", ",")
    decimal = min(decimals, key=lambda d: np.isnan(cells.parse_numbers(strings, d, unit)).sum())
    return Input(name=name, kind="number", decimal=decimal, unit=unit)


def infer_date_format(name: str, strings: pa.Array) -> InferredType | None:
    """Return how to read the trimmed ``strings`` as dates, or None if they are not dates."""
    formats = find_date_formats(strings[:MAX_DATES_EXAMINED]) if len(strings) else []
    if not formats:
        return None
    failures = {pattern: parse_dates(strings, pattern).null_count for pattern in formats}
    best = min(formats, key=failures.__getitem__)
    if failures[best] >= MAX_MALFORMED * len(strings):
        return None
    remark = ""
    if failures.get(swap_day_and_month(best) or "none") == failures[best]:
        remark = (
            f"has ambiguous dates such as {quote(strings[0].as_py())}, read as {best}: a cast step "
            "in data.pipeline can set another format"
        )
    return InferredType(Input(name=name, kind="date", format=best), remark=remark)


def _is_text(name: str, strings: pa.Array, *, unique: bool) -> bool:
    """Return True if distinct strings are free text, as opposed to names, codes or categories."""
    words = pc.mean(pc.count_substring_regex(strings, rf"{UNSPACED_SCRIPTS}|\S*\pL\S*")).as_py()
    capitalized = pc.mean(pc.count_substring_regex(strings, r"\S*\p{Lu}\S*")).as_py()
    max_name_words = 6 if "name" in name.lower() else 2.5
    if capitalized > 0.8 * words and words < max_name_words:
        return False
    if unique:
        return bool(words >= 1.5)
    return bool(words >= 4 and len(strings) > 5 * FEW_VALUES)
