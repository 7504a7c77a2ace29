"""A minibatch's targets on the device, and the loss of the model's outputs against them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.models import Model
from nodes.builtin.models.config import CLASSIFICATION_LOSSES, Loss
from nodes.builtin.models.execution import Activations
from paramserver.base import Floats
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops import losses
from paramserver_kernels.ops.merge import copy_columns

_LOSSES: dict[Loss, Callable[..., None]] = {
    "cross_entropy": losses.softmax_cross_entropy,
    "hinge": losses.hinge,
    "mean_squared_error": losses.mean_squared_error,
    "mean_absolute_error": losses.mean_absolute_error,
    "binary_cross_entropy": losses.binary_cross_entropy,
}


class Targets:
    """Holds the labels or regression targets of a minibatch on the device, and computes the loss.

    The buffers have room for ``rows`` examples. Labels have the shape [rows, positions]. A model with
    several heads splits the target columns among them. ``class_weights`` [classes], if given, holds the
    weight of each class in the loss. If ``sample_weighted`` is True, each example has a weight too.
    """

    def __init__(
        self,
        engine: Engine,
        model: Model,
        rows: int,
        class_weights: Floats | None = None,
        *,
        sample_weighted: bool = False,
    ) -> None:
        self._engine = engine
        self._model = model
        if model.loss in CLASSIFICATION_LOSSES:
            self._staged = engine.staging((rows, model.positions), np.int32)
        else:
            self._staged = engine.staging((rows, model.outputs))
        self._class_weights: Array | None = None
        if class_weights is not None:
            self._class_weights = engine.empty(class_weights.shape)
            engine.upload(self._class_weights, class_weights)
        self._sample_weights = engine.staging((rows,)) if sample_weighted else None
        self._work = losses.workspace(engine, rows * model.positions)
        several = model.heads if len(model.heads) > 1 else ()
        self._per_head = [engine.empty((rows, head.source.size)) for head in several]

    def put(self, y: npt.NDArray[Any], sample_weights: Floats | None = None) -> None:
        """Upload the targets of the next minibatch, and its examples' weights if they have any."""
        self._staged.put(y)
        if self._sample_weights is not None:
            assert sample_weights is not None
            self._sample_weights.put(sample_weights)

    def compute_loss(
        self, outputs: Sequence[Array], activations: Activations, stats: Array, *, weighted: bool
    ) -> None:
        """Enqueue each head's loss and its gradient with respect to the head's output.

        ``stats`` [heads, 2] receives each head's summed loss and its number of correct predictions.
        The class weights apply only if ``weighted`` is True, whereas sample weights always apply.
        """
        engine = self._engine
        rows = outputs[0].shape[0]
        start = 0
        given = self._staged.array
        staged = self._sample_weights
        for index, (head, output) in enumerate(zip(self._model.heads, outputs, strict=True)):
            units = output.shape[-1]
            count = rows * self._model.positions
            target = given.view(0, (rows, given.shape[1]))
            if self._per_head:
                whole = target
                target = self._per_head[index].view(0, (rows, units))
                copy_columns(engine, whole, target, start)
                start += units
            elif head.loss in CLASSIFICATION_LOSSES:
                target = given.view(0, (count,))
            _LOSSES[head.loss](
                engine,
                output.view(0, (count, units)),
                target,
                activations.grad_output(index, rows).view(0, (count, units)),
                stats.view(2 * index, (2,)),
                self._work,
                weight=head.weight,
                class_weights=self._class_weights if weighted else None,
                sample_weights=None if staged is None else staged.array.view(0, (rows,)),
            )
