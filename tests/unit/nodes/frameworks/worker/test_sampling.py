"""A worker predicts exactly the microbatches that the scheduler's windows will give it."""

from itertools import islice

from nodes.frameworks.description import DataInfo
from nodes.frameworks.worker.sampling import Sampler
from paramserver.training.task import MicrobatchInfo

DATA = DataInfo(length=18, batch_size=8, shuffle=True)


def test_prediction_crosses_epochs_and_skips_empty_microbatches() -> None:
    sampler = Sampler(DATA, seed=5)
    info = MicrobatchInfo(step=1, microbatch=2, microbatches=4, assigned=((2, 4),))
    expected = [(0, 14, 16, 1, 3), (0, 17, 18, 2, 3), (1, 4, 6, 3, 2), (1, 6, 8, 3, 3)]
    assert list(islice(sampler.predict(info), 4)) == [
        sampler.microbatch(epoch, start, stop, MicrobatchInfo(step, index))
        for epoch, start, stop, step, index in expected
    ]
    assert not list(sampler.predict(info._replace(assigned=())))


def test_each_epoch_has_its_own_order_and_each_microbatch_its_own_seeds() -> None:
    sampler = Sampler(DATA, seed=5)
    orders = [sampler.indices(sampler.microbatch(e, 0, 18, MicrobatchInfo())) for e in range(2)]
    assert sorted(orders[0]) == sorted(orders[1]) == list(range(18))
    assert orders[0] != orders[1]
    batches = [
        Sampler(DATA, seed).microbatch(0, 0, 1, MicrobatchInfo(step, index))
        for seed in range(3)
        for step in range(3)
        for index in range(3)
    ]
    assert len({seed for batch in batches for seed in (batch.seed, batch.compute_seed)}) == 54
