"""Each local step reaches the shards exactly once, although the worker trains during an exchange."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.client.deltas.exchange import DeltaExchange, Fragment
from paramserver.client.results import PulledTable
from paramserver.config.spec.table import Compression
from paramserver.shard import EncodedGradient
from paramserver_kernels.codec import REFERENCE
from tests.harness.shard import SIZE, A, B, FakeShard

STATE = 10


class Worker:
    """One of two workers, with its own weights. It stands in for its table's handle too."""

    def __init__(self, start: float | Floats, *, is_remote: bool = False) -> None:
        self.shard = FakeShard(state=STATE, compression=Compression(codec="int4"))
        self.shard.finish(self.shard.push(B, 0, start, is_delta=True))
        self.router = SimpleNamespace(entry=SimpleNamespace(spec=self.shard.table.spec))
        self.has_remote_replica = is_remote
        self.shadows = None
        self.pushed: list[Floats | EncodedGradient] = []
        table: Any = self
        self.exchange = DeltaExchange(table, REFERENCE)
        self.fragments = Fragment.split(self.shard.table.spec, 2)
        self.weights = self.shard.weights()

    async def pull_into(self, out: PulledTable, slices: list[int] | None, **_: Any) -> bool:
        slices = slices or [0, 1, 2]
        bounds = self.shard.table.bounds
        span = slice(bounds[slices[0]], bounds[slices[-1] + 1])
        out.weights[span] = self.shard.weights()[span]
        for index in slices:
            out.versions[index] = self.shard.slices[index].n
        return True

    async def push_checked(
        self, values: Floats | EncodedGradient, slices: range, **fields: Any
    ) -> None:
        shard = self.shard
        self.pushed.append(values)
        if isinstance(values, EncodedGradient):
            assert shard.table.codec is not None
            part = shard.table.codec.decode(slices, np.asarray(values.of(slices)))
        else:
            part = values[shard.table.bounds[slices.start] : shard.table.bounds[slices.stop]]
        to = shard.slices[slices.start : slices.stop]
        sequence = len(self.pushed)
        delta = {"workers": fields["workers"], "pulled": fields["computed_from"][slices.start]}
        shard.finish(shard.push(A, sequence, part, 0, 1.0, to, is_delta=True, **delta))

    async def start(self) -> Worker:
        await self.exchange.pull(1.0)
        return self

    async def exchange_fragment(self, fragment: Fragment, meanwhile: float | Floats = 0.0) -> float:
        """Exchange a fragment while local steps add ``meanwhile``, and return its delta's norm."""
        exchange = self.exchange
        exchange.sent[fragment.span] = self.weights[fragment.span]
        delta = exchange.prepare(fragment)
        await exchange.push(delta, 1.0, workers=2)
        self.weights += meanwhile
        exchange.rebase(fragment, self.weights)
        return delta.norm


@pytest.mark.parametrize(("count", "expected"), [(1, 1), (2, 2), (3, 3), (9, 3)])
@pytest.mark.parametrize("state", [0, STATE, SIZE - 1])
def test_fragments_cover_the_table_once(count: int, expected: int, state: int) -> None:
    fragments = Fragment.split(FakeShard(state=state).table.spec, count)
    elements = range(SIZE)
    assert len(fragments) == expected
    assert [index for one in fragments for index in one.slices] == [0, 1, 2]
    assert [at for one in fragments for at in elements[one.span]] == [*elements]
    assert [at for one in fragments for at in elements[one.trainable]] == [*range(SIZE - state)]
    assert [at for one in fragments for at in elements[one.state]] == [*range(SIZE - state, SIZE)]


async def test_steps_during_an_exchange_are_rebased_and_pushed_with_the_next() -> None:
    """This is the example in the module's documentation."""
    worker = await Worker(10.0).start()
    shard = worker.shard
    first, second = worker.fragments
    worker.weights -= 2
    shard.finish(shard.push(B, 1, -3.0, is_delta=True, workers=2))
    norm = await worker.exchange_fragment(first, meanwhile=-1.0)
    assert norm == pytest.approx(2 * first.span.stop**0.5)
    assert {*shard.weights()[first.span]} == {7.5}
    assert {*worker.weights[first.span]} == {6.5}
    assert {*worker.weights[second.span]} == {7}
    await worker.exchange_fragment(worker.exchange.whole)
    assert {*shard.weights()[first.span]} == {7.5 - 1 / 2}
    assert {*shard.weights()[second.trainable]} == {8.5 - 3 / 2}
    np.testing.assert_array_equal(worker.weights, shard.weights())


@pytest.mark.parametrize("is_remote", [False, True])
async def test_frozen_weights_keep_their_bits_and_no_progress_is_lost(
    rng: np.random.Generator, *, is_remote: bool
) -> None:
    start = rng.standard_normal(SIZE, np.float32)
    worker = await Worker(start, is_remote=is_remote).start()
    is_trained = np.arange(SIZE) % 7 < 4  # so frozen weights share the codec's blocks with others
    steps = 0.1 * rng.standard_normal((20, SIZE), np.float32) * is_trained
    for index, step in enumerate(steps):
        await worker.exchange_fragment(worker.fragments[index % 2], meanwhile=step)
    for _ in range(3):  # each push sends most of what the compression has left out
        await worker.exchange_fragment(worker.exchange.whole)
    assert all(isinstance(one, EncodedGradient) == is_remote for one in worker.pushed)
    for weights in (worker.weights, worker.shard.weights()):
        assert weights[~is_trained].tobytes() == start[~is_trained].tobytes()
        expected = start + steps.sum(axis=0) / 2
        np.testing.assert_allclose(weights[:-STATE], expected[:-STATE], atol=1e-3)


async def test_a_running_variance_is_averaged_and_never_becomes_negative() -> None:
    worker = await Worker(1.0).start()
    worker.weights[-STATE:] = 9
    assert await worker.exchange_fragment(worker.exchange.whole, meanwhile=-8.5) == 0
    assert {*worker.shard.weights()[-STATE:]} == {5}
    assert {*worker.weights[-STATE:]} == {0.5}, "rebasing alone would give 5 - 8.5"


@pytest.mark.parametrize("element", [-STATE - 1, -1], ids=["weight", "state"])
@pytest.mark.parametrize("value", [np.nan, np.inf])
async def test_a_delta_that_is_not_finite_has_no_norm(element: int, value: float) -> None:
    worker = await Worker(1.0, is_remote=True).start()
    worker.exchange.sent[:] = worker.weights
    worker.exchange.sent[element] = value
    norms = [worker.exchange.prepare(one).norm for one in worker.fragments]
    assert np.isnan(norms).tolist() == [False, True]
