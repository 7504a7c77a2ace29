"""Looks up categories and ids in an ONNX graph, accepting the spellings that the pipeline accepts."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import Literal

import numpy as np

from nodes.builtin.data.readers.tabular.cells import MAX_EXACT_INTEGER, MISSING_TOKENS, parse_number
from nodes.builtin.interop.onnx.graph import OnnxGraph, Tensor

Spelling = Literal["words", "codes", "numbers"]
"""How a tensor holds categories: as strings, as strings that spell numbers, or as float64."""


def encode(
    g: OnnxGraph, x: Tensor, spelling: Spelling, codes: Mapping[str, int], other: int, missing: int
) -> Tensor:
    """Replace each category by its code.

    Args:
        g: The graph.
        x: The categories, [batch, n].
        spelling: How ``x`` holds them.
        codes: The int64 code of each category, spelled as `read_strings` spells it.
        other: The code of any other category.
        missing: The code of a missing value.

    Returns:
        int64 [batch, n].
    """
    if spelling == "words":
        aliases = {alias: code for name, code in codes.items() for alias in _aliases(name)}
        return g.lookup(x, {**aliases, **codes, "": missing}, other)
    number = x
    if spelling == "codes":  # parsed, so that "02134", "2134" and "2134.0" are equal
        markers = {form: 1 for token in sorted(MISSING_TOKENS) for form in _casings(token)}
        is_missing = g.cast(g.lookup(x, markers, 0), np.bool_)
        number = g.cast(g("Where", is_missing, np.array("nan", object), x), np.float64)
    exact = g("Less", g("Abs", number), np.float64(MAX_EXACT_INTEGER))
    whole = g("And", exact, g("Equal", number, g("Floor", number)))
    integer = g.cast(g("Where", whole, number, np.float64(0)), np.int64)
    if spelling == "codes":  # float64 would round a long code
        long = g("GreaterOrEqual", g("Abs", number), np.float64(MAX_EXACT_INTEGER))
        digits = g.cast(g.cast(g("Where", long, x, np.array("0", object)), np.uint64), np.int64)
        integer = g("Where", long, digits, integer)
        whole = g("Or", whole, long)
    integers = {}
    fractions = {}
    for name, code in codes.items():
        if _is_integer(name) and -(1 << 63) <= int(name) < 1 << 64:
            integers[(int(name) + (1 << 63)) % (1 << 64) - (1 << 63)] = code
        elif (value := parse_number(name)) is not None:
            fractions[value] = code
    result = g("Where", whole, g.lookup(integer, integers, other), np.int64(other))
    if fractions:  # `LabelEncoder` has no float64 keys in this opset
        equal = g("Equal", g.unsqueeze(number), np.array(list(fractions)))
        matches = g.cast(equal, np.float32)
        known = g.cast(g("ReduceMax", matches, axes=[2], keepdims=0), np.bool_)
        position = g("ArgMax", matches, axis=2, keepdims=0)
        found = g("Gather", np.array(list(fractions.values()), np.int64), position)
        result = g("Where", known, found, result)
    return g("Where", g("IsNaN", number), np.int64(missing), result)


def _is_integer(text: str) -> bool:
    digits = text.removeprefix("-")
    return digits.isascii() and digits.isdecimal() and len(digits) <= 20 and str(int(text)) == text


def _casings(word: str) -> list[str]:
    letters = (dict.fromkeys((letter, letter.upper())) for letter in word)
    return list(map("".join, product(*letters)))


def _aliases(category: str) -> list[str]:
    """Return the other spellings of a category, such as "True" for "true" or "3.0" for "3"."""
    if category in ("true", "false"):
        return _casings(category)
    return [f"{category}.0", f"{category}.00"] if _is_integer(category) else []
