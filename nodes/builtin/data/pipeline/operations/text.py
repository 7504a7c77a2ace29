"""Tokens, n-grams and TF-IDF weights of free text."""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Literal, Self, override

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pydantic import Field, model_validator

from nodes.builtin.data.pipeline.config import MAX_NGRAM, NgramLength, StepConfig
from nodes.builtin.data.pipeline.operations.categories import (
    Vocabulary,
    count_entries,
    fit_vocabulary,
)
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.values import (
    Ints,
    Ragged,
    Strings,
    Tokens,
    Value,
    ValueCounts,
    positions,
)
from nodes.builtin.data.readers.tabular.cells import to_mask
from paramserver.base import Doubles
from paramserver.config import PositiveInt, Text

UNSPACED_SCRIPTS = r"[\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}]"
"""Characters of scripts that have no spaces between words; each counts as a word."""
MAX_WORD_LENGTH = 32
"""The number of leading characters of a word that are split into character n-grams."""


class Tokenize(ColumnOperation):
    """Splits text into n-grams of words, or of the characters of each word padded with spaces."""

    accepts = ("text", "category")
    produces = "tokens"
    type: Literal["tokenize"] = "tokenize"
    unit: Literal["word", "char"]
    ngrams: Annotated[tuple[NgramLength, ...], Field(min_length=1, max_length=MAX_NGRAM)]
    lowercase: bool
    separator: Text | None

    @override
    def apply(self, value: Strings, report: ValueCounts) -> list[Value]:
        rows, words = self._split(value.decode())
        ngrams = _word_ngrams if self.unit == "word" else _char_ngrams
        parts = [ngrams(rows, words, length) for length in self.ngrams]
        codes = []
        first = 0
        for _, strings in parts:
            codes.append(strings.codes + first)
            first += len(strings.dictionary)
        dictionary = pa.concat_arrays([strings.dictionary for _, strings in parts])
        rows = np.concatenate([part_rows for part_rows, _ in parts])
        return [Tokens(len(value.codes), rows, Strings(np.concatenate(codes), dictionary))]

    def _split(self, texts: pa.Array) -> tuple[Ints, Strings]:
        """Split texts into words, and return each word's row number and the words in reading order."""
        if self.lowercase:
            texts = pc.utf8_lower(texts)
        if self.separator is not None:
            lists = pc.split_pattern(texts, self.separator)
        else:
            if not to_mask(pc.string_is_ascii(texts.drop_null())).all():
                texts = pc.replace_substring_regex(texts, UNSPACED_SCRIPTS, r" \0 ")
            lists = pc.utf8_split_whitespace(texts)
        rows = pc.list_parent_indices(lists).to_numpy()
        # Regular expressions are slow, so punctuation is removed from distinct chunks only.
        chunks = Strings.encode(pc.list_flatten(lists))
        if self.separator is not None:
            pieces = pc.split_pattern(pc.utf8_trim_whitespace(chunks.dictionary), self.separator)
        else:
            cleaned = pc.replace_substring_regex(chunks.dictionary, "['’]", "")
            cleaned = pc.replace_substring_regex(cleaned, r"[\p{Sc}\p{So}]", r" \0 ")
            pieces = pc.split_pattern_regex(cleaned, r"[^\pL\pN\pM\p{Sc}\p{So}]+")
        words = pc.list_flatten(pieces)
        filled = to_mask(pc.not_equal(words, ""))
        owners = pc.list_parent_indices(pieces).to_numpy()[filled]
        counts = np.bincount(owners, minlength=len(pieces))
        return _expand(rows, chunks, counts, words.filter(filled))


def _expand(rows: Ints, wholes: Strings, counts: Ints, pieces: pa.Array) -> tuple[Ints, Strings]:
    """Replace each string in ``wholes`` with its pieces, such as a text with its words.

    ``pieces`` lists the pieces of all entries of the dictionary of ``wholes`` in order, and entry i
    has ``counts[i]`` of them. The result is the row of each piece, and the pieces.
    """
    repeats = counts[wholes.codes]
    starts = (np.cumsum(counts) - counts)[wholes.codes]
    strings = Strings.encode(pieces)
    codes = strings.codes[np.repeat(starts, repeats) + positions(repeats)]
    return np.repeat(rows, repeats), Strings(codes, strings.dictionary)


def _word_ngrams(rows: Ints, words: Strings, length: int) -> tuple[Ints, Strings]:
    if length == 1:
        return rows, words
    starts = np.flatnonzero(rows[: 1 - length] == rows[length - 1 :])
    columns = [words.dictionary.take(words.codes[starts + shift]) for shift in range(length)]
    return rows[starts], Strings.encode(pc.binary_join_element_wise(*columns, " "))


def _char_ngrams(rows: Ints, words: Strings, length: int) -> tuple[Ints, Strings]:
    heads = pc.utf8_slice_codeunits(words.dictionary, 0, MAX_WORD_LENGTH)
    padded = pc.binary_join_element_wise("", heads, "", " ")
    counts = np.maximum(pc.utf8_length(padded).to_numpy().astype(np.int64) - length + 1, 0)
    by_start = [
        pc.utf8_slice_codeunits(padded, start, start + length)
        for start in range(counts.max(initial=1))
    ]
    order = positions(counts) * len(padded) + np.repeat(np.arange(len(padded)), counts)
    return _expand(rows, words, counts, pa.concat_arrays(by_start).take(order))


class TfIdf(ColumnOperation):
    """Weighs tokens by ``(1 + ln count) * idf``, and scales each row to unit Euclidean length.

    This is scikit-learn's `TfidfTransformer` with ``sublinear_tf=True``.

    Attributes:
        vocabulary: The tokens that have a feature. All other tokens are ignored.
        frequencies: The number of training rows with each token.
        documents: The number of training rows.
    """

    accepts = ("tokens",)
    produces = "sparse features"
    type: Literal["tfidf"] = "tfidf"
    vocabulary: Vocabulary
    frequencies: tuple[PositiveInt, ...]
    documents: PositiveInt

    @model_validator(mode="after")
    def _check(self) -> Self:
        if len(self.frequencies) != len(self.vocabulary):
            raise ValueError("needs one frequency per token")
        return self

    @classmethod
    @override
    def fit(cls, step: StepConfig, value: Tokens, column: str, output: str) -> Self:
        vocabulary, frequencies = fit_vocabulary(value, step)
        return cls(
            column=column,
            output=output,
            vocabulary=vocabulary,
            frequencies=tuple(frequencies.tolist()),
            documents=value.row_count,
        )

    @cached_property
    def _tokens(self) -> pa.Array:
        return pa.array(self.vocabulary, pa.string())

    @override
    def feature_names(self) -> list[str]:
        return [f"{self.output}={token}" for token in self.vocabulary]

    @override
    def apply(self, value: Tokens, report: ValueCounts) -> list[Value]:
        found = value.strings.lookup(self._tokens)
        counts = count_entries(value.row_count, value.rows, found, len(self.vocabulary))
        idf: Doubles = 1 + np.log((1 + self.documents) / (1.0 + np.array(self.frequencies)))
        weights = (1 + np.log(counts.values, dtype=np.float64)) * idf[counts.indices]
        rows = counts.rows
        weights /= np.sqrt(np.bincount(rows, weights * weights))[rows]
        return [Ragged(counts.indptr, counts.indices, weights)]
