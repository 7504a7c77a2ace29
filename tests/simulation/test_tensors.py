"""Tensors that pushes leave out keep their own step counts, while shards fail and slices move."""

import pytest

from tests.harness.simulation.runner import simulate


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 200), marks=pytest.mark.long)])
def test_partial_pushes_survive_random_faults(seeds: range) -> None:
    for seed in seeds:
        result = simulate(seed, library=True, durable=True)
        assert not result.failure, f"scripts/simulate --library --durable --seed {seed}"
