"""Dividing workers among runs."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from random import Random

import pytest

from paramserver.cluster.leader.allocation import Demand, allocate

WORKERS = [f"w{index:02}" for index in range(12)]


def counts(shares: Mapping[str, Sequence[str]]) -> list[int]:
    return [len(share) for share in shares.values()]


@pytest.mark.parametrize(
    ("workers", "limits", "expected"),
    [
        (12, [(1, None)] * 3, [4, 4, 4]),
        (8, [(1, None)] * 3, [3, 3, 2]),
        (12, [(1, 2), (1, None), (1, None)], [2, 5, 5]),
        (12, [(1, None), (8, None), (1, None)], [2, 8, 2]),
        (12, [(1, 2), (1, 3)], [2, 3]),
        (3, [(3, None), (1, None)], [2, 1]),
        (2, [(1, None)] * 3, [1, 1, 0]),
    ],
)
def test_shares_are_even_within_each_minimum_and_maximum(
    workers: int, limits: list[tuple[int, int | None]], expected: list[int]
) -> None:
    demands = {f"r{i}": Demand(WORKERS[:workers], *limit) for i, limit in enumerate(limits)}
    assert counts(allocate(demands)) == expected


def test_only_the_necessary_workers_move() -> None:
    shares: dict[str, tuple[str, ...]] = {}

    def moves(runs: str, workers: Sequence[str]) -> int:
        nonlocal shares
        old = shares
        shares = allocate({r: Demand(workers, held=shares.get(r, ())) for r in runs})
        assert max(counts(shares)) - min(counts(shares)) <= 1
        return sum(w in workers and w not in shares[r] for r in runs for w in old.get(r, ()))

    assert [moves(runs, WORKERS) for runs in ("a", "ab", "abc", "abcd", "abcde")] == [0, 6, 4, 3, 2]
    assert moves("bcde", WORKERS) == 0, "the workers of a run that ends are enough"
    lost, *_ = shares["b"]
    assert moves("bcde", [w for w in WORKERS if w != lost]) == 0, "3, 3, 3 and 2 is still fair"
    assert moves("bcde", WORKERS) == 0


def test_a_run_gives_up_its_newest_worker() -> None:
    demands = {"a": Demand("xyz", held=("z", "x", "y")), "b": Demand("xyz")}
    assert allocate(demands) == {"a": ("z", "x"), "b": ("y",)}


def test_a_worker_makes_way_for_one_that_has_no_other_run() -> None:
    demands = {"a": Demand(["shared", "pinned"], 1, 1, ["shared"]), "b": Demand(["shared"])}
    assert allocate(demands) == {"a": ("pinned",), "b": ("shared",)}


def test_allocation_is_stable_and_as_fair_as_exhaustive_search(seed: int) -> None:
    rng = Random(seed)
    workers = WORKERS[:4]

    def fairness(sizes: Sequence[int]) -> list[tuple[bool, bool, int]]:
        """List the ranks of the granted claims; more of the urgent ones is fairer."""
        ranks = [
            d.rank(n) for d, size in zip(demands.values(), sizes, strict=True) for n in range(size)
        ]
        return [*sorted(ranks), (True, True, 99)]

    for _ in range(150):
        demands = {}
        for run in "abc":
            least = rng.randint(1, 3)
            candidates, held = (rng.sample(workers, rng.randint(0, 4)) for _ in range(2))
            demands[run] = Demand(candidates, least, rng.choice((None, least)), held)
        shares = allocate(demands)
        allotted = [worker for share in shares.values() for worker in share]
        assert len(set(allotted)) == len(allotted)
        assert all(set(shares[run]) <= set(demands[run].candidates) for run in demands)
        assert allocate({r: replace(d, held=shares[r]) for r, d in demands.items()}) == shares
        choices = [[None, *(r for r in demands if w in demands[r].candidates)] for w in workers]
        possible = [
            [chosen.count(run) for run in demands]
            for chosen in itertools.product(*choices)
            if all(chosen.count(run) <= (d.maximum or 4) for run, d in demands.items())
        ]
        assert counts(shares) in possible
        assert fairness(counts(shares)) == min(map(fairness, possible)), demands
