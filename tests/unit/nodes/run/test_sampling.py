import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from nodes.run.sampling import EPOCH_STREAM, TEST_SPLIT_STREAM, permutation, random_words


@given(st.integers(0, 2**63 - 1), st.integers(0, 10_000), st.integers(0, 300))
@settings(max_examples=50)
def test_permutation_contains_every_index_once(seed: int, epoch: int, n: int) -> None:
    order = permutation(seed, epoch, n)
    assert order.dtype == np.int64
    assert sorted(order.tolist()) == list(range(n))
    np.testing.assert_array_equal(order, permutation(seed, epoch, n))


def test_order_depends_on_seed_and_epoch() -> None:
    orders = {
        tuple(permutation(seed, epoch, 50).tolist())
        for seed in (0, 1, 1 << 40)
        for epoch in (0, 1, 2)
    }
    assert len(orders) == 9


def test_the_order_is_the_same_on_every_machine() -> None:
    """Checkpoints and multi-machine runs depend on exactly this order."""
    assert permutation(7, 3, 10).tolist() == [0, 6, 9, 8, 4, 7, 2, 1, 3, 5]


def test_random_streams_do_not_overlap() -> None:
    streams = [
        random_words(5, stream_id, index, 64)
        for stream_id in (EPOCH_STREAM, TEST_SPLIT_STREAM)
        for index in (0, 1, 2**33)
    ]
    assert len({word for stream in streams for word in stream.tolist()}) > 6 * 64 - 3
