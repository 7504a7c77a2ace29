"""Vectors of a shard's slices: each request counts once, and one that fails changes nothing."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.errors import BadMessage, NonFinite, NotReady, OutOfMemory, Rejected, StaleSequence
from paramserver.shard import memory as shard_memory
from paramserver.shard.vector_ops import ComputeWork
from paramserver.shard.vectors import MAX_VECTORS
from paramserver.wire.messages.shard import SliceRef
from paramserver.wire.messages.vectors import Compute, DotPair, LinearCombination, Term
from tests.harness.shard import SIZE, FakeShard, Memory

ONES = np.ones(SIZE, np.float32)


def ask(
    bench: FakeShard,
    request: int,
    *combinations: tuple[int, dict[int, float]],
    dots: Sequence[tuple[int, int]] = (),
    drop: Sequence[int] = (),
    put: int | None = None,
    owner: int = 5,
) -> ComputeWork:
    message = Compute(
        table="t",
        owner=owner,
        request=request,
        slices=[SliceRef(slice_.index, 7) for slice_ in bench.slices],
        drop=[*drop],
        put=put,
        combinations=[
            LinearCombination(number, [Term(c, of, None) for of, c in terms.items()])
            for number, terms in combinations
        ],
        dots=[DotPair(*pair) for pair in dots],
        get=None,
    )
    return ComputeWork(bench.table, bench.slices, message, ONES)


def do(bench: FakeShard, work: ComputeWork) -> list[float]:
    """Do the work; return the dot products."""
    (error,) = bench.run(work)
    assert error is None
    return [sum(of_slices) for of_slices in zip(*work.dots, strict=True)]


def vector(bench: FakeShard, number: int) -> Floats:
    return np.concatenate([slice_.vectors[number] for slice_ in bench.slices])


def test_a_repeated_request_makes_nothing_again_and_gets_the_same_answer() -> None:
    bench = FakeShard()
    first = ask(bench, 1, (2, {9: 2.0}), (3, {9: 1.0, 2: 1.0}), dots=[(2, 3)], put=9)
    again = ask(bench, 1, (2, {9: 2.0}), (3, {9: 1.0, 2: 1.0}), dots=[(2, 3)], put=9)
    assert do(bench, first) == do(bench, again) == [6.0 * SIZE]
    assert (vector(bench, 3) == 3).all()

    step = {0: 1.0, 3: 0.5}
    for _ in range(3):
        do(bench, ask(bench, 2, (0, step)))
    assert (bench.weights() == 1.5).all()
    with pytest.raises(StaleSequence):
        ask(bench, 1, (4, {})).prepare()
    with pytest.raises(Rejected, match="request 4 for vectors came after request 2"):
        ask(bench, 4).prepare()


def test_vectors_are_dropped_before_others_are_made() -> None:
    bench = FakeShard()
    do(bench, ask(bench, 1, *((number, {}) for number in range(2, MAX_VECTORS + 2))))
    with pytest.raises(Rejected, match=f"{MAX_VECTORS} vectors at most"):
        ask(bench, 2, (MAX_VECTORS + 2, {})).prepare()
    do(bench, ask(bench, 2, (MAX_VECTORS + 2, {}), drop=[2]))
    with pytest.raises(Rejected, match="no vector 2"):
        ask(bench, 3, dots=[(2, 3)]).prepare()
    with pytest.raises(Rejected, match="never changes"):
        ask(bench, 3, (3, {})).prepare()


def test_a_later_program_begins_without_vectors_and_keeps_the_earlier_out() -> None:
    bench = FakeShard()
    do(bench, ask(bench, 1, put=9))
    with pytest.raises(Rejected, match="no vector 2"):
        ask(bench, 1, dots=[(2, 2)], owner=6).prepare()
    do(bench, ask(bench, 1, (2, {}), owner=6))
    with pytest.raises(Rejected, match="another program"):
        ask(bench, 2).prepare()


def test_a_request_that_overflows_changes_nothing() -> None:
    bench = FakeShard()
    do(bench, ask(bench, 1, put=9))
    work = ask(bench, 2, (2, {9: 1.0}), (0, {9: 1e39}))
    (error,) = bench.run(work)
    assert isinstance(error, NonFinite)
    assert (bench.weights() == 0).all()
    assert all(2 not in slice_.vectors for slice_ in bench.slices)
    do(bench, ask(bench, 2, (2, {9: 1.0})))


def test_a_request_without_memory_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = Memory()
    monkeypatch.setattr(shard_memory, "aligned", memory)
    bench = FakeShard()
    do(bench, ask(bench, 1, put=9))
    for left in range(100):
        memory.left = left
        work = ask(bench, 2, (2, {9: 2.0}), (0, {9: 1.0}), dots=[(9, 2)])
        try:
            (error,) = bench.run(work)
        except OutOfMemory as shortage:
            error = shortage
        if error is None:
            break
        assert isinstance(error, OutOfMemory)
        assert (bench.weights() == 0).all()
        assert all(2 not in slice_.vectors for slice_ in bench.slices)
    assert left > 3
    assert (bench.weights() == 1).all()


def test_a_dot_product_depends_on_the_vectors_alone(rng: np.random.Generator) -> None:
    bench, other = FakeShard(), FakeShard()
    a, b = (rng.normal(size=SIZE).astype(np.float32) for _ in range(2))
    found = []
    for one in (bench, other):
        for request, values in enumerate((a, b), 1):
            work = ask(one, request, put=request + 1)
            work._body = values
            do(one, work)
        found.append(ask(one, 3, dots=[(2, 3)]))
        do(one, found[-1])
    assert found[0].dots == found[1].dots
    assert sum(dots[0] for dots in found[0].dots) == pytest.approx(a.astype(float) @ b, rel=1e-12)


def test_microbatches_that_come_again_after_a_failover_do_not_count_for_the_next_step() -> None:
    first, second = FakeShard(steps=2, combine="solver"), FakeShard(steps=2, combine="solver")
    first.finish(*(first.push_microbatch(0, microbatch, ONES) for microbatch in range(2)))
    for old, new in zip(first.slices, second.slices, strict=True):
        new.vectors = old.vectors  # as of a backup that takes over
    second.finish(second.push_microbatch(0, 1, 100 * ONES))
    do(second, ask(second, 1, (0, {1: 1.0})))
    assert (second.weights() == 2).all()
    second.finish(*(second.push_microbatch(1, microbatch, ONES) for microbatch in range(2)))
    assert (vector(second, 1) == 2).all()


def test_a_request_that_no_client_of_ours_sends_is_refused() -> None:
    bench = FakeShard()
    with pytest.raises(BadMessage, match="weights are pushed"):
        ask(bench, 1, put=0)
    with pytest.raises(BadMessage, match="1024 terms at most"):
        ask(bench, 1, *((number, {0: 1.0}) for number in range(2, 1027)))
    with pytest.raises(Rejected, match="never changes"):
        ask(bench, 1, put=1).prepare()
    with pytest.raises(Rejected, match="has no gradient"):
        ask(bench, 1, dots=[(1, 1)]).prepare()
    for value in (np.nan, 10.0):
        work = ask(bench, 1, (3, {2: 1e308}), put=2)
        work._body = value * ONES
        (error,) = bench.run(work)
        assert isinstance(error, NonFinite)


def test_a_solver_gets_the_gradient_of_a_step_once_it_has_closed_and_makes_the_next() -> None:
    bench = FakeShard(steps=2, combine="solver")
    for step in range(2):
        combinations = 2 + step
        update = (combinations, {1: -0.5, 0: 1.0}), (0, {combinations: 1.0})
        bench.finish(bench.push_microbatch(step, 0, ONES))
        with pytest.raises(NotReady, match=f"step {step} of slice t/0 has yet to close"):
            ask(bench, 1 + step, *update).prepare()
        bench.finish(bench.push_microbatch(step, 1, 3 * ONES))
        assert bench.push_microbatch(step, 1, ONES).duplicates == 3
        do(bench, ask(bench, 1 + step, *update))
        assert (bench.weights() == -2 * (step + 1)).all()
        assert [slice_.step for slice_ in bench.slices] == [step + 1] * 3
