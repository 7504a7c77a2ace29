"""The values of a versioned table keep their dtypes and bits, or are refused by name."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.client.packing import pack, packed_fields, unpack
from paramserver.client.values import split_value
from paramserver.config import TableSpec, find_nan
from paramserver.errors import NonFinite, UserError
from tests.harness.versions import FLOAT_TYPES, bits_of, every_dtype


def spec_of(value: object) -> TableSpec:
    fields = packed_fields("t", *split_value("t", value, exact=True))
    return TableSpec(consistency="bsp", combine="publish", **fields)


def round_trip(value: object) -> Any:
    spec = spec_of(value)
    return unpack(spec, pack("t", value, spec))


def test_each_array_can_be_a_table_of_its_own() -> None:
    state = every_dtype(0) | {"strided": np.arange(8)[::-2]}
    assert bits_of({name: round_trip(array) for name, array in state.items()}) == bits_of(state)
    assert round_trip(np.array([1, 2], ">i4")).tolist() == [1, 2]


@pytest.mark.parametrize("dtype", FLOAT_TYPES)
@pytest.mark.parametrize("nan", [np.nan, -np.nan])
def test_nan_is_found_in_its_slice(dtype: type, nan: float) -> None:
    state = {"a": np.int8(-1), "b": np.zeros(100, dtype)}
    spec = spec_of(state)
    words = pack("t", state, spec)
    state = unpack(spec, words)
    state["b"][-1] = nan
    assert find_nan(spec.layout, words[:32]) is None
    assert find_nan(spec.layout, words[32:], 32) == spec.layout[1]
    with pytest.raises(NonFinite, match="b contains"):
        pack("t", state, spec)


def test_nothing_is_converted() -> None:
    with pytest.raises(UserError, match="int64 for count, not float64"):
        pack("t", {"count": 0.5}, spec_of({"count": 0}))
    for value in [2**60 + 1, 0.5], 2**64, 1j:
        with pytest.raises(UserError, match="count"):
            spec_of({"count": value})


@pytest.mark.parametrize(
    "change", [{"size": 1}, {"combine": "update"}, {"dtypes": ["O"]}, {"dtypes": ["int32"] * 2}]
)
def test_dtypes_must_match_their_table(change: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="TableSpec"):
        TableSpec.model_validate(spec_of(0).model_dump() | change)
