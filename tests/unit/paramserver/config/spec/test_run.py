"""How asynchronous workers share a minibatch, and where an example is in the schedule."""

import pytest

from paramserver.config.spec.run import MAX_ADAM_SHARES, MAX_SHARES
from paramserver.config.spec.table import Optimizer
from tests.harness.runs import spec


@pytest.mark.parametrize(
    ("batch_size", "workers", "min_examples", "share"),
    [
        (128, 1, 1, 128),
        (128, 4, 1, 32),
        (128, 3, 1, 43),
        (2, 4, 1, 1),
        (10 * MAX_SHARES, 1000, 1, 10),
        (32, 4, 16, 16),
        (8, 4, 16, 8),
    ],
)
def test_a_share_is_a_part_of_the_batch_with_a_floor(
    batch_size: int, workers: int, min_examples: int, share: int
) -> None:
    assert spec(examples=1000, min_examples=min_examples).share_of(batch_size, workers) == share


def test_a_batch_that_is_larger_than_the_dataset_is_shared_as_the_dataset() -> None:
    assert spec(examples=100).share_of(1000, 4) == 25


def test_adam_takes_smaller_shares() -> None:
    run = spec(local_optimizer=Optimizer(name="adam"))
    assert run.share_of(10 * MAX_ADAM_SHARES, 1000) == 10


def test_minibatches_are_numbered_as_the_steps_of_bsp() -> None:
    places = [(0, 0), (0, 15), (0, 16), (0, 99), (1, 0), (2, 17)]
    run = spec(examples=100)
    assert [run.minibatch_at(*place, 16) for place in places] == [0, 0, 1, 6, 7, 15]
