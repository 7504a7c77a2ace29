"""Times the parts of a step on this machine, with the code that workers and shards run."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path

import numpy as np

from nodes.builtin.planning.variants import Variants
from nodes.builtin.worker.backend import RecipeBackend
from nodes.builtin.worker.trial import choose_device
from paramserver.base import Floats, Span, aligned, echo
from paramserver.config import MAX_STEPS_PER_CALL, TableRunSpec, TableSpec, optimizer_spec
from paramserver.monitor import CodecTimings, Timings
from paramserver.shard import ErrorFeedback, SliceCodec
from paramserver.training import (
    CALL_SECONDS,
    Compute,
    LocalCompute,
    LocalSteps,
    MicrobatchInfo,
    Transfers,
)
from paramserver_kernels.codec import CodecRunner
from paramserver_kernels.device.selection import select_cpu
from paramserver_kernels.factory import open_optimizer_device
from paramserver_kernels.operating_system import allowed_cores
from paramserver_kernels.optimizer import OptimizerRunner, Update, state_count

MAX_BATCH_SIZE, MAX_ELEMENTS = 1024, 1 << 21
"""The largest minibatch and table that are timed. Times for larger ones are extrapolated."""
DIVISORS = (64, 16, 4, 2, 1)
"""A gradient is timed for the batch size divided by each of these numbers."""
MAX_GRADIENT_SECONDS = 0.5
"""No larger minibatch is timed after one that takes this long."""
MIN_CALLS = 3


@dataclass(frozen=True)
class _LocalBlobs:
    """Reads dataset files from the local disk, in place of a worker's `BlobFetcher`."""

    files: Mapping[str, Path]

    def fetch(self, digest: str) -> bytearray:
        return bytearray(self.files[digest].read_bytes())

    def record_progress(self, size: int) -> None:
        """Ignore a progress report, which is not needed while timing a step locally."""


@dataclass
class _Segments:
    """Records the sizes of the parts in which a model finishes its gradient. Implements `Transfers`."""

    sizes: list[int] = field(default_factory=list)

    def wait_for_weights(self, start: int, stop: int) -> None:
        """Return at once, because the weights are all there."""

    def gradient_ready(self, start: int, stop: int) -> None:
        self.sizes.append(stop - start)


