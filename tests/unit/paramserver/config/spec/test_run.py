"""How asynchronous workers share a minibatch, and where an example is in the schedule."""

import pytest

from tests.harness.runs import spec


@pytest.mark.parametrize(
    ("batch_size", "shares"),
    [(128, [128]), (128, [43, 43, 42]), (32, [3] * 8 + [2] * 4), (2, [1, 1])],
)
def test_the_shares_add_up_to_the_batch(batch_size: int, shares: list[int]) -> None:
    run = spec(examples=1000)
    assert [run.share_of(batch_size, len(shares), rank) for rank in range(len(shares))] == shares


def test_each_share_has_the_fewest_examples_that_the_model_needs() -> None:
    run = spec(examples=1000, min_examples=16)
    assert [run.most_shares(batch_size) for batch_size in (8, 31, 32, 100)] == [1, 1, 2, 6]


def test_a_batch_that_is_larger_than_the_dataset_is_shared_as_the_dataset() -> None:
    assert spec(examples=100).share_of(1000, 4, 0) == 25


def test_minibatches_are_numbered_as_the_steps_of_bsp() -> None:
    places = [(0, 0), (0, 15), (0, 16), (0, 99), (1, 0), (2, 17)]
    run = spec(examples=100)
    assert [run.minibatch_at(*place, 16) for place in places] == [0, 0, 1, 6, 7, 15]
