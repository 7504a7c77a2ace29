"""A shard's numerical operations. They touch only arrays, so they can run on any thread."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import xxhash

from paramserver.base import Floats
from paramserver.shard.dense.deltas import DeltaAddition
from paramserver.shard.memory import allocate
from paramserver_kernels.codec import REFERENCE, CodecRunner
from paramserver_kernels.engine.magnitude import is_bounded, is_finite
from paramserver_kernels.errors import NotFinite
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
    """An operation that adds ``summands`` to ``total`` in order.

    If ``first`` is True, the previous contents of ``total`` are ignored.
    """

    total: Floats
    summands: Sequence[Floats]
    first: bool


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
class CheckBounded:
    """An operation that sets `Job.bounded` to False if a value in ``arrays`` is too large.

    It covers the ranges that an update skips, which the optimizer does not check.
    """

    arrays: Sequence[Floats]


@dataclass(slots=True)
class Checksum:
    """An operation that stores the hash of ``arrays`` in ``result``."""

    arrays: Sequence[Floats]
    result: str = ""


@dataclass(slots=True)
class Call:
    """An operation that calls ``function``.

    Attributes:
        function: What to call.
        cost: As `Job.cost`. The default keeps the call off the event loop.
        bounded: False if it writes weights without checking their magnitude; see `Job.bounded`.
    """

    function: Callable[[], None]
    cost: float = math.inf
    bounded: bool = True


Op = Sum | Updates | DeltaAddition | CheckBounded | Checksum | Call


class Job:
    """A sequence of operations. After an out-of-memory error, `run` resumes at the failed operation.

    Attributes:
        cost: Estimated run time with NumPy on one core, in microseconds.
        decoded: The number of elements that it has to decode, which ``cost`` leaves out.
        bounded: True if all weights written are known to be below the overflow-safe bound of
            `paramserver_kernels.engine.magnitude`.
    """

    def __init__(self, ops: Sequence[Op]) -> None:
        self._ops = ops
        self._done = 0
        self.cost = sum([_cost(op) for op in ops])
        self.decoded = sum([op.decoded for op in ops if isinstance(op, DeltaAddition)])
        self.bounded = True

    def __repr__(self) -> str:
        return f"<Job of {self.cost:.0f} us, {len(self._ops) - self._done} operations left>"

    def run(self, runners: Runners, codec: CodecRunner = REFERENCE) -> None:
        """Run the remaining operations.

        Raises:
            OutOfMemory, HostOutOfMemory: An operation ran out of memory before changing anything.
            NotFinite: An operation would produce NaN or infinity.
            BadMessage, NonFinite: A compressed delta is malformed.
        """
        while self._done < len(self._ops):
            match self._ops[self._done]:
                case Updates() as op:
                    self.bounded &= _update(op, runners)
                case DeltaAddition() as op:
                    op.run(codec)
                    self.bounded &= _is_bounded_result(op.out)
                case CheckBounded(arrays):
                    self.bounded = self.bounded and all(map(is_bounded, arrays))
                case Sum() as op:
                    with np.errstate(all="ignore"):  # the result is checked later
                        _add(op)
                case Checksum() as op:
                    op.result = checksum_of(op.arrays)
                case Call() as op:
                    op.function()
                    self.bounded &= op.bounded
            self._done += 1


def _cost(op: Op) -> float:
    if isinstance(op, Updates):
        overhead, per_element = UPDATE_COST[state_count(op.optimizer.name)]
        return sum([overhead + per_element * update.weights.size for update in op.updates])
    if isinstance(op, DeltaAddition):
        return 2 * _elementwise_cost(op.out.size)
    if isinstance(op, Call):
        return op.cost
    if isinstance(op, Sum):
        return _elementwise_cost(op.total.size) * len(op.summands)
    return sum([_elementwise_cost(array.size) for array in op.arrays])


def _elementwise_cost(size: float) -> float:
    """Return the cost of a pass over ``size`` float32 values. A float64 counts as two."""
    overhead, per_element = ELEMENTWISE_COST
    return overhead + per_element * size


def copy_op(source: Floats, target: Floats) -> Call:
    """Return an operation that copies ``source`` to ``target``."""
    return Call(lambda: np.copyto(target, source), _elementwise_cost(source.size))


def combine_op(summands: Sequence[tuple[float, Floats, Floats | None]], out: Floats) -> Call:
    """Return an operation that writes a linear combination to ``out``.

    Each summand is (coefficient, array, optional elementwise factor). The result is accumulated in
    float64 and rounded once.
    """
    cost = _elementwise_cost(2 * out.size) * (len(summands) + 1)
    return Call(lambda: _combine(summands, out), cost, bounded=False)


def dot_op(left: Floats, right: Floats, results: list[float]) -> Call:
    """Return an operation that appends the dot product of two arrays to ``results``.

    It is accumulated in float64, in an order that depends only on the array size. The summation
    order of BLAS depends on the CPU.
    """

    def run() -> None:
        total = 0.0
        for start in range(0, left.size, CHUNK_SIZE):
            chunk = slice(start, start + CHUNK_SIZE)
            total += float(np.multiply(left[chunk], right[chunk], dtype=np.float64).sum())
        results.append(total)

    return Call(run, _elementwise_cost(2 * left.size))


def clamp_op(values: Floats, limit: float) -> Call:
    """Return an operation that clips ``values`` in place to a magnitude of ``limit``.

    It raises `NotFinite` rather than hide an infinity.
    """

    def run() -> None:
        if not is_finite(values):
            raise NotFinite("the gradient contains NaN or infinity")
        bound = np.float32(min(limit, float(np.finfo(np.float32).max)))
        np.clip(values, -bound, bound, out=values)

    return Call(run, _elementwise_cost(2 * values.size))


def squares_op(values: Floats, results: list[float]) -> Call:
    """Return an operation that appends the sum of squares of ``values`` to ``results``.

    It accumulates like `dot_op`, and raises `NotFinite` unless the values are finite.
    """

    def run() -> None:
        total = 0.0
        for start in range(0, values.size, CHUNK_SIZE):
            chunk = values[start : start + CHUNK_SIZE].astype(np.float64)
            total += float(np.square(chunk, out=chunk).sum())
        if not math.isfinite(total):
            raise NotFinite("the gradient contains NaN or infinity")
        results.append(total)

    return Call(run, _elementwise_cost(2 * values.size))


def _add(op: Sum) -> None:
    total = op.total
    first, *rest = op.summands if op.first else [total, *op.summands]
    if not rest:
        np.copyto(total, first)
    for values in rest:
        first = np.add(first, values, out=total)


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


def _is_bounded_result(weights: Floats) -> bool:
    """Return True if new weights are bounded; raise `NotFinite` if they are not even finite."""
    bounded = is_bounded(weights)
    if not (bounded or is_finite(weights)):
        raise NotFinite("the delta would write NaN or infinity")
    return bounded


def _update(op: Updates, runners: Runners) -> bool:
    for array in op.zeroed:
        array.fill(0)
    if not op.measured:
        for update in op.updates:
            # For a stateless optimizer, checking the result costs no more than this check.
            update.bounded = update.bounded and bool(update.state) and is_bounded(update.gradient)
    return runners[op.optimizer].apply(op.updates)


def checksum_of(arrays: Sequence[Floats]) -> str:
    """Return a 128-bit hash of a slice's weights and optimizer state."""
    digest = xxhash.xxh3_128()
    for array in arrays:
        digest.update(array.data)
    return digest.hexdigest()
