"""Parsing of ``--over``, grids, and the choice of the sampler."""

from __future__ import annotations

import numpy as np
import pytest

from nodes.builtin.search.records import choose_sampler
from nodes.builtin.search.space import (
    Range,
    Space,
    grid_point,
    parse_options,
    parse_space,
    probe_points,
)
from paramserver.errors import UserError


def space_of(*options: str) -> Space:
    return parse_space(parse_options(options))


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("train.learning_rate=0.1, 1e-2", [0.1, 0.01]),
        ("train.optimizer=adam,sgd", ["adam", "sgd"]),
        ("data.standardize=true,min_max", [True, "min_max"]),
        ("train.learning_rate=[[0,0.1],[9,0.2]],0.3", [[[0, 0.1], [9, 0.2]], 0.3]),
        ("model.layers=[{units=8},{}],[{}]", [[{"units": 8}, {}], [{}]]),
        ('data.drop="a,]",b', ["a,]", "b"]),
        ("model.layers.0.units=16:256", Range(16, 256)),
        ("train.momentum=0:0.9", Range(0, 0.9)),
        ("train.l1=1e-6:.1:log", Range(1e-6, 0.1, log=True)),
    ],
)
def test_lists_and_ranges(option: str, expected: object) -> None:
    assert list(space_of(option).values()) == [expected]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ((), "nothing to search"),
        (("seed",), "key=values"),
        (("seed=1,",), "a value is missing"),
        (("seed=1,2,1",), "1 is listed twice"),
        (("seed=1", "seed=2"), "given twice"),
        (("seed=1:3,7",), "either a list"),
        (("seed=3:1",), "lower to a higher"),
        (("seed=1:9:2",), "LOW:HIGH:log"),
        (("train.l1=0:0.1:log",), "above 0"),
        (("train.l1=nan,1",), "finite"),
        (("model.layers=[{}]", "model.layers.0.units=3"), "is part of"),
    ],
)
def test_invalid_options(options: tuple[str, ...], message: str) -> None:
    with pytest.raises(UserError, match=message):
        space_of(*options)


def test_python_values_become_json_types() -> None:
    space = parse_space({"seed": np.arange(2), "data.image_size": [(8, 8)]})
    assert space == {"seed": [0, 1], "data.image_size": [[8, 8]]}
    assert type(grid_point(space, 0)["seed"]) is int
    with pytest.raises(UserError, match="expected a list"):
        parse_space({"seed": 3})


def test_grid_has_each_combination_once_and_probes_have_each_end() -> None:
    space = space_of("train.optimizer=adam,sgd", "seed=1:3")
    points = [tuple(grid_point(space, index).values()) for index in range(6)]
    assert points == [(name, seed) for name in ("adam", "sgd") for seed in (1, 2, 3)]
    probes = [tuple(point.values()) for point in probe_points(space)]
    assert probes == [("adam", 1), ("sgd", 1), ("adam", 3)]


def test_rounding_stays_in_the_range() -> None:
    assert Range(0.0, 1.0).round(0.123456) == 0.1235
    assert Range(0.0, 0.99999).round(0.99998) == 0.99999


def test_default_sampler_and_number_of_trials() -> None:
    lists = space_of("seed=1,2,3")
    ranges = space_of("train.l1=0:0.1")
    assert choose_sampler(lists, None, None) == ("grid", 3)
    assert choose_sampler(lists, None, 2) == ("tpe", 2)
    assert choose_sampler(lists, "random", None) == ("random", 3)
    assert choose_sampler(ranges, None, None) == ("tpe", 20)
    for arguments in (
        (ranges, "grid", None),
        (lists, "grid", 2),
        (lists, "x", 1),
        (lists, None, 0),
    ):
        with pytest.raises(UserError):
            choose_sampler(*arguments)
