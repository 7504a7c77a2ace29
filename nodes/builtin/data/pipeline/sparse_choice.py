"""Decides whether tabular data calls for a sparse model, and which of its columns hold ids."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from nodes.builtin.data.pipeline import inputs
from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.pipeline.defaults import MAX_CATEGORIES, MAX_TOKENS
from nodes.builtin.data.pipeline.inference import FEW_VALUES, ID_NAME, NAMED_LIKE_IDS, InferredType
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.operations.categories import fit_vocabulary
from nodes.builtin.data.pipeline.operations.text import Tokenize
from nodes.builtin.data.pipeline.values import Kind, Ragged, Strings, Tokens, Value, ValueCounts

MAX_DENSE_INDEX = 1 << 16
"""The largest index of sparse rows for a dense model.

Larger indices are taken to be hashes, so later data will keep bringing new indices.
"""
MAX_DENSITY = 0.1
"""The largest share of all indices that an average row may have for the data to count as sparse."""
MAX_RARE_SHARE = 0.1
"""The largest share of rows that a dense model may leave without a feature for their category.

Only categories that repeat count, since nothing can be learned from the others.
"""
MIN_TEXT_ROWS = 1000
"""The number of training rows from which data that is mostly text gets a sparse model."""
MIN_PAIRS = 10
"""The number of values that must occur exactly twice in a sample to estimate how often ids repeat."""
MIN_REPEATS = 2.0
"""The mean number of other rows that must share a row's id for a model to learn from the ids."""

_ID_LIST_NAME = re.compile(r"(?i:(^|[\W_])(ids|items|tokens|tags|history)$)|[a-z]I[dD]s$")


def with_ids(inferred: InferredType, array: pa.Array | pa.ChunkedArray, rows: int) -> InferredType:
    """Return a column's type for a sparse model, which reads more columns as ids than a dense model.

    Args:
        inferred: The column's type for a dense model.
        array: The column's values in the sampled rows.
        rows: The number of training rows.
    """
    name = inferred.input.name
    array = inputs.plain_array(array)
    remark = NAMED_LIKE_IDS if pa.types.is_integer(array.type) and ID_NAME.search(name) else ""
    if inferred.unusable == "identifier" and _repeats(inputs.read_strings(array), rows):
        return InferredType(Input(name=name, kind="category"), remark=remark)
    is_code = not inferred.unusable and pa.types.is_integer(array.type) and ID_NAME.search(name)
    if is_code and len(array) > FEW_VALUES:  # with few values, a dense model takes it for a number
        return InferredType(Input(name=name, kind="category"), remark=remark)
    is_list = inferred.input.kind == "list" and pa.types.is_integer(array.type.value_type)
    if is_list and _ID_LIST_NAME.search(name):
        return InferredType(Input(name=name, kind="tokens"), remark=NAMED_LIKE_IDS)
    return inferred


def _repeats(sample: Strings, rows: int) -> bool:
    """Estimate from a sample whether values repeat in the whole data, which has ``rows`` rows.

    For example, the users in a long log repeat, even if most occur only once in the sample. Row ids do
    not.

    By Good (1953), a value that occurs once in a sample is expected to occur 2 n₂ / n₁ times in another
    sample of the same size. Here n₁ and n₂ are the numbers of values that occur once and twice.
    """
    counts = _counts(sample)
    once = np.count_nonzero(counts == 1)
    twice = np.count_nonzero(counts == 2)
    unseen = rows / len(sample.codes) - 1
    return bool(twice >= MIN_PAIRS and 2 * twice * unseen >= MIN_REPEATS * once)


def _counts(values: Strings) -> np.typing.NDArray[np.intp]:
    distinct = values.distinct()
    return np.bincount(distinct.codes[~distinct.missing])


def needs_sparse(columns: Sequence[tuple[Kind, Value]], rows: int) -> bool:
    """Return True if the data should be trained with a sparse model.

    That is the case for text, and if the bounded vocabularies of a dense model would lose much of the
    data.

    Args:
        columns: The type and the sample of each column that a model would read.
        rows: The number of training rows.
    """
    kinds = [kind for kind, _ in columns]
    if "image" in kinds or "sparse features" in kinds:  # the user chose vocabularies
        return False
    if rows >= MIN_TEXT_ROWS and 2 * kinds.count("text") >= len(kinds) > 0:
        return True
    return any(_exceeds_vocabulary(kind, value, rows) for kind, value in columns)


def _exceeds_vocabulary(kind: Kind, value: Value, rows: int) -> bool:
    match kind, value:
        case "sparse", Ragged():
            if ((value.indices < 0) | (value.indices > MAX_DENSE_INDEX)).any():
                return True
            width = np.count_nonzero(np.bincount(value.indices))
            return bool(MAX_TOKENS < width > len(value.indices) / value.row_count / MAX_DENSITY)
        case "category", Strings():
            rare = np.sort(_counts(value))[:-MAX_CATEGORIES]
            lost = rare.sum() if _repeats(value, rows) else rare[rare > 1].sum()
            return bool(lost > MAX_RARE_SHARE * len(value.codes))
        case "text", Strings():
            (words,) = Tokenize.fit(Step("tokenize"), value, "", "").apply(value, ValueCounts())
            return _exceeds_vocabulary("tokens", words, rows)
        case "tokens", Tokens():
            step = Step("one_hot", min_count=2, max_features=MAX_TOKENS + 1)
            return len(fit_vocabulary(value, step)[0]) > MAX_TOKENS
    return False
