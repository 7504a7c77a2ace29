"""A follow run learns each file once, in order, through faults and rollbacks."""

from __future__ import annotations

import pytest

from tests.harness.simulation.runner import simulate


@pytest.mark.parametrize(
    "seeds",
    [
        range(4),
        pytest.param(range(4, 20), marks=pytest.mark.system),
        pytest.param(range(20, 400), marks=pytest.mark.long),
    ],
    ids=lambda seeds: str(seeds.start),
)
def test_the_model_is_that_of_one_pass_over_the_good_files(seeds: range) -> None:
    results = [simulate(seed, follow=True) for seed in seeds]
    assert not "\n".join(
        f"scripts/simulate --follow --seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )
    assert any(result.events.get("rollbacks") for result in results)
    assert any(result.events.get("quarantined files") for result in results)
