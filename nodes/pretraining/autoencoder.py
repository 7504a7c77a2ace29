"""Denoising autoencoders with tied weights (Vincent et al. 2008)."""

from __future__ import annotations

from nodes.pretraining.plan import Stage
from nodes.pretraining.step import PURPOSE, ReconstructionLoss, StepContext, mirror
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.random import masking_noise
from paramserver_kernels.ops.reductions import column_sum
from paramserver_kernels.ops.vectors import fill


class Autoencoder:
    """One layer that learns to reproduce its inputs from a spoiled copy.

    The code is ``y = f(spoiled W + b)`` with the layer's ``activation`` f, and the inputs are found by
    ``z = y W' + c``. The gradient by the weights, which serve both ways, is one product: of the spoiled
    rows above those of the gradient by z, and of the rows of the gradient by the code's input above y.
    """

    def __init__(self, engine: Engine, stage: Stage, rows: int) -> None:
        self._engine = engine
        self._stage = stage
        self._reconstruction = ReconstructionLoss(engine, stage, rows)
        self._left = engine.empty((2 * rows, stage.inputs))
        self._right = engine.empty((2 * rows, stage.units))
        self._found = engine.empty((rows, stage.inputs))

    def __call__(self, step: StepContext) -> None:
        """Enqueue the gradient of a minibatch."""
        engine, one, rows = self._engine, self._stage, step.x.shape[0]
        weight = step.weights.view(one.weight.offset, one.weight.shape)
        bias, back = (
            step.weights.view(tensor.offset, tensor.shape)
            for tensor in (one.bias, one.visible_bias)
        )
        left = self._left.view(0, (2 * rows, one.inputs))
        right = self._right.view(0, (2 * rows, one.units))
        spoiled, by_found = left.view(0, step.x.shape), left.view(rows * one.inputs, step.x.shape)
        by_code = right.view(0, (rows, one.units))
        code = right.view(rows * one.units, (rows, one.units))
        found = self._found.view(0, step.x.shape)

        masking_noise(engine, step.x, spoiled, step.stream, rate=one.corruption, stream_id=PURPOSE)
        engine.matmul(spoiled, weight, code, Epilogue(bias, one.activation))
        engine.matmul(code, weight, found, Epilogue(back), layout="nt")
        self._reconstruction.judge(found, step.x, by_found, step.stats)
        fill(engine, step.stats.view(1, (1,)), 0.0)  # the loss counted hits there

        derivative = Epilogue(derivative=(one.activation, code))
        engine.matmul(by_found, weight, by_code, derivative)
        by_weight = step.gradient.view(one.weight.offset, one.weight.shape)
        engine.matmul(left, right, by_weight, layout="tn")
        column_sum(engine, by_code, step.gradient.view(one.bias.offset, one.bias.shape))
        back_at = step.gradient.view(one.visible_bias.offset, one.visible_bias.shape)
        column_sum(engine, by_found, back_at)
        mirror(engine, one, step.gradient)
