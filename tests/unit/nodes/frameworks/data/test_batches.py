"""Collated batches are split by rows or refused, and their summaries tell different data apart."""

from collections import UserDict
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import pytest

from nodes.frameworks.data import Part, split_batch, summarize
from nodes.frameworks.state import NUMPY


class Pair(NamedTuple):
    x: Any
    y: Any


@dataclass(frozen=True)
class Record:
    x: Any
    scale: float


SHAPES = {
    "array": lambda rows: rows,
    "strings": lambda rows: [str(row) for row in rows],
    "tuple": lambda rows: (rows, rows[:, None] * 0.5, np.float32(3), np.array(2), None, "train"),
    "two lists": lambda rows: [[str(row) for row in rows], rows.tolist()],
    "views": lambda rows: [[rows, -rows], tuple(map(str, rows))],
    "tokens": lambda rows: UserDict(ids=[[1] * row for row in rows], meta=[{"a": 1}] * len(rows)),
    "records": lambda rows: Pair(Record(rows, 0.5), MappingProxyType({"y": rows})),
}


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_a_microbatch_is_the_batch_of_its_rows(shape):
    batch = shape(np.arange(5))
    examples = split_batch(batch, NUMPY)
    assert examples.count == 5
    assert repr(examples.load(Part(1, 3, 0))) == repr(shape(np.arange(1, 3)))
    assert repr(examples.load(Part(0, 5, 0))) == repr(batch)
    assert repr(batch) == repr(shape(np.arange(5)))


@pytest.mark.parametrize("other", [np.zeros(3), ["a", "b"], object()])
def test_a_batch_that_cannot_be_split_names_its_obstacle(other):
    batch = {"x": np.zeros(4), "edges": other}
    examples = split_batch(batch, NUMPY)
    assert examples.load(Part(0, examples.count, 0)).keys() == batch.keys()
    assert "batch['edges']" in examples.obstacle


def test_a_summary_tolerates_rounding_and_nothing_else(rng):
    images = 255 * rng.random((8, 32, 32))
    targets = rng.random(8)
    probe = summarize((images, targets, [1, 2]), NUMPY)
    assert probe.matches(summarize((images * (1 + 1e-6), targets, [1, 2]), NUMPY))
    for other in [
        (images[::-1], targets, [1, 2]),
        (images, 1 - targets, [1, 2]),
        (images, targets, [2, 1]),
    ]:
        assert not probe.matches(summarize(other, NUMPY))


@pytest.mark.parametrize("rows", [2, 4])
def test_changing_a_microbatch_in_place_leaves_the_batch_alone(rows):
    batch = {"x": np.ones((4, 2)), "ids": [[1], [2], [3], [4]], "labels": np.arange(4)}
    before = repr(batch)
    microbatch = split_batch(batch, NUMPY).load(Part(0, rows, 0))
    microbatch["x"] /= 255
    microbatch["ids"][0].append(0)
    del microbatch["labels"]
    assert repr(batch) == before
