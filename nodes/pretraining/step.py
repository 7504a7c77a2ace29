"""What the step of a machine is given, and what both kinds of machines do alike."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from nodes.pretraining.plan import Stage
from nodes.pretraining.units import mean
from paramserver.base.spans import Span
from paramserver.training.task import MicrobatchInfo
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.ops import losses
from paramserver_kernels.ops.merge import transpose

PURPOSE = 1 << 20
"""The first purpose of the random numbers: layers of models have those below."""


def chain_rows(stage: Stage, share: MicrobatchInfo) -> Span:
    """Return which persistent chains of a machine a microbatch of a step goes on with."""
    count = stage.chains.shape[0] if stage.chains is not None else 0
    return Span(0, count).split(share.microbatches)[share.microbatch]


@dataclass(frozen=True, slots=True)
class StepContext:
    """One minibatch of a machine, on the device.

    ``x`` [rows, inputs] is what is below the layer. ``weights`` and ``gradient`` are flat like the
    cluster's table, and the gradient is zeros before. ``stats`` [2] takes the sums over the rows of the
    reconstruction error and of the pseudo-likelihood times -1, which is 0 for machines without one.
    ``stream`` and ``chain_stream`` have the random numbers of rows and of persistent chains.
    """

    x: Array
    weights: Array
    gradient: Array
    stats: Array
    stream: Array
    chain_stream: Array
    share: MicrobatchInfo


class Stepper(Protocol):
    """A machine on a device."""

    def __call__(self, step: StepContext) -> None:
        """Enqueue the gradient of a minibatch, summed over its rows."""


class ReconstructionLoss:
    """Compares inputs with what a machine makes of them."""

    def __init__(self, engine: Engine, stage: Stage, rows: int) -> None:
        self._engine = engine
        self._inputs = stage.inputs
        self._units = stage.visible
        self._work = losses.workspace(engine, rows)

    def judge(self, given: Array, x: Array, delta: Array, stats: Array) -> None:
        """Enqueue the sum of the errors, and the gradient of each by ``given``, the units' input.

        Binary units have the cross-entropy, others the squared error; both are summed over the inputs.
        """
        engine, scale = self._engine, float(self._inputs)
        if self._units == "binary":
            losses.binary_cross_entropy(engine, given, x, delta, stats, self._work, weight=scale)
            return
        mean(engine, self._units, given, given)
        losses.mean_squared_error(engine, given, x, delta, stats, self._work, weight=scale)


def mirror(engine: Engine, stage: Stage, gradient: Array) -> None:
    """Enqueue the gradient of the mirrored layer's weight, if there is one: the same, transposed."""
    if stage.back is None:
        return
    (inputs, units), back = stage.weight.shape, stage.back
    by = gradient.view(stage.weight.offset, (1, inputs, units))
    transpose(engine, by, gradient.view(back.offset, (1, units, inputs)))
