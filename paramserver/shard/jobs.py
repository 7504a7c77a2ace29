"""A shard's numerical operations. They touch only arrays, so they can run on any thread."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from paramserver.base import Doubles, Floats
from paramserver.shard.memory import allocate
from paramserver.shard.replication.messages import OuterStep
from paramserver.shard.rounds.outer_step import apply_outer_step, checksum_of
from paramserver_kernels.engine.magnitude import is_bounded, is_finite
from paramserver_kernels.errors import HostOutOfMemory, NotFinite
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update, state_count

Runners = Mapping[OptimizerSpec, OptimizerRunner]
"""The runner for each optimizer that a job needs."""

CHUNK_SIZE = 16384
"""Elements processed at a time in float64 arithmetic, which bounds the scratch memory."""

ELEMENTWISE_COST = (3.0, 0.0004)
"""NumPy's cost of adding, copying or dividing an array, in microseconds: (per call, per float32)."""
UPDATE_COST = ((7.0, 0.0009), (9.0, 0.002), (20.0, 0.0045))
"""Cost of an update in microseconds, (per call, per float32), for 0, 1 and 2 state arrays."""


@dataclass(slots=True)
class Sum:
    """An operation that adds ``summands``, which are (values, weight) pairs, to ``total`` in order.

    If ``first`` is True, the previous contents of ``total`` are ignored. The weights are used only if
    ``total`` is float64. A weight is a microbatch's number of examples, or 1 for a sum that is
    already weighted. The products are exact below 2^29 examples, so only the additions round.
    """

    total: Floats | Doubles
    summands: Sequence[tuple[Floats | Doubles, int]]
    first: bool


@dataclass(slots=True)
class Average:
    """An operation that writes the mean ``total / examples``, rounded to float32, to ``out``.

    A weighted mean of finite values cannot overflow.
    """

    total: Floats | Doubles
    examples: int
    out: Floats


@dataclass(slots=True)
class Updates:
    """Apply one optimizer to several slice ranges atomically.

    Attributes:
        optimizer: The optimizer.
        measured: True if the gradient norms were measured, so each update's ``bounded`` flag needs no
            further check.
        updates: One update per range.
        zeroed: Optimizer state arrays to zero first, also when the operation is retried.
    """

    optimizer: OptimizerSpec
    measured: bool = False
    updates: list[Update] = field(default_factory=list)
    zeroed: list[Floats] = field(default_factory=list)


@dataclass(slots=True)
class Copy:
    """Copy ``source`` to ``target``."""

    source: Floats
    target: Floats


@dataclass(slots=True)
class CheckBounded:
    """An operation that sets `Job.bounded` to False if a value in ``arrays`` is too large.

    It covers the ranges that an update skips, which the optimizer does not check.
    """

    arrays: Sequence[Floats]


@dataclass(slots=True)
class Combine:
    """Write a linear combination to ``out``, accumulated in float64 and rounded once.

    Each summand is (coefficient, array, optional elementwise factor).
    """

    summands: Sequence[tuple[float, Floats, Floats | None]]
    out: Floats


@dataclass(slots=True)
class Dot:
    """Append the dot product of two arrays to ``results``.

    It is accumulated in float64, in an order that depends only on the array size.
    """

    left: Floats
    right: Floats
    results: list[float]


@dataclass(slots=True)
class Clamp:
    """Clip ``values`` in place to a magnitude of ``limit``."""

    values: Floats
    limit: float


@dataclass(slots=True)
class SumSquares:
    """Append the sum of squares of ``values`` to ``results``, accumulated like `Dot`."""

    values: Floats
    results: list[float]


@dataclass(slots=True)
class Merge:
    """An operation that applies a DiLoCo round, and stores the hash of the result in ``checksum``.

    See `apply_outer_step` for the other fields.
    """

    step: OuterStep
    total: Floats
    trainable: int
    old: Sequence[Floats]
    new: Sequence[Floats]
    checksum: str = ""


@dataclass(slots=True)
class Checksum:
    """An operation that stores the hash of ``arrays`` in ``result``."""

    arrays: Sequence[Floats]
    result: str = ""


@dataclass(slots=True)
class SlowCall:
    """An operation that calls a ``function`` that is too slow for the event loop."""

    function: Callable[[], None]


Op = (
    Sum
    | Average
    | Updates
    | Copy
    | CheckBounded
    | Combine
    | Dot
    | Clamp
    | SumSquares
    | Merge
    | Checksum
    | SlowCall
)


class Job:
    """A sequence of operations. After an out-of-memory error, `run` resumes at the failed operation.

    Attributes:
        cost: Estimated run time with NumPy on one core, in microseconds.
        bounded: True if all weights written are known to be below the overflow-safe bound of
            `paramserver_kernels.engine.magnitude`.
    """

    def __init__(self, ops: Sequence[Op]) -> None:
        self._ops = ops
        self._done = 0
        self.cost = sum([_cost(op) for op in ops])
        self.bounded = True

    def __repr__(self) -> str:
        return f"<Job of {self.cost:.0f} us, {len(self._ops) - self._done} operations left>"

    def run(self, runners: Runners) -> None:
        """Run the remaining operations.

        Raises:
            OutOfMemory, HostOutOfMemory: An operation ran out of memory before changing anything.
            NotFinite: An operation would produce NaN or infinity.
        """
        while self._done < len(self._ops):
            match self._ops[self._done]:
                case Updates() as op:
                    self.bounded &= _update(op, runners)
                case Copy(source, target):
                    np.copyto(target, source)
                case CheckBounded(arrays):
                    self.bounded = self.bounded and all(map(is_bounded, arrays))
                case Sum() as op:
                    with np.errstate(all="ignore"):  # the result is checked later
                        _add(op)
                case Average(total, examples, out):
                    with np.errstate(all="ignore"):
                        np.divide(total, np.float64(examples), out=out, casting="same_kind")
                    self.bounded = False
                case Combine(summands, out):
                    _combine(summands, out)
                    self.bounded = False
                case Dot(left, right, results):
                    results.append(_dot(left, right))
                case Clamp(values, limit):
                    _clamp(values, limit)
                case SumSquares(values, results):
                    results.append(_sum_squares(values))
                case Checksum() as op:
                    op.result = checksum_of(op.arrays)
                case SlowCall(function):
                    function()
                case Merge() as op:
                    _merge(op)
                    self.bounded = False
            self._done += 1


