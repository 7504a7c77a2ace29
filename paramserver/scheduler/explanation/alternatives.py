"""The other settings that a run accepts, each with the model of the steps that it would give."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from paramserver.config import (
    BATCH_NORM_EXAMPLES,
    MIN_LOCAL_STEPS,
    RECIPE_TASK,
    RunSpec,
    ScriptRunSpec,
    TableRunSpec,
)
from paramserver.scheduler.advice import ENOUGH_CYCLES, microbatches_option
from paramserver.scheduler.dispatch.balancing import suggest_microbatches
from paramserver.scheduler.dispatch.local_steps import most_steps
from paramserver.scheduler.messages import Speed
from paramserver.scheduler.spares.choice import SpareLimits
from paramserver.scheduler.spares.model import StepModel
from paramserver_kernels.codec import QUANTIZERS

NO_MINIMUM = "--set cluster.min_in_use=1"
EXACT_PREFERENCE = 2.0
"""The `Alternative.preference` of a setting that only changes the microbatches or the spares."""
COMPRESSION_PREFERENCE = 1.3
"""The `Alternative.preference` of compression. That of local steps is 1."""
BATCH_PREFERENCES = {2: 1.25, 4: 1.0, 8: 0.75}
"""The `Alternative.preference` of a larger batch, by the factor by which the batch grows."""
MIN_STEPS = 200
"""A larger batch must leave a run this many steps."""
MIN_STEPS_FOR_LOCAL_STEPS = ENOUGH_CYCLES * MIN_LOCAL_STEPS
MAX_ADVISED_LOCAL_STEPS = 100
LOCAL_STEPS_CAVEAT = "local steps learn somewhat less from each example, so compare the loss"
RUN_DIRECTORY = "RUN_DIRECTORY"
CODEC_SECONDS_PER_BYTE = 2e-9
"""A rough CPU time for compressing and restoring a byte of gradient, which a plain run cannot measure.

