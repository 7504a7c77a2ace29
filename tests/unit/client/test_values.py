"""Values of a program as a table holds them: every array-like, trees of them, and what is none."""

from __future__ import annotations

import itertools
import json
from collections import OrderedDict
from typing import Any

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from paramserver.client.values import flatten, put_together, scale_of, take_apart
from paramserver.errors import NonFinite, UserError
from paramserver.spec.shapes import LARGEST
from paramserver.spec.table import TableSpec, parse_table_spec


def spec_of(value: object) -> TableSpec:
    """Return the specification of a table for a value, as another peer reads it."""
    shapes, arrays = take_apart("t", value)
    size = sum(array.size for array in arrays.values())
    made = parse_table_spec("t", {"size": size, "shapes": shapes})
    return TableSpec.model_validate(json.loads(json.dumps(made.model_dump(mode="json"))))


def there_and_back(value: object) -> Any:
    spec = spec_of(value)
    return put_together(spec, flatten("t", value, spec))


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
def test_whatever_numpy_makes_an_array_of_comes_back_as_float32_of_its_shape(value: Any) -> None:
    back = there_and_back(value)
    assert (back.shape, back.dtype) == (np.shape(value), np.float32)
    np.testing.assert_array_equal(back, np.asarray(value, np.float32))


def test_a_plain_array_is_not_copied() -> None:
    for value in (GRID, GRID.reshape(-1)):
        assert np.shares_memory(flatten("t", value, spec_of(value)), GRID)
        flat = GRID.reshape(-1).copy()
        assert np.shares_memory(put_together(spec_of(value), flat), flat)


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
def test_a_tree_comes_back_as_it_was_whatever_the_order_of_its_keys(plan: Any) -> None:
    numbers = itertools.count(1)

    def grow(plan: Any) -> Any:
        if isinstance(plan, dict):
            return {key: grow(inner) for key, inner in plan.items()}
        if isinstance(plan, list):
            return [grow(inner) for inner in plan]
        if plan[0] == "tuple":
            return tuple(grow(inner) for inner in plan[1])
        return np.full(plan[1], next(numbers), np.float32)

    def turned(value: Any) -> Any:
        if isinstance(value, dict):
            return OrderedDict((key, turned(value[key])) for key in reversed(value))
        return type(value)(map(turned, value)) if isinstance(value, list | tuple) else value

    value = grow(plan)
    try:
        spec = spec_of(value)
    except UserError:
        assume(False)  # it has no element, or two arrays of one path
    assert repr(put_together(spec, flatten("t", value, spec))) == repr(value)
    assert repr(put_together(spec, flatten("t", turned(value), spec))) == repr(value)


ONE, TWO = np.array(1.0), np.array(2.0)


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
def test_a_list_of_numbers_is_for_the_table_what_it_was_at_its_creation(
    initial: Any, gradient: Any
) -> None:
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
        ({**MODEL, "b": [0, 0, (1 << 24) + 1]}, "holds exactly: whole ones up to 16,777,216"),
        ({**MODEL, "b": np.full(3, 1 << 63, np.uint64)}, "holds exactly: whole ones"),
        (iter([MODEL]), "takes numbers, not list_iterator: make a list of it"),
    ],
)
def test_what_does_not_fit_is_one_error_that_names_the_array(value: Any, text: str) -> None:
    with pytest.raises(UserError) as caught:
        flatten("t", value, spec_of(MODEL))
    assert text in str(caught.value)
    assert str(caught.value).startswith("table 't' takes ")
    assert "\n" not in str(caught.value)


def test_an_array_of_another_shape_is_named_by_it() -> None:
    spec = spec_of(np.ones((3, 2)))
    for value in (np.ones(6), [1.0] * 6, [ONE] * 6):
        with pytest.raises(
            UserError, match=r"^table 't' takes an array of shape \[3, 2\], not \[6\]$"
        ):
            flatten("t", value, spec)


@pytest.mark.parametrize("wrong", [np.nan, -np.inf, 1e300])
def test_numbers_that_float32_has_not_are_named_by_their_array(wrong: float) -> None:
    with pytest.raises(NonFinite, match="hold NaN or infinity at 'b': not sent"):
        flatten("t", {**MODEL, "b": [0.0, wrong, 0.0]}, spec_of(MODEL))
    with pytest.raises(NonFinite, match="table 't' hold NaN or infinity: not sent"):
        flatten("t", np.full((2, 2), wrong), spec_of(np.ones((2, 2))))


def test_what_no_table_can_hold_is_refused_as_it_is_created() -> None:
    endless: list[Any] = [MODEL]
    endless.append(endless)
    for value, text in [
        ({}, "greater than 0"),
        ({1: np.ones(2)}, "it has the key 1: a key must be printable text"),
        ({"a": {"\n": np.ones(2)}}, r"'a' has the key '\n'"),
        ({"a.b": 1.0, "a": {"b": 2.0}}, "no two arrays that are called 'a.b'"),
        (endless, "dicts and lists up to 32 deep"),
        ({"x" * 99 + str(i): 1.0 for i in range(1000)}, f"and {LARGEST} are the limit"),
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
def test_shapes_that_a_stranger_made_up_are_refused(shapes: object) -> None:
    with pytest.raises(UserError, match="^table 't': "):
        parse_table_spec("t", {"size": 5, "shapes": shapes})


@pytest.mark.integration
def test_bfloat16_is_a_number_like_others() -> None:
    types = pytest.importorskip("ml_dtypes", reason="NO ML_DTYPES: bfloat16 was not tried")
    assert there_and_back(np.array([1.5, -2], types.bfloat16)).tolist() == [1.5, -2.0]


@pytest.mark.integration
def test_tensors_of_pytorch_come_as_they_are() -> None:
    torch = pytest.importorskip("torch", reason="NO PYTORCH: its tensors were not tried")
    model = torch.nn.Linear(3, 2)
    value = there_and_back(dict(model.named_parameters()))
    np.testing.assert_array_equal(value["weight"], model.weight.detach().numpy())
    half = {"h": torch.ones(2, dtype=torch.bfloat16), "n": torch.tensor(7)}
    assert repr(there_and_back(half)["h"].tolist()) == "[1.0, 1.0]"
    with pytest.raises(UserError, match="'weight', not NoneType"):
        flatten("t", {name: p.grad for name, p in model.named_parameters()}, spec_of(value))


def test_a_scale_is_one_number_that_float32_has() -> None:
    for half in (0.5, np.float16(0.5), np.float32(0.5), np.array(0.5)):
        assert scale_of(half) == 0.5
    for wrong in ("1", None, np.ones(1), np.nan, 1e39, np.float64(-1e39), 10**400):
        with pytest.raises(UserError, match="a gradient cannot be scaled by .*, which is no float"):
            scale_of(wrong)