def measure_step(variants: Variants) -> tuple[str, Timings]:
    """Time the parts of a training step, and return the device's name and the timings.

    This takes a few seconds.

    Raises:
        KernelError: No device matches, or the model does not fit on it.
    """
    task, spec = variants.task, variants.own.spec
    config = task.recipe.device
    backend = RecipeBackend(config, on_progress=echo)
    backend.open()
    batch_size = min(spec.batch_size, spec.examples, MAX_BATCH_SIZE)

    def build(spec: TableRunSpec) -> Compute:
        smaller = spec.model_copy(update={"batch_size": batch_size})
        return backend.build(smaller, lambda _: None, _LocalBlobs(task.blobs()))[0]

    compute = build(spec)
    weights, out = aligned(spec.table.size), aligned(spec.table.size)
    weights[:] = compute.initial_weights(spec.seed)
    gradients: list[tuple[int, float]] = []
    for size in sorted({max(batch_size // part, task.model.min_batch_rows) for part in DIVISORS}):
        seconds = 0.4 if 2 * size >= batch_size else 0.1
        gradients.append((size, _time(_gradient(compute, spec, size, weights, out), seconds)))
        if gradients[-1][1] > MAX_GRADIENT_SECONDS:
            break
    segments = _Segments()
    if spec.mode == "gradient":
        _gradient(compute, spec, gradients[0][0], weights, out, segments)()
    del compute  # the device need not hold two models
    (size, gradient), overhead = gradients[-1], 0.0
    if local := next((one.spec for one in variants.usable if one.spec.local_optimizer), None):
        steps = min(int(CALL_SECONDS / gradient), MAX_STEPS_PER_CALL, spec.examples // size) or 1
        compute = build(local)
        calls = _local_steps(compute, local, size, steps, weights, out)
        # In pairs, or a change of the machine's speed would count as a difference between the modes.
        pairs = _samples([calls, _gradient(compute, local, size, weights, out)], 0.8)
        overhead = gradient * (statistics.median(a / steps / b for a, b in pairs) - 1)

    values = aligned(min(spec.table.size, MAX_ELEMENTS))
    values[:] = np.random.default_rng(0).standard_normal(len(values), np.float32)
    scale = spec.table.size / len(values)
    tables = {t.compression.codec: t for v in variants.usable if (t := v.spec.table).compression}
    info = choose_device(config, task.recipe, task.dataset, lambda _: None)  # as `build` did
    runner = CodecRunner(select_cpu(config.select, config.target_cpu))  # as on a shard
    return backend.device, Timings(
        gradients=tuple(gradients),
        local_overhead=overhead,
        update=scale * _time_update(spec, values, config.select, config.target_cpu),
        add=scale * _time(partial(np.add, values, weights[: len(values)], out=out[: len(values)])),
        codecs={name: _time_codec(table, runner, values, scale) for name, table in tables.items()},
        contention=1 / len(allowed_cores()) if info.is_host else 0.0,
        overlap=1 - max(segments.sizes, default=spec.table.size) / spec.table.size,
    )


def _time(call: Callable[[], object], seconds: float = 0.03) -> float:
    """Run ``call`` repeatedly for about ``seconds``, and return its median duration in seconds."""
    return statistics.median(duration for (duration,) in _samples([call], seconds))


def _samples(calls: Sequence[Callable[[], object]], seconds: float) -> list[list[float]]:
    """Run ``calls`` in turn for ``seconds``, and return a list of their durations for each round.

    A first round is not timed, because it may compile kernels.
    """

    def duration(call: Callable[[], object]) -> float:
        start = time.perf_counter()
        call()
        return time.perf_counter() - start

    for call in calls:
        call()
    samples, end = list[list[float]](), time.perf_counter() + seconds
    while len(samples) < MIN_CALLS or time.perf_counter() < end:
        samples.append([duration(call) for call in calls])
    return samples


def _gradient(
    compute: Compute,
    spec: TableRunSpec,
    size: int,
    weights: Floats,
    out: Floats,
    transfers: Transfers | None = None,
) -> Callable[[], object]:
    """Return a function that computes the gradient of the next minibatch on each call.

    The function uses the last epoch, so that it never times a pretraining stage.
    """
    steps = count()

    def call() -> object:
        start = (step := next(steps)) % max(spec.examples // size, 1) * size
        span = start, min(start + size, spec.examples)
        info = MicrobatchInfo(step, 0, 1, size, transfers=transfers)
        return compute.gradient(weights, spec.epochs - 1, *span, out, info)

    return call


def _local_steps(
    compute: Compute, spec: TableRunSpec, size: int, steps: int, weights: Floats, out: Floats
) -> Callable[[], object]:
    """Return a function that takes local steps as a DiLoCo worker does, but at a rate of zero."""
    assert isinstance(compute, LocalCompute)
    batches, copy = Span(0, size * steps).split(steps), np.empty_like(out)

    def call() -> None:
        compute.train_locally(weights, LocalSteps(spec.epochs - 1, batches, 0.0), out)
        np.copyto(copy, out)

    return call


def _time_update(spec: TableRunSpec, gradient: Floats, select: str, target: str | None) -> float:
    optimizer = spec.table.optimizer
    runner = OptimizerRunner(open_optimizer_device(select, target), optimizer_spec(optimizer))
    weights, out, *state = arrays = [
        aligned(len(gradient)) for _ in range(2 + state_count(optimizer.name))
    ]
    for array in arrays:
        array.fill(0)
    update = Update(weights, out, tuple(state), gradient, 1.0, 1e-3, step=2, bounded=True)
    return _time(partial(runner.apply, [update]))


def _time_codec(
    table: TableSpec, runner: CodecRunner, values: Floats, scale: float
) -> CodecTimings:
    codec = SliceCodec(TableSpec(size=len(values), compression=table.compression))
    feedback, slices = ErrorFeedback(codec, runner), range(len(codec.sizes))
    payload = feedback.encode(values).payloads
    encode = _time(partial(feedback.encode, values))
    decode = _time(partial(codec.decode, slices, payload, runner))
    return CodecTimings(scale * encode, scale * decode)
