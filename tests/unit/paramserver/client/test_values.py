"""Conversion of array-likes and pytrees to a table's flat array and back."""

from __future__ import annotations

import itertools
import json
from collections import OrderedDict
from typing import Any

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from paramserver.client.values import check_number, flatten, split_value, unflatten
from paramserver.config.spec.shapes import MAX_SHAPES_BYTES
from paramserver.config.spec.table import TableSpec, parse_table_spec
from paramserver.errors import NonFinite, UserError


def spec_of(value: object) -> TableSpec:
    """Return the specification of a table for a value, after a round trip through JSON."""
    shapes, arrays = split_value("t", value)
    size = sum(array.size for array in arrays.values())
    made = parse_table_spec("t", {"size": size, "shapes": shapes})
    return TableSpec.model_validate(json.loads(json.dumps(made.model_dump(mode="json"))))


def round_trip(value: object) -> Any:
    spec = spec_of(value)
    return unflatten(spec, flatten("t", value, spec))


GRID = np.arange(12, dtype=np.float32).reshape(3, 4)


@pytest.mark.parametrize(
    "value",
    [
        GRID,
        GRID[:, ::-2],
        np.asfortranarray(GRID),
        GRID.astype(np.float64),
        GRID.astype(np.float16),
        GRID.astype(">f4"),
        GRID.astype(np.longdouble),
        GRID.astype(np.int64),
        GRID.astype(np.uint8),
        GRID > 5,
        GRID.tolist(),
        tuple(map(tuple, GRID.astype(int).tolist())),
        [0.5, 1, True, np.float64(2)],
        np.float32(3),
        np.array(3.0),
        7,
        memoryview(GRID.tobytes()),
    ],
)
def test_array_likes_round_trip_as_float32(value: Any) -> None:
    back = round_trip(value)
    assert (back.shape, back.dtype) == (np.shape(value), np.float32)
    np.testing.assert_array_equal(back, np.asarray(value, np.float32))


def test_a_plain_array_is_not_copied() -> None:
    for value in (GRID, GRID.reshape(-1)):
        assert np.shares_memory(flatten("t", value, spec_of(value)), GRID)
        flat = GRID.reshape(-1).copy()
        assert np.shares_memory(unflatten(spec_of(value), flat), flat)


LEAVES = st.lists(st.integers(0, 3), max_size=3).map(tuple)
KEYS = st.text("ab.[0]é ", max_size=4)
TREES = st.recursive(
    LEAVES.map(lambda shape: ("array", shape)),
    lambda inner: (
        st.dictionaries(KEYS, inner, max_size=4)
        | st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(lambda some: ("tuple", some))
    ),
    max_leaves=8,
)


@given(TREES)
def test_pytree_round_trips_in_any_key_order(plan: Any) -> None:
    numbers = itertools.count(1)

    def build(plan: Any) -> Any:
        if isinstance(plan, dict):
            return {key: build(inner) for key, inner in plan.items()}
        if isinstance(plan, list):
            return [build(inner) for inner in plan]
        if plan[0] == "tuple":
            return tuple(build(inner) for inner in plan[1])
        return np.full(plan[1], next(numbers), np.float32)

    def reverse_keys(value: Any) -> Any:
        if isinstance(value, dict):
            return OrderedDict((key, reverse_keys(value[key])) for key in reversed(value))
        return type(value)(map(reverse_keys, value)) if isinstance(value, list | tuple) else value

    value = build(plan)
    try:
        spec = spec_of(value)
    except UserError:
        assume(False)  # empty, or two arrays have the same path
    assert repr(unflatten(spec, flatten("t", value, spec))) == repr(value)
    assert repr(unflatten(spec, flatten("t", reverse_keys(value), spec))) == repr(value)


ONE = np.array(1.0)
TWO = np.array(2.0)


@pytest.mark.parametrize(
    ("initial", "gradient"),
    [
        ((0.0, 0.0), (ONE, TWO)),
        ((ONE, ONE), (1.0, np.float64(2.0))),
        ({"p": [ONE, ONE]}, {"p": [np.float32(1.0), np.float32(2.0)]}),
        ({"p": [ONE, ONE]}, {"p": np.array([1.0, 2.0])}),
        ([ONE, ONE], np.array([1.0, 2.0], np.float32)),
        ([[0.0, 0.0], [0.0, 0.0]], (np.ones(2), [ONE, TWO])),
        ([np.zeros(2), [0.0, 0.0]], [[1.0, 1.0], [1.0, 2.0]]),
        ([np.zeros(2), np.zeros(2)], np.array([[1.0, 1.0], [1.0, 2.0]])),
    ],
)
def test_table_structure_disambiguates_lists_of_numbers(initial: Any, gradient: Any) -> None:
    flat = flatten("t", gradient, spec_of(initial))
    assert flat.tolist() == [1.0] * (len(flat) - 1) + [2.0]


