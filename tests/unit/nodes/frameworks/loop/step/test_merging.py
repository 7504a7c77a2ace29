"""Merged microbatches follow the shares, and still fit in memory and in their batches."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop.checks.microbatches import LoopChecks
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.scripts import new_script


@pytest.mark.parametrize(
    ("initial", "batches", "expected"),
    [
        (1, [16], [12, 4]),
        (2, [16], [6, 6, 4]),
        (1, [8, 8], [8, 4, 4]),
        (1, [3], [1, 1, 1]),
    ],
    ids=["one part each", "bounded by the first size", "cut between batches", "short step"],
)
def test_each_example_counts_once(initial: int, batches: list[int], expected: list[int]) -> None:
    group = LocalGroup()
    group.microbatches = 8
    group.initial_microbatches = initial
    group.merged = [6, 2]
    examples = np.arange(sum(batches), dtype=np.float32)[:, None]
    # The split check would fix the microbatches of a run whose first step is the short one.
    with new_script(group), mock.patch.object(LoopChecks, "run_if_due", return_value=()):
        run = NumpyRun(model := Model(1))
        for batch in run.steps(np.split(examples, len(batches)), accumulate=len(batches)):
            for x in batch:
                run.output(len(x))
                run.backward(float(x.mean()), x.mean(axis=0))
    assert batch.outputs == expected
    assert model.gradient == pytest.approx(examples.mean(axis=0))


@pytest.mark.parametrize(("use", "expected"), [(0.01, [16]), (0.6, [4] * 4)])
def test_remaining_member_computes_larger_pieces_only_if_it_has_room(
    use: float, expected: list[int]
) -> None:
    group = LocalGroup()
    group.initial_microbatches = 4
    group.merged = [1]
    with (
        new_script(group),
        mock.patch("nodes.frameworks.loop.FrameworkBackend.memory_use", return_value=use),
    ):
        run = NumpyRun(Model(1))
        for batch in run.steps([np.ones((16, 1), np.float32)] * 4):
            for x in batch:
                run.output(len(x))
                run.backward(float(x.mean()), x.mean(axis=0))
    assert batch.outputs == expected
