"""A `Compute` whose result is exactly predictable, regardless of scheduling.

A run of M examples has a table of k·M elements, and element j belongs to example j mod M. The
gradient of a set of examples is 1 at their elements and 0 elsewhere. With learning rate 1 and a
power-of-two batch size, every sum is exact: an element decreases by 1/batch_size each time its
example is applied.

With microbatch weights, odd examples weigh 4 and even ones 0. A step then weighs twice its examples,
which a learning rate of 2 makes up for.

With momentum, the gradient cancels what the previous step has left in the velocity, so the result is
exact only if no replica ever loses its optimizer state. With clipping by value, it is twice too large.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any, Literal, cast

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.config.spec.rows import Ids
from paramserver.config.spec.run import TableRunSpec
from paramserver.scheduler.dispatch.evaluation import Split
from paramserver.training.blobs.client import BlobClient
from paramserver.training.task import (
    FULL_BATCH,
    BlobFetcher,
    Compute,
    LocalSteps,
    MicrobatchInfo,
    ReportActivity,
    RowGradient,
    RowReader,
    StepResult,
)
from paramserver.worker.overlap import Overlap
from tests.harness.simulation import rows
from tests.harness.simulation.blobs import BlobCache
from tests.harness.simulation.loop import SimulatedLoop, WouldBlock

INITIAL_WEIGHT = 64.0
"""The initial value of every weight."""
DIVERGING_RUN = "diverging"
"""The name of a run whose gradients are not finite from the middle of its first epoch."""
WEIGHTED_RATE = 2.0
"""The table's learning rate in a run whose workers send microbatch weights."""
LAYERS = 3
"""The number of pieces in which an overlapped microbatch reads the weights and writes the gradient."""
MAX_PAUSE = 0.1
"""The longest time between two pieces of a gradient, as a fraction of `Process.work`."""
GARBAGE = 7777.0
"""Fills the parts of a gradient that must never be applied."""

Blocking = Generator[asyncio.Future[Any], None, StepResult]
"""A computation that yields each future for which its thread would block."""


def counts(spec: TableRunSpec, weights: Floats) -> Floats:
    """Return how often each element's example was applied, with shape [k, M]."""
    return ((INITIAL_WEIGHT - weights) * spec.batch_size).reshape(-1, spec.examples)


class WrongWeights(AssertionError):
    """A worker received the weights of the wrong step."""