It keeps compression from being advised on a link that is faster than the codec.
"""


class RunBounds(NamedTuple):
    """The sizes of a run that limit which settings are worth advising. Unknown lengths are infinite.

    Attributes:
        steps: The steps of the whole run.
        epoch_steps: The steps of an epoch.
        microbatches: The most microbatches that a step should have.
    """

    steps: float
    epoch_steps: float
    microbatches: int


@dataclass(frozen=True)
class Alternative:
    """A setting with which a run could have been started.

    Attributes:
        setting: What the user must pass or change.
        model: The model of the steps with that setting.
        preference: A weight for its speedup, which favors settings that risk less of the accuracy.
        caveat: How it changes what is learned; None if only by rounding.
        limits: What the run would have to keep in use, if the setting changes that.
        local_steps: The number of steps after which the workers communicate.
        is_auto: True for a script's local steps, which wait for no worker without a share.
        codec_seconds: The time of a step that compression takes.
    """

    setting: str
    model: StepModel
    preference: float
    caveat: str | None = None
    limits: SpareLimits | None = None
    local_steps: int = 1
    is_auto: bool = False
    codec_seconds: float = 0.0


def list_alternatives(
    spec: RunSpec, model: StepModel, limits: SpareLimits, bounds: RunBounds
) -> Iterator[Alternative]:
    """Yield the alternatives for a BSP run. A custom task has none, because its options are unknown."""
    if spec.task != RECIPE_TASK and not isinstance(spec, ScriptRunSpec):
        return
    if spec.min_in_use > 1:
        lower = replace(limits, workers=1, hosts=1)
        yield Alternative(NO_MINIMUM, model, EXACT_PREFERENCE, limits=lower)
    yield from _microbatches(spec, model, bounds)
    yield from _larger_batches(spec, model, bounds)
    has_rows = spec.table is not None and spec.table.rows
    if len(model.hosts(model.workers)) > 1 and not has_rows:
        yield from _compression(spec, model)
        if isinstance(spec, ScriptRunSpec):
            yield from _script_local_steps(spec, model, bounds)
        elif isinstance(spec, TableRunSpec):
            yield from _asynchronous(spec, model, bounds)


def _microbatches(spec: RunSpec, model: StepModel, bounds: RunBounds) -> Iterator[Alternative]:
    speeds = [Speed(cost.speed.example) for cost in model.workers.values()]
    if spec.elastic_microbatches or bounds.microbatches < len(speeds):
        return
    count = suggest_microbatches(speeds, model.examples, model.microbatches, bounds.microbatches)
    setting = f"--microbatches {count}"
    if isinstance(spec, ScriptRunSpec):
        # Larger microbatches might not fit in memory, and a multiple allows the same shares.
        count *= math.ceil(model.microbatches / count)
        setting = microbatches_option(count)
    caveat = None
    if model.examples < BATCH_NORM_EXAMPLES * count:
        caveat = "that changes what a model with batch normalization learns"
    if count != model.microbatches and count <= bounds.microbatches:
        yield Alternative(setting, replace(model, microbatches=count), EXACT_PREFERENCE, caveat)


def _larger_batches(spec: RunSpec, model: StepModel, bounds: RunBounds) -> Iterator[Alternative]:
    for factor, preference in BATCH_PREFERENCES.items():
        if factor > min(bounds.epoch_steps, bounds.steps / MIN_STEPS):
            return
        larger = _with_batch(model, factor)
        if spec.elastic_microbatches:
            larger = replace(
                larger,
                microbatches=factor * model.microbatches,
                max_equal_shares=factor * model.max_equal_shares,
            )
        setting = f"--batch-size {larger.examples}"
        if isinstance(spec, ScriptRunSpec):
            setting = f"a batch of {larger.examples} in the script"
        caveat = "that changes what is learned, so retune the learning rate"
        yield Alternative(setting, larger, preference, caveat)


def _with_batch(model: StepModel, factor: int) -> StepModel:
    """Return the cost model for a batch that is ``factor`` times as large.

    Periodic work, such as validation, keeps its total time, so each of the fewer steps bears more of
    it.
    """
    workers = {
        name: cost._replace(speed=cost.speed._replace(periodic=factor * cost.speed.periodic))
        for name, cost in model.workers.items()
    }
    return replace(model, workers=workers, examples=factor * model.examples)


def _compression(spec: RunSpec, model: StepModel) -> Iterator[Alternative]:
    if spec.approximation is not None:
        return
    # A table's backups get each worker's compressed gradient instead of their sum.
    ratio = 4 if isinstance(spec, ScriptRunSpec) else 3
    yield Alternative(
        "--set train.compression=int8",
        replace(model, payload=model.payload / ratio),
        COMPRESSION_PREFERENCE,
        "that changes what is learned slightly",
        codec_seconds=CODEC_SECONDS_PER_BYTE * model.payload,
    )


def _script_local_steps(
    spec: ScriptRunSpec, model: StepModel, bounds: RunBounds
) -> Iterator[Alternative]:
    is_refused = spec.compression is not None and spec.compression.codec not in QUANTIZERS
    if is_refused or bounds.steps < MIN_STEPS_FOR_LOCAL_STEPS:
        return
    steps = int(min(most_steps(bounds.steps), bounds.epoch_steps))  # each loop ends with a merge
    if steps > 1:
        setting = "--local-steps auto"
        command = spec.RESUME_COMMAND.format(f"{RUN_DIRECTORY} {setting}")
        caveat = f"{LOCAL_STEPS_CAVEAT}; to switch now, stop the run, and then enter `{command}`"
        yield Alternative(setting, model, 1.0, caveat, local_steps=steps, is_auto=True)


def _asynchronous(spec: TableRunSpec, model: StepModel, bounds: RunBounds) -> Iterator[Alternative]:
    is_refused = spec.pretraining or not spec.elastic_microbatches
    if is_refused or bounds.steps < MIN_STEPS_FOR_LOCAL_STEPS:
        return
    until_barrier = bounds.epoch_steps if spec.validation_examples else bounds.steps
    steps = int(min(most_steps(bounds.steps), until_barrier, MAX_ADVISED_LOCAL_STEPS))
    if steps > 1:
        yield Alternative("--consistency asp", model, 1.0, LOCAL_STEPS_CAVEAT, local_steps=steps)
