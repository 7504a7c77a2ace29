"""The answers of a minibatch on a device, and the losses that a model's outputs have by them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.models import Model
from nodes.models.config import CLASSIFICATION_LOSSES, Loss
from nodes.models.execution import Activations
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.ops import losses
from paramserver_kernels.ops.merge import copy_columns

_LOSSES: dict[Loss, Callable[..., None]] = {
    "cross_entropy": losses.softmax_cross_entropy,
    "hinge": losses.hinge,
    "mean_squared_error": losses.mean_squared_error,
    "mean_absolute_error": losses.mean_absolute_error,
    "binary_cross_entropy": losses.binary_cross_entropy,
}


class Answers:
    """Labels or targets for so many rows, and the sums over the rows of ``steps`` minibatches.

    A row of labels has one for each of the model's positions. Several outputs share a row of targets.
    """

    def __init__(self, engine: Engine, model: Model, rows: int) -> None:
        self._engine = engine
        self._model = model
        if model.loss in CLASSIFICATION_LOSSES:
            self._given = engine.staging((rows, model.positions), np.int32)
        else:
            self._given = engine.staging((rows, model.outputs))
        self._work = losses.workspace(engine, rows * model.positions)
        several = model.heads if len(model.heads) > 1 else ()
        self._microbatches = [engine.empty((rows, head.source.size)) for head in several]

    def put(self, y: npt.NDArray[Any]) -> None:
        """Take the answers of the next minibatch."""
        self._given.put(y)

    def judge(self, outputs: Sequence[Array], activations: Activations, stats: Array) -> None:
        """Enqueue every output's loss, and the gradient by the output.

        ``stats`` [outputs, 2] receives each output's sum of losses and its number of right answers.
        """
        engine, rows, start = self._engine, outputs[0].shape[0], 0
        given = self._given.array
        for index, (head, output) in enumerate(zip(self._model.heads, outputs, strict=True)):
            units = output.shape[-1]
            answers = rows * self._model.positions
            if head.loss in CLASSIFICATION_LOSSES:
                target = given.view(0, (answers,))
            else:
                target = given.view(0, (rows, given.shape[1]))
            if self._microbatches:
                target = self._microbatches[index].view(0, (rows, units))
                copy_columns(engine, given.view(0, (rows, given.shape[1])), target, start)
                start += units
            _LOSSES[head.loss](
                engine,
                output.view(0, (answers, units)),
                target,
                activations.grad_output(index, rows).view(0, (answers, units)),
                stats.view(2 * index, (2,)),
                self._work,
                weight=head.weight,
            )