class Arithmetic:
    """The `Compute` of one run. In BSP it also verifies the weights that it receives."""

    # As in the product's computes. A separate check would cost a whole step of simulated time.
    checks_finite = True
    overlaps_transfers = True

    def __init__(self, spec: TableRunSpec, cache: BlobCache) -> None:
        self.max_subtree = 1
        self._sum = np.empty(0, np.float32)
        self._next: tuple[object, ...] = ()  # the microbatch that may be added to `_sum`
        self._spec = spec
        self._callback = -1  # the callback of the loop in which the last gradient was computed
        self._cache = cache
        self._weights = np.empty(0, np.float32)
        self._own_weights = np.full(spec.table.size, GARBAGE, np.float32)
        self._blocked: dict[Overlap, Blocking] = {}

    def __repr__(self) -> str:
        return f"<Arithmetic of {self._spec.name}>"

    def release_buffers(self) -> None:
        """Keep the weights: they are a copy."""

    def initial_weights(self, seed: int) -> Floats:
        """Return the initial weights."""
        return np.full(self._spec.table.size, INITIAL_WEIGHT, np.float32)

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Write 1 to the elements of examples ``start`` to ``stop``, and 0 elsewhere."""
        overlap = cast(Overlap | None, info.transfers)
        if stop > start and overlap not in self._blocked:
            self._cache.require(start)
        mark = partial(self._mark, epoch, start, stop, info)
        if overlap is None:
            self._pace_burst(info)
            if weights is not None:
                self._weights = weights.copy()
            return mark(out)
        call = self._blocked.pop(overlap, None) or self._overlapped(overlap, weights, out, mark)
        try:
            future = next(call)
        except StopIteration as end:
            return cast(StepResult, end.value)
        self._blocked[overlap] = call
        raise WouldBlock(future)

    def _pace_burst(self, info: MicrobatchInfo) -> None:
        """Let each further step of a burst take time, so that faults can strike between them."""
        loop = cast(SimulatedLoop, asyncio.get_running_loop())
        previous = self._callback
        self._callback = loop.callbacks
        if previous == loop.callbacks and info.assigned and not info.microbatch:
            process = loop.running()
            pause = loop.create_future()
            seconds = info.microbatches * loop.random.uniform(process.min_work, process.work)
            loop.call_later(seconds, pause.set_result, None)
            raise WouldBlock(pause)

    def _overlapped(
        self,
        overlap: Overlap,
        weights: Floats | None,
        out: Floats,
        mark: Callable[[Floats], StepResult],
    ) -> Blocking:
        """Read the weights layer by layer, and announce the gradient in the opposite order."""
        loop = cast(SimulatedLoop, asyncio.get_running_loop())
        process = loop.running()
        cuts = loop.random.sample(range(1, out.size), LAYERS - 1)
        layers = [*pairwise([0, *sorted(cuts), out.size])]
        overlap._block = _would_block  # type: ignore[method-assign]
        if weights is not None:
            self._weights = np.full_like(weights, math.nan)
        for start, stop in layers:
            while (arrival := _arrival_of(overlap, start, stop)) is not None:
                yield arrival
            if weights is not None and not overlap.abandoned:
                self._weights[start:stop] = weights[start:stop]
        gradient = np.full_like(out, GARBAGE)
        out[:] = GARBAGE
        result = _result(1) if overlap.abandoned else mark(gradient)
        if process.next_gradient_is_nan and not overlap.abandoned:
            process.next_gradient_is_nan = False
            result = replace(result, finite=False)
        if not result.finite:  # only the last piece shows it
            gradient[:] = GARBAGE
            gradient[0] = math.nan
        for start, stop in reversed(layers):
            out[start:stop] = gradient[start:stop]
            if start or loop.random.random() < 0.8:  # a `Compute` need not announce everything
                overlap.gradient_ready(start, stop)
            pause = loop.create_future()
            loop.call_later(loop.random.random() * MAX_PAUSE * process.work, pause.set_result, None)
            yield pause
        if not (weights is None or overlap.abandoned or (weights == self._weights).all()):
            raise WrongWeights("the weights changed during the backward pass")
        return result

    def _mark(
        self, epoch: int, start: int, stop: int, info: MicrobatchInfo, out: Floats
    ) -> StepResult:
        spec = self._spec
        optimizer = self._spec.table.optimizer
        if spec.table.consistency == "bsp" and not (info.discarded or spec.table.compression):
            steps = spec.examples // spec.batch_size
            self._check(epoch, (info.step % steps) * spec.batch_size)
        marked = out.reshape(-1, spec.examples)
        marked[:] = 0
        marked[:, start:stop] = 1 if optimizer.clip_value is None else 2
        if optimizer.name == "momentum" and (epoch or start >= spec.batch_size):
            marked[:, np.arange(start, stop) - spec.batch_size] -= cast(float, optimizer.momentum)
        self._accumulate(info, out)
        if spec.name == DIVERGING_RUN and start >= spec.examples // 2:
            return StepResult(stop - start, {"loss": math.nan}, finite=False)
        if spec.table.optimizer.learning_rate == WEIGHTED_RATE:
            weight = 4.0 * (stop // 2 - start // 2)
            return StepResult(stop - start, {"loss": weight, "accuracy": weight}, weight=weight)
        return _result(stop - start)

    def _accumulate(self, info: MicrobatchInfo, out: Floats) -> None:
        """Replace the gradient in ``out`` as a `SummingCompute` does, and verify the order of calls."""
        expected = self._next
        self._next = (info.step, info.subtree, info.microbatch + 1)
        if (subtree := info.subtree) is not None:
            is_first = info.microbatch == subtree.start
            assert len(subtree) <= self.max_subtree
            assert is_first or expected == (info.step, subtree, info.microbatch)
            self._sum = out.copy() if is_first else self._sum + out
            out[:] = self._sum if info.microbatch == subtree.stop - 1 else GARBAGE

    def write_weights(self, start: int, values: Floats) -> None:
        """Overwrite a part of the worker's own weights."""
        self._own_weights[start : start + values.size] = values

    def read_weights(self, start: int, out: Floats) -> None:
        """Copy a part of the worker's own weights."""
        out[:] = self._own_weights[start : start + out.size]

    def train_locally(self, steps: LocalSteps) -> StepResult:
        """Take plain SGD steps, in which an example counts the same whatever the size of its share."""
        self._cache.require(steps.batches[0].start)
        marked = self._own_weights.reshape(-1, self._spec.examples)
        for batch, step in zip(steps.batches, steps.optimizer_steps, strict=True):
            marked[:, batch.start : batch.stop] -= step.rate / self._spec.batch_size
        return _result(sum(map(len, steps.batches)))

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Report every example as correct; in BSP, verify that the weights end an epoch."""
        if weights is not None:
            self._weights = weights.copy()
        if self._spec.table.consistency == "bsp":
            done = int(counts(self._spec, self._weights).min())
            self._check(self._spec.epochs if split == "test" else max(done, 1), 0)
        return _result(stop - start)

    def _check(self, epoch: int, position: int) -> None:
        """Verify that the weights include exactly the examples before ``position`` in ``epoch``."""
        if self._spec.table.optimizer.name not in ("sgd", "momentum"):
            return  # other optimizers do not count
        actual = np.floor(counts(self._spec, self._weights))  # the final check covers the fraction
        expected = np.full(self._spec.examples, epoch, np.float32)
        expected[:position] += 1
        if not (actual == expected).all():
            raise WrongWeights(
                f"the weights for epoch {epoch}, position {position}, have counts {actual.min():g} "
                f"to {actual.max():g}"
            )


class RowArithmetic(Arithmetic):
    """The `SparseCompute` of a run with sparse tables. It verifies every row that it reads."""

    def __init__(self, spec: TableRunSpec, cache: BlobCache) -> None:
        super().__init__(spec, cache)
        self._ids: dict[str, Ids] = {}
        in_bsp = spec.table.consistency == "bsp"
        self._counters = {} if in_bsp else {n: rows.Counter(spec, n) for n in spec.table.rows}

    def use_rows(self, reader: RowReader) -> None:
        """Keep the reader."""
        self._reader = reader

    def row_ids(
        self,
        split: Split | Literal["train"],
        epoch: int,
        start: int,
        stop: int,
        info: MicrobatchInfo,
    ) -> Mapping[str, Ids]:
        """Return all ids in advance, since a simulated call cannot block."""
        self._ids = {n: rows.IDS[rows.uses(n, start, stop)[0]] for n in self._spec.table.rows}
        return self._ids

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Add the gradients of `tests.harness.simulation.rows` to the dense one."""
        result = super().gradient(weights, epoch, start, stop, out, info)
        gradients = {}
        steps = self._spec.examples // self._spec.batch_size
        step = None if info.discarded else epoch * steps + info.step % steps
        for name, ids in self._ids.items():
            numbers, examples = rows.uses(name, start, stop)
            read = self._read(name, numbers, step, training=True)
            if self._counters:
                gradients[name] = RowGradient(ids, rows.counting_gradient(numbers))
            elif len(ids):
                gradients[name] = RowGradient(ids, rows.hashed_gradient(read, examples))
        return replace(result, rows=gradients)

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Also verify the rows of the training examples with the same positions."""
        result = super().evaluate(weights, start, stop, split)
        spec = self._spec
        step = int(counts(spec, self._weights).min()) * spec.examples // spec.batch_size
        for name in self._ids:
            self._read(name, rows.uses(name, start, stop)[0], step, training=False)
        return result

    def _read(
        self, name: str, numbers: rows.Numbers, step: int | None, *, training: bool
    ) -> Floats:
        found = self._reader.read(name, self._ids[name])
        if self._counters:
            applied = np.floor(counts(self._spec, self._weights))
            applied *= not (training and self._spec.table.compression)  # a view may overshoot
            self._counters[name].check_read(numbers, found, applied)
        elif step is not None:
            wanted = row_history(self._spec, name)[step].read(numbers, training=training)
            rows.check_version(name, step, numbers, found, wanted)
        return found


def row_history(spec: TableRunSpec, name: str) -> list[rows.Version]:
    """Return a sparse table of a BSP run before each step, and after the last."""
    weight = spec.batch_size * (2 if spec.table.optimizer.learning_rate == WEIGHTED_RATE else 1)
    sizes = spec.examples, spec.batch_size, spec.epochs, weight
    return rows.history(name, spec.table.rows[name], *sizes)


def _would_block(arrival: Future[None]) -> None:
    raise WouldBlock(asyncio.wrap_future(arrival))


def _arrival_of(overlap: Overlap, start: int, stop: int) -> asyncio.Future[Any] | None:
    """Return what a thread would block on before it may read some weights, if anything."""
    try:
        overlap.wait_for_weights(start, stop)
    except WouldBlock as blocked:
        return blocked.future
    return None


def _result(examples: int) -> StepResult:
    return StepResult(examples, {"loss": float(examples), "accuracy": float(examples)})


@dataclass(frozen=True, slots=True)
class ArithmeticBackend:
    """A backend that needs no device, and adds up to ``max_subtree`` microbatches itself."""

    max_subtree: int
    device = "arithmetic"
    kind = ""

    def open(self) -> None:
        """Do nothing: there is no device to open."""

    def build(
        self, spec: TableRunSpec, report: ReportActivity, blobs: BlobFetcher
    ) -> tuple[Compute, str]:
        """Return the run's exact arithmetic."""
        report("loading data")
        assert isinstance(blobs, BlobClient)
        kind = RowArithmetic if spec.table.rows else Arithmetic
        compute = kind(spec, BlobCache(spec, blobs))
        compute.max_subtree = self.max_subtree
        return compute, "numbers"
