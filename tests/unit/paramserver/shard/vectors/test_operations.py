"""Solver vector requests are applied atomically and exactly once."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.errors import BadMessage, NonFinite, NotReady, OutOfMemory, Rejected, StaleSequence
from paramserver.shard import memory as shard_memory
from paramserver.shard.messages import SliceRef
from paramserver.shard.vectors.messages import CombineVectors, DotPair, LinearCombination, Summand
from paramserver.shard.vectors.operations import ComputeWork
from paramserver.shard.vectors.store import MAX_VECTORS
from tests.harness.shard import SIZE, FakeShard, LimitedAllocator

ONES = np.ones(SIZE, np.float32)


def compute_work(
    shard: FakeShard,
    request: int,
    *combinations: tuple[int, dict[int, float]],
    dots: Sequence[tuple[int, int]] = (),
    drop: Sequence[int] = (),
    put: int | None = None,
    owner: int = 5,
) -> ComputeWork:
    message = CombineVectors(
        table="t",
        owner=owner,
        request=request,
        slices=[SliceRef(slice_.index, 7) for slice_ in shard.slices],
        drop=[*drop],
        put=put,
        combinations=[
            LinearCombination(number, [Summand(c, of, None) for of, c in summands.items()])
            for number, summands in combinations
        ],
        dots=[DotPair(*pair) for pair in dots],
        get=None,
    )
    return ComputeWork(shard.table, shard.slices, message, ONES)


def run(shard: FakeShard, work: ComputeWork) -> list[float]:
    """Run the work and return the dot products."""
    (error,) = shard.run(work)
    assert error is None
    return [sum(of_slices) for of_slices in zip(*work.dots, strict=True)]


def vector(shard: FakeShard, number: int) -> Floats:
    return np.concatenate([slice_.vectors[number] for slice_ in shard.slices])


def test_retried_request_is_idempotent() -> None:
    shard = FakeShard()
    first = compute_work(shard, 1, (2, {9: 2.0}), (3, {9: 1.0, 2: 1.0}), dots=[(2, 3)], put=9)
    again = compute_work(shard, 1, (2, {9: 2.0}), (3, {9: 1.0, 2: 1.0}), dots=[(2, 3)], put=9)
    assert run(shard, first) == run(shard, again) == [6.0 * SIZE]
    assert (vector(shard, 3) == 3).all()

    step = {0: 1.0, 3: 0.5}
    for _ in range(3):
        run(shard, compute_work(shard, 2, (0, step)))
    assert (shard.weights() == 1.5).all()
    with pytest.raises(StaleSequence):
        compute_work(shard, 1, (4, {})).prepare()
    with pytest.raises(Rejected, match="request 4 .* after 2"):
        compute_work(shard, 4).prepare()


def test_dropped_vectors_free_capacity_in_the_same_request() -> None:
    shard = FakeShard()
    run(shard, compute_work(shard, 1, *((number, {}) for number in range(2, MAX_VECTORS + 2))))
    with pytest.raises(Rejected, match=f"at most {MAX_VECTORS} vectors"):
        compute_work(shard, 2, (MAX_VECTORS + 2, {})).prepare()
    run(shard, compute_work(shard, 2, (MAX_VECTORS + 2, {}), drop=[2]))
    with pytest.raises(Rejected, match="vector 2 does not exist"):
        compute_work(shard, 3, dots=[(2, 3)]).prepare()
    with pytest.raises(Rejected, match="are immutable"):
        compute_work(shard, 3, (3, {})).prepare()


def test_newer_client_discards_the_vectors_and_fences_the_older_one() -> None:
    shard = FakeShard()
    run(shard, compute_work(shard, 1, put=9))
    with pytest.raises(Rejected, match="vector 2 does not exist"):
        compute_work(shard, 1, dots=[(2, 2)], owner=6).prepare()
    run(shard, compute_work(shard, 1, (2, {}), owner=6))
    with pytest.raises(Rejected, match="a newer client"):
        compute_work(shard, 2).prepare()


def test_a_request_that_overflows_changes_nothing() -> None:
    shard = FakeShard()
    run(shard, compute_work(shard, 1, put=9))
    work = compute_work(shard, 2, (2, {9: 1.0}), (0, {9: 1e39}))
    (error,) = shard.run(work)
    assert isinstance(error, NonFinite)
    assert (shard.weights() == 0).all()
    assert all(2 not in slice_.vectors for slice_ in shard.slices)
    run(shard, compute_work(shard, 2, (2, {9: 1.0})))


def test_out_of_memory_request_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = LimitedAllocator()
    monkeypatch.setattr(shard_memory, "uninitialized", memory)
    shard = FakeShard()
    run(shard, compute_work(shard, 1, put=9))
    for left in range(100):
        memory.left = left
        work = compute_work(shard, 2, (2, {9: 2.0}), (0, {9: 1.0}), dots=[(9, 2)])
        try:
            (error,) = shard.run(work)
        except OutOfMemory as shortage:
            error = shortage
        if error is None:
            break
        assert isinstance(error, OutOfMemory)
        assert (shard.weights() == 0).all()
        assert all(2 not in slice_.vectors for slice_ in shard.slices)
    assert left > 3
    assert (shard.weights() == 1).all()


def test_dot_product_is_reproducible(rng: np.random.Generator) -> None:
    shard = FakeShard()
    other = FakeShard()
    a, b = (rng.normal(size=SIZE).astype(np.float32) for _ in range(2))
    found = []
    for one in (shard, other):
        for request, values in enumerate((a, b), 1):
            work = compute_work(one, request, put=request + 1)
            work._body = values
            run(one, work)
        found.append(compute_work(one, 3, dots=[(2, 3)]))
        run(one, found[-1])
    assert found[0].dots == found[1].dots
    assert sum(dots[0] for dots in found[0].dots) == pytest.approx(a.astype(float) @ b, rel=1e-12)


def test_microbatches_resent_after_failover_do_not_count_for_the_next_step() -> None:
    first = FakeShard(steps=2, combine="solver")
    second = FakeShard(steps=2, combine="solver")
    first.finish(*(first.push_microbatch(0, microbatch, ONES) for microbatch in range(2)))
    for old, new in zip(first.slices, second.slices, strict=True):
        new.vectors = old.vectors  # like a promoted backup
    second.finish(second.push_microbatch(0, 1, 100 * ONES))
    run(second, compute_work(second, 1, (0, {1: 1.0})))
    assert (second.weights() == 2).all()
    second.finish(*(second.push_microbatch(1, microbatch, ONES) for microbatch in range(2)))
    assert (vector(second, 1) == 2).all()


def test_malformed_requests_are_rejected() -> None:
    shard = FakeShard()
    with pytest.raises(BadMessage, match="push and pull"):
        compute_work(shard, 1, put=0)
    with pytest.raises(BadMessage, match="at most 1024 summands"):
        compute_work(shard, 1, *((number, {0: 1.0}) for number in range(2, 1027)))
    with pytest.raises(Rejected, match="are immutable"):
        compute_work(shard, 1, put=1).prepare()
    with pytest.raises(Rejected, match="stores no gradient"):
        compute_work(shard, 1, dots=[(1, 1)]).prepare()
    for value in (np.nan, 10.0):
        work = compute_work(shard, 1, (3, {2: 1e308}), put=2)
        work._body = value * ONES
        (error,) = shard.run(work)
        assert isinstance(error, NonFinite)


def test_solver_reads_the_gradient_of_a_closed_step_and_starts_the_next() -> None:
    shard = FakeShard(steps=2, combine="solver")
    for step in range(2):
        combinations = 2 + step
        update = (combinations, {1: -0.5, 0: 1.0}), (0, {combinations: 1.0})
        shard.finish(shard.push_microbatch(step, 0, ONES))
        with pytest.raises(NotReady, match=f"step {step} .* t/0 .* open"):
            compute_work(shard, 1 + step, *update).prepare()
        shard.finish(shard.push_microbatch(step, 1, 3 * ONES))
        assert shard.push_microbatch(step, 1, ONES).duplicates == 3
        run(shard, compute_work(shard, 1 + step, *update))
        assert (shard.weights() == -2 * (step + 1)).all()
        assert [slice_.step for slice_ in shard.slices] == [step + 1] * 3
