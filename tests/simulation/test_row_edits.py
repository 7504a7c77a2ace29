"""Rows that are set or deleted stay so, and scans stay complete, while shards fail and slices move."""

import pytest

from tests.harness.simulation.runner import simulate


@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        pytest.param(range(2, 200), marks=pytest.mark.long),
    ],
)
def test_edited_rows_survive_random_faults(seeds: range) -> None:
    for seed in seeds:
        result = simulate(seed, library=True, rows=True)
        assert not result.failure, f"scripts/simulate --library --rows --seed {seed}"