MODEL = {"w": np.ones((2, 3)), "b": np.ones(3)}


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (np.ones((2, 3)), "no single array of shape [2, 3]"),
        ([1.0, 2.0], "no single array of shape [2]"),
        ({**MODEL, "w": np.ones((3, 2))}, "'w' of shape [2, 3], not [3, 2]"),
        ({"w": MODEL["w"]}, "'b' of shape [3], which is missing"),
        ({**MODEL, "c": 1.0}, "no 'c' of shape []"),
        ({**MODEL, "b": None}, "numbers for 'b', not NoneType"),
        ({**MODEL, "b": "abc"}, "numbers for 'b', not str"),
        ({**MODEL, "b": np.ones(3, complex)}, "numbers for 'b', not ndarray of complex128"),
        ({**MODEL, "b": np.zeros(3, "M8[s]")}, "not ndarray of datetime64[s]"),
        ({**MODEL, "b": np.zeros(3, [("float", "f4")])}, "not ndarray of [('float'"),
        ({**MODEL, "b": [[1, 2], [3]]}, "numbers for 'b', not this list: setting an array element"),
        ({**MODEL, "b": np.ma.masked_less([1, 2, 3], 2)}, "not a masked array: fill it first"),
        ({**MODEL, "b": [0, 0, (1 << 24) + 1]}, "exact in float32: integers up to 16,777,216"),
        ({**MODEL, "b": np.full(3, 1 << 63, np.uint64)}, "exact in float32: integers"),
        (iter([MODEL]), "expects numbers, not list_iterator: convert it to a list"),
    ],
)
def test_mismatch_error_names_the_array(value: Any, text: str) -> None:
    with pytest.raises(UserError) as caught:
        flatten("t", value, spec_of(MODEL))
    assert text in str(caught.value)
    assert str(caught.value).startswith("table 't' expects ")
    assert "\n" not in str(caught.value)


def test_mismatch_error_shows_a_wrong_prefix() -> None:
    model = dict.fromkeys("abcdefgh", 1.0)
    with pytest.raises(UserError, match=r"no 'module\.a' .* 'a' of shape"):
        flatten("t", {f"module.{name}": 1.0 for name in model}, spec_of(model))


def test_wrong_shape_error_names_both_shapes() -> None:
    spec = spec_of(np.ones((3, 2)))
    for value in (np.ones(6), [1.0] * 6, [ONE] * 6):
        with pytest.raises(UserError, match=r"'t' .* \[3, 2\], not \[6\]"):
            flatten("t", value, spec)


@pytest.mark.parametrize("wrong", [np.nan, -np.inf, 1e300])
def test_non_finite_error_names_the_array(wrong: float) -> None:
    with pytest.raises(NonFinite, match="NaN .* at 'b'"):
        flatten("t", {**MODEL, "b": [0.0, wrong, 0.0]}, spec_of(MODEL))
    with pytest.raises(NonFinite, match="'t' .*NaN"):
        flatten("t", np.full((2, 2), wrong), spec_of(np.ones((2, 2))))


def test_invalid_initial_value_is_rejected() -> None:
    endless: list[Any] = [MODEL]
    endless.append(endless)
    for value, text in [
        ({}, "at least one element"),
        ({1: np.ones(2)}, "the value has the key 1: keys must be printable strings"),
        ({"a": {"\n": np.ones(2)}}, r"'a' has the key '\n'"),
        ({"a.b": 1.0, "a": {"b": 2.0}}, "two arrays have 'a.b'"),
        (endless, "at most 32 levels of nesting"),
        ({"x" * 9999 + str(i): 1.0 for i in range(500)}, f"the limit is {MAX_SHAPES_BYTES}"),
    ]:
        with pytest.raises(UserError) as caught:
            spec_of(value)
        assert text in str(caught.value), value


@pytest.mark.parametrize(
    "shapes",
    [
        "list",
        5,
        [1.0],
        [True],
        [-1],
        [None],
        ["set", [5]],
        {"a": "b"},
        [5] * 40,
        [1 << 50],
        {"a": [4]},
    ],
)
def test_malformed_shapes_are_rejected(shapes: object) -> None:
    with pytest.raises(UserError, match="^table 't': "):
        parse_table_spec("t", {"size": 5, "shapes": shapes})


@pytest.mark.integration
def test_bfloat16_is_accepted() -> None:
    types = pytest.importorskip("ml_dtypes", reason="NO ML_DTYPES: bfloat16 was not tried")
    assert round_trip(np.array([1.5, -2], types.bfloat16)).tolist() == [1.5, -2.0]


@pytest.mark.integration
def test_pytorch_tensors_are_accepted() -> None:
    torch = pytest.importorskip("torch", reason="NO PYTORCH: its tensors were not tried")
    model = torch.nn.Linear(3, 2)
    value = round_trip(dict(model.named_parameters()))
    np.testing.assert_array_equal(value["weight"], model.weight.detach().numpy())
    half = {"h": torch.ones(2, dtype=torch.bfloat16), "n": torch.tensor(7)}
    assert repr(round_trip(half)["h"].tolist()) == "[1.0, 1.0]"
    with pytest.raises(UserError, match="'weight', not NoneType"):
        flatten("t", {name: p.grad for name, p in model.named_parameters()}, spec_of(value))


def test_scale_must_be_a_finite_float32() -> None:
    for half in (0.5, np.float16(0.5), np.float32(0.5), np.array(0.5)):
        assert check_number("scale", half) == 0.5
    for wrong in ("1", None, np.ones(1), np.nan, 1e39, np.float64(-1e39), 10**400):
        with pytest.raises(UserError, match="scale must be"):
            check_number("scale", wrong)