def _cost(op: Op) -> float:
    if isinstance(op, Updates):
        overhead, per_element = UPDATE_COST[state_count(op.optimizer.name)]
        return sum([overhead + per_element * update.weights.size for update in op.updates])
    if isinstance(op, SlowCall):
        return math.inf
    if isinstance(op, Merge):
        overhead, per_element = UPDATE_COST[len(op.old)]
        return overhead + per_element * op.total.size
    overhead, per_element = ELEMENTWISE_COST
    if isinstance(op, Sum):
        return (overhead + per_element * op.total.nbytes / 4) * len(op.summands)
    if isinstance(op, Combine):
        return (overhead + 2 * per_element * op.out.nbytes / 4) * (len(op.summands) + 1)
    if isinstance(op, CheckBounded | Checksum):
        return sum([overhead + per_element * array.size for array in op.arrays])
    if isinstance(op, Dot):
        return overhead + 2 * per_element * op.left.nbytes / 4
    if isinstance(op, Clamp | SumSquares):
        return overhead + 2 * per_element * op.values.size
    array = op.total if isinstance(op, Average) else op.source
    return overhead + per_element * array.nbytes / 4


def _add(op: Sum) -> None:
    total = op.total
    if total.dtype == np.float64:
        _add_weighted(op)
        return
    arrays = [values for values, _ in op.summands]
    first, *rest = arrays if op.first else [total, *arrays]
    if not rest:
        np.copyto(total, first)
    for values in rest:
        first = np.add(first, values, out=total)


def _add_weighted(op: Sum) -> None:
    scratch = allocate(2 * min(CHUNK_SIZE, op.total.size)).view(np.float64)
    for start in range(0, op.total.size, CHUNK_SIZE):
        piece = op.total[start : start + CHUNK_SIZE]
        for index, (values, weight) in enumerate(op.summands):
            weighted = piece if op.first and not index else scratch[: piece.size]
            chunk = values[start : start + CHUNK_SIZE]
            np.multiply(chunk, np.float64(weight), out=weighted, dtype=np.float64)
            if weighted is not piece:
                np.add(piece, weighted, out=piece)


def _combine(summands: Sequence[tuple[float, Floats, Floats | None]], out: Floats) -> None:
    """Compute a linear combination; raise `NotFinite` if it overflows float32."""
    size = min(CHUNK_SIZE, out.size)
    scratch = allocate(4 * size).view(np.float64).reshape(2, size)
    for start in range(0, out.size, CHUNK_SIZE):
        piece = out[start : start + CHUNK_SIZE]
        total, scaled = scratch[:, : piece.size]
        total.fill(0)
        with np.errstate(over="ignore", invalid="ignore"):
            for coefficient, values, factor in summands:
                chunk = slice(start, start + CHUNK_SIZE)
                np.multiply(values[chunk], np.float64(coefficient), out=scaled, dtype=np.float64)
                if factor is not None:
                    np.multiply(scaled, factor[chunk], out=scaled)
                np.add(total, scaled, out=total)
            np.copyto(piece, total, casting="same_kind")
    if not is_finite(out):
        raise NotFinite("the linear combination contains NaN or infinity")


def _dot(left: Floats, right: Floats) -> float:
    """Return a reproducible dot product; the summation order of BLAS depends on the CPU."""
    total = 0.0
    for start in range(0, left.size, CHUNK_SIZE):
        chunk = slice(start, start + CHUNK_SIZE)
        total += float(np.multiply(left[chunk], right[chunk], dtype=np.float64).sum())
    return total


def _clamp(values: Floats, limit: float) -> None:
    """Clip values in place; raise `NotFinite` rather than hide an infinity."""
    if not is_finite(values):
        raise NotFinite("the gradient contains NaN or infinity")
    bound = np.float32(min(limit, float(np.finfo(np.float32).max)))
    np.clip(values, -bound, bound, out=values)


def _sum_squares(values: Floats) -> float:
    """Return a reproducible sum of squares; raise `NotFinite` unless the values are finite."""
    total = 0.0
    for start in range(0, values.size, CHUNK_SIZE):
        chunk = values[start : start + CHUNK_SIZE].astype(np.float64)
        total += float(np.square(chunk, out=chunk).sum())
    if not math.isfinite(total):
        raise NotFinite("the gradient contains NaN or infinity")
    return total


def _merge(op: Merge) -> None:
    try:
        apply_outer_step(op.step, op.total, op.trainable, op.old, op.new)
    except MemoryError:
        raise HostOutOfMemory("out of memory while applying a round") from None
    if not all(map(is_finite, op.new)):
        raise NotFinite("the round's result contains NaN or infinity")
    op.checksum = checksum_of(op.new)


def _update(op: Updates, runners: Runners) -> bool:
    for array in op.zeroed:
        array.fill(0)
    if not op.measured:
        for update in op.updates:
            # For a stateless optimizer, checking the result costs no more than this check.
            update.bounded = update.bounded and bool(update.state) and is_bounded(update.gradient)
    return runners[op.optimizer].apply(op.updates)
