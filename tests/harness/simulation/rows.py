"""Sparse tables for simulated runs: the ids of each example, and the rows that must result.

In BSP, a gradient is a hash of the rows that were read, and `history` computes every step's rows one
after another, so each read and the result must match bit for bit.

In SSP and ASP the order of pushes is open, so a row only counts how often it was used. A push
updates a slice's rows and dense elements together, and the latter count each example; so they tell
exactly what the rows must have counted, even if examples were repeated.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from functools import lru_cache
from random import Random
from typing import NamedTuple
from unittest import mock

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats
from paramserver.config.spec.rates import rate_at
from paramserver.config.spec.rows import (
    Ids,
    RowsSpec,
    SparseOptimizer,
    SparseOptimizerName,
    initial_rows,
    keys_of,
    slice_offsets,
)
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.shard.rows.optimizers import new_records, optimize
from tests.harness.simulation.loop import InvariantViolation

Numbers = npt.NDArray[np.intp]

VOCABULARY = 200
IDS: Ids = np.arange(VOCABULARY) * 0x2545F4914F6CDD1D
IDS[1:4] = -1, -(1 << 63), (1 << 63) - 1
"""The id of each row number. The last one is in no example."""
KEYS = keys_of(IDS)
COUNTING_DIM = 3
"""The columns of a counting row: its uses, a multiple that identifies the row, and a constant."""
TOLERANCE = 0.01
"""The rounding error of a count, which is added to a random initial value."""
OPTIMIZERS: tuple[SparseOptimizerName, ...] = ("sgd", "adagrad", "rowwise_adagrad", "adam", "ftrl")
SMALL_LIMITS = {
    "paramserver.shard.replication.rows.MAX_INLINE_BYTES": (200, 600, 600),
    "paramserver.shard.rows.scan.CHUNK_BYTES": (300, 1000),
    "paramserver.shard.rows.scan.MAX_INLINE_SORT": (0,),
    "paramserver.shard.rows.partition.MAX_BACKLOG_BYTES": (0, 1000),
    "paramserver.client.rows.MAX_PULL_BYTES": (1000,),
    "paramserver.client.rows.MAX_REQUEST_BYTES": (200,),
    "paramserver.checkpoint.slices.files.FILE_BYTES": (500,),
    "paramserver.client.steps.MAX_SUMS_BYTES": (1,),
}
"""Values for limits that only large tables would reach: beyond them, rows travel in pieces."""


def draw_rows(rng: Random, table: TableSpec) -> TableSpec:
    """Add one or two sparse tables to a table; some have admission or expiry."""
    rows = {}
    for name in rng.choice((["words"], ["words"], ["words", "rare"])):
        spec = RowsSpec(
            dim=COUNTING_DIM,
            optimizer=SparseOptimizer(name="sgd", learning_rate=1.0),
            seed=rng.randrange(100),
            admit_after=rng.choice((1, 1, 1, 2, 3)),
            expire_after=rng.choice((None, None, None, 1, 3, 6)),
        )
        changes: dict[str, object] = {}
        if table.consistency == "bsp":
            optimizer = SparseOptimizer(name=rng.choice(OPTIMIZERS), warmup=rng.choice((0, 100)))
            changes = {"dim": rng.randint(1, 3), "optimizer": optimizer}
        elif spec.admit_after > 1 and rng.random() < 0.3:
            changes = {"max_candidates": 40}
        rows[name] = spec.model_copy(update=changes)
    return table.model_copy(update={"rows": rows, "row_slices": rng.choice((1, 2, 3, 3, 4))})


def describe_rows(table: TableSpec) -> str:
    """Describe the sparse tables in a few words."""
    return f"{table.slices} slices with " + " and ".join(
        f"{name} ({rows.optimizer.name}, admit {rows.admit_after}, expire {rows.expire_after})"
        for name, rows in table.sparse_tables
    )


def draw_limits(rng: Random) -> tuple[tuple[str, int], ...]:
    """Sample most of `SMALL_LIMITS`."""
    limits = {n: rng.choice(sizes) for n, sizes in SMALL_LIMITS.items() if rng.random() < 0.7}
    if request := limits.get("paramserver.client.rows.MAX_REQUEST_BYTES"):
        limits["paramserver.shard.rows.partition.MAX_TURN_BYTES"] = request // 2
    return tuple(limits.items())


@contextlib.contextmanager
def small_limits(limits: tuple[tuple[str, int], ...]) -> Iterator[None]:
    """Apply the result of `draw_limits`."""
    with contextlib.ExitStack() as stack:
        for name, value in limits:
            stack.enter_context(mock.patch(name, value))
        yield


@lru_cache(maxsize=4096)
def uses(table: str, start: int, stop: int) -> tuple[Numbers, Numbers]:
    """Return the row numbers that a range of examples uses, and the example of each use.

    In "words", an example has a row of its own, one that every minibatch uses, and one that recurs
    after a few steps. In "rare", whole minibatches use no row.
    """
    examples = np.arange(start, stop)
    if table == "rare":
        examples = examples[(examples % 48 < 16) & (examples % 3 == 0)]
        return examples % 32, examples
    numbers = examples + 50, examples % 4, examples * 7 % 41 + 4
    return np.concatenate(numbers), np.tile(examples, len(numbers))


def hashed_gradient(rows: Floats, examples: Numbers) -> Floats:
    """Return small integers, whose sums are exact, that depend on every bit of ``rows``."""
    return ((rows.view(np.uint32) + examples[:, np.newaxis]) % 7 - 3).astype(np.float32)


def counting_gradient(numbers: Numbers) -> Floats:
    """Return the gradient that counts one use of each row."""
    gradient = np.zeros((len(numbers), COUNTING_DIM), np.float32)
    gradient[:, 0] = -1
    gradient[:, 1] = -(numbers % 5)
    return gradient


class Version(NamedTuple):
    """A sparse table before a step: its stored rows, what training reads, and the admission counts."""

    stored: npt.NDArray[np.bool_]
    weights: Floats
    sightings: Numbers

    def read(self, numbers: Numbers, *, training: bool) -> Floats:
        """Return what a pull must."""
        rows = self.weights[numbers]
        return rows if training else np.where(self.stored[numbers, np.newaxis], rows, np.float32(0))


@lru_cache(maxsize=8)
def history(
    table: str, spec: RowsSpec, examples: int, batch: int, epochs: int, divisor: int
) -> list[Version]:
    """Return a BSP sparse table before each step, and after the last.

    Only the optimizers' arithmetic is that of the shards. Steps divide gradients by ``divisor``.
    """
    fresh = new_records(spec, KEYS)
    unstored = fresh[:, : spec.dim] if spec.admit_after == 1 else np.float32(0)
    records = fresh.copy()
    stored = np.zeros(VOCABULARY, np.bool_)
    sightings = np.zeros(VOCABULARY, np.intp)
    idle = np.zeros(VOCABULARY, np.intp)
    versions: list[Version] = []
    for step in range(epochs * examples // batch + 1):
        weights = np.where(stored[:, np.newaxis], records[:, : spec.dim], unstored)
        versions.append(Version(stored.copy(), weights, sightings.copy()))
        start = step * batch % examples
        numbers, users = uses(table, start, start + batch)
        gradient = np.zeros_like(weights)
        np.add.at(gradient, numbers, hashed_gradient(weights[numbers], users))
        gradient /= divisor
        seen = np.bincount(numbers, minlength=VOCABULARY) > 0
        sightings += seen & ~stored
        admitted = sightings >= spec.admit_after
        records[admitted] = fresh[admitted]
        stored[admitted] = True
        sightings[admitted] = 0
        updated = records[seen & stored]
        rate = rate_at(spec.optimizer.learning_rate, step, spec.optimizer.warmup)
        optimize(spec, updated, gradient[seen & stored], rate, step + 1)
        records[seen & stored] = updated
        idle = np.where(seen, 0, idle + 1)
        if spec.expire_after is not None:
            stored &= idle < spec.expire_after
    return versions


class Counter:
    """Checks the rows of one sparse table in SSP or ASP against the dense elements of their slices."""

    def __init__(self, spec: TableRunSpec, table: str) -> None:
        self._spec = spec
        self._table = table
        self._rows = spec.table.rows[table]
        self._initial = initial_rows(self._rows, KEYS)
        self._uses = np.zeros((VOCABULARY, spec.examples))
        np.add.at(self._uses, uses(table, 0, spec.examples), 1)
        per_push = self._uses.reshape(VOCABULARY, -1, spec.batch_size).sum(axis=2)
        dropped = self._rows.admit_after - 1
        self._least_dropped = dropped
        self._most_dropped = dropped * per_push.max(axis=1)
        self._may_forget = np.full(VOCABULARY, self._rows.max_candidates < VOCABULARY)
        if self._rows.expire_after is not None:
            self._may_forget |= per_push.min(axis=1) == 0
        order = KEYS.argsort()
        bounds = np.array(spec.table.bounds)
        slices = np.empty(VOCABULARY, np.intp)
        sizes = np.diff(slice_offsets(KEYS[order], spec.table.slices))
        slices[order] = np.repeat(np.arange(len(sizes)), sizes)
        first = bounds[slices, np.newaxis]
        self._has_elements = np.diff(bounds)[slices] >= spec.examples
        self._elements = first + (np.arange(spec.examples) - first) % spec.examples

    def check_read(self, numbers: Numbers, rows: Floats, applied: Floats) -> None:
        """Check that rows are no older than the dense counts ``applied``, which were read before."""
        self._check(numbers, rows, self._expected(numbers, applied, 0), np.inf)

    def check_result(self, rows: Floats, applied: Floats, surplus: float) -> None:
        """Check all rows; those in a slice without elements may have ``surplus`` repeated examples."""
        numbers = np.arange(VOCABULARY)
        expected = self._expected(numbers, applied, self._spec.epochs)
        most = np.where(self._has_elements | ~self._uses.any(axis=1), expected, expected + surplus)
        self._check(numbers, rows, expected, np.maximum(most - self._least_dropped, 0))

    def _expected(self, numbers: Numbers, applied: Floats, default: int) -> npt.NDArray[np.float64]:
        own = applied.take(self._elements[numbers], mode="clip")
        own = np.where(self._has_elements[numbers, np.newaxis], own, default)
        return (own * self._uses[numbers]).sum(axis=1)  # type: ignore[no-any-return]

    def _check(
        self,
        numbers: Numbers,
        rows: Floats,
        expected: npt.NDArray[np.float64],
        most: npt.NDArray[np.float64] | float,
    ) -> None:
        least = np.where(self._may_forget[numbers], 0, expected - self._most_dropped[numbers])
        changes = (rows - self._initial[numbers]) * self._spec.batch_size
        changes[~rows.any(axis=1)] = 0  # it has no row
        found = changes[:, 0].round()
        errors = changes + counting_gradient(numbers) * found[:, np.newaxis]
        wrong = (abs(errors) > TOLERANCE).any(axis=1) | (found < least) | (found > most)
        if wrong.any():
            at = wrong.argmax()
            raise InvariantViolation(
                f"row {numbers[at]} of {self._table} has counted {changes[at]}, but its slice "
                f"{expected[at]:g} uses"
            )


def check_version(table: str, step: int, numbers: Numbers, found: Floats, wanted: Floats) -> None:
    """Check that BSP rows are bit-identical to those of `history`."""
    if found.tobytes() != wanted.tobytes():
        at = (found.view(np.uint32) != wanted.view(np.uint32)).any(axis=1).argmax()
        raise InvariantViolation(
            f"row {numbers[at]} of {table} is {found[at]} at step {step}, not {wanted[at]}"
        )


SavedRows = Mapping[str, tuple[int, Floats]]
"""For each sparse table of a model file: its number of rows, and the rows of all `IDS`."""
