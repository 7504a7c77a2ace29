"""Denoising autoencoders with tied weights (Vincent et al. 2008)."""

from __future__ import annotations

from nodes.builtin.models.pretraining.plan import PretrainingStage
from nodes.builtin.models.pretraining.step import (
    FIRST_STREAM_ID,
    PretrainingContext,
    ReconstructionLoss,
    copy_decoder_gradient,
    split_rows,
)
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.random import masking_noise
from paramserver_kernels.ops.reductions import column_sum


class Autoencoder:
    """Trains one dense layer to reconstruct its input from a corrupted copy.

    The encoder is `code = activation(corrupted @ W + b)`, and the decoder is `code @ W.T + c`. The
    gradient of the tied weight W is a single matrix product of row-wise stacked matrices:
    `[corrupted; grad_decoded].T @ [grad_code; code]`.

    Args:
        engine: The engine to compute on.
        stage: The layer's settings and tensors.
        rows: The largest minibatch, in examples.
    """

    def __init__(self, engine: Engine, stage: PretrainingStage, rows: int) -> None:
        self._engine = engine
        self._stage = stage
        self._reconstruction = ReconstructionLoss(engine, stage, rows)
        self._left = engine.empty((2 * rows, stage.inputs))
        self._right = engine.empty((2 * rows, stage.units))
        self._decoded = engine.empty((rows, stage.inputs))

    def __call__(self, step: PretrainingContext) -> None:
        """Enqueue the gradient of a minibatch, summed over its examples."""
        engine = self._engine
        stage = self._stage
        rows = step.x.shape[0]
        weight, bias, visible_bias = stage.views(step.weights)
        grad_weight, grad_bias, grad_visible_bias = stage.views(step.gradient)
        left = self._left.view(0, (2 * rows, stage.inputs))
        right = self._right.view(0, (2 * rows, stage.units))
        corrupted, grad_decoded = split_rows(left, rows)
        grad_code, code = split_rows(right, rows)
        decoded = self._decoded.view(0, step.x.shape)

        rng = step.rng_state
        rate = stage.corruption
        masking_noise(engine, step.x, corrupted, rng, rate=rate, stream_id=FIRST_STREAM_ID)
        engine.matmul(corrupted, weight, code, Epilogue(bias, stage.activation))
        engine.matmul(code, weight, decoded, Epilogue(visible_bias), layout="nt")
        self._reconstruction.enqueue(decoded, step.x, grad_decoded, step.stats)

        derivative = Epilogue(derivative=(stage.activation, code))
        engine.matmul(grad_decoded, weight, grad_code, derivative)
        engine.matmul(left, right, grad_weight, layout="tn")
        column_sum(engine, grad_code, grad_bias)
        column_sum(engine, grad_decoded, grad_visible_bias)
        copy_decoder_gradient(engine, stage, step.gradient)
