"""Restricted Boltzmann machines (RBMs), trained by contrastive divergence (Hinton 2002)."""

from __future__ import annotations

from nodes.builtin.models.pretraining.plan import PretrainingStage
from nodes.builtin.models.pretraining.step import (
    FIRST_STREAM_ID,
    PretrainingContext,
    ReconstructionLoss,
    chain_rows,
    copy_decoder_gradient,
    split_rows,
)
from nodes.builtin.models.pretraining.units import mean, sample
from paramserver.base import Span
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.boltzmann import binarize, pseudo_likelihood
from paramserver_kernels.ops.reductions import column_sum
from paramserver_kernels.ops.vectors import add_row, affine, difference


class Rbm:
    """Trains one dense layer as a restricted Boltzmann machine.

    The layer's inputs are the visible units, and its outputs are the hidden units.

    The weight gradient is the negative (model) phase minus the positive (data) phase, computed as a
    single matrix product of row-wise stacked matrices: `[v_data; v_model].T @ [-h_data; h_model]`.
    It uses means for the hidden units and samples for the model's visible units.

    The Gibbs chains start at the data (CD-k), or persist as hidden states in the flat vector
    (persistent CD: Tieleman 2008). Each microbatch of a step owns a fixed subset of the persistent
    chains, so the result does not depend on which worker computes it.

    Args:
        engine: The engine to compute on.
        stage: The layer's settings and tensors.
        rows: The largest minibatch, in examples.
    """

    def __init__(self, engine: Engine, stage: PretrainingStage, rows: int) -> None:
        self._engine = engine
        self._stage = stage
        self._reconstruction = ReconstructionLoss(engine, stage, rows)
        chains = stage.chains.shape[0] if stage.chains is not None else rows
        max_rows = max(rows, chains)
        self._visible = engine.empty((rows + chains, stage.inputs))
        self._hidden = engine.empty((rows + chains, stage.units))
        self._visible_preactivation = engine.empty((max_rows, stage.inputs))
        self._hidden_preactivation = engine.empty((max_rows, stage.units))
        self._state = engine.empty((max_rows, stage.units))
        self._scratch = engine.empty((rows, stage.inputs))
        self._sum = engine.empty((stage.inputs,))
        self._energies = engine.empty((rows,))

    def __call__(self, step: PretrainingContext) -> None:
        """Enqueue the gradient of a minibatch, summed over its examples."""
        engine = self._engine
        stage = self._stage
        rows = step.x.shape[0]
        chain_span = Span(0, rows) if stage.chains is None else chain_rows(stage, step.share)
        chains = len(chain_span)
        visible = self._visible.view(0, (rows + chains, stage.inputs))
        hidden = self._hidden.view(0, (rows + chains, stage.units))
        v_data, v_model = split_rows(visible, rows)
        h_data, h_model = split_rows(hidden, rows)

        affine(engine, step.x, v_data)
        preactivation = self._hidden_input(step, v_data)
        mean(engine, stage.hidden, preactivation, h_data)
        state = self._state.view(0, h_data.shape)
        sample(engine, stage.hidden, preactivation, state, step.rng_state, FIRST_STREAM_ID)
        reconstruction = self._visible_input(step, state)
        if stage.chains is None:
            sample(
                engine, stage.visible, reconstruction, v_model, step.rng_state, FIRST_STREAM_ID + 1
            )
        scratch = self._scratch.view(0, v_data.shape)
        self._reconstruction.enqueue(reconstruction, v_data, scratch, step.stats)
        if stage.is_binary:
            self._enqueue_pseudo_likelihood(step, v_data)

        if stage.chains is None:
            self._gibbs_steps(step, state, v_model, h_model)
        else:
            offset = stage.chains.offset + chain_span.start * stage.units
            stored, update = (
                flat.view(offset, h_model.shape) for flat in (step.weights, step.gradient)
            )
            state = self._state.view(0, h_model.shape)
            # The stored chains are updated by subtraction, so they may have rounding errors.
            binary = stage.hidden in ("binary", "softmax")
            (binarize if binary else affine)(engine, stored, state)
            self._gibbs_steps(step, state, v_model, h_model)
            difference(engine, stored, state, update, factor=float(step.share.examples))
        self._enqueue_gradients(step, visible, hidden)
        copy_decoder_gradient(engine, stage, step.gradient)

    def _hidden_input(self, step: PretrainingContext, visible: Array) -> Array:
        """Enqueue and return the hidden units' pre-activations, given the visible units."""
        weight, bias, _ = self._stage.views(step.weights)
        preactivation = self._hidden_preactivation.view(0, (visible.shape[0], self._stage.units))
        self._engine.matmul(visible, weight, preactivation, Epilogue(bias))
        return preactivation

    def _visible_input(self, step: PretrainingContext, hidden: Array) -> Array:
        """Enqueue and return the visible units' pre-activations, given the hidden units."""
        weight, _, bias = self._stage.views(step.weights)
        preactivation = self._visible_preactivation.view(0, (hidden.shape[0], self._stage.inputs))
        self._engine.matmul(hidden, weight, preactivation, Epilogue(bias), layout="nt")
        return preactivation

    def _gibbs_steps(
        self, step: PretrainingContext, state: Array, v_model: Array, h_model: Array
    ) -> None:
        """Enqueue k Gibbs steps from the hidden `state`, which persistent chains update in place.

        `v_model` receives the final visible samples, and `h_model` the final hidden means. Unless the
        chains are persistent, `v_model` already holds the first step's visible samples.
        """
        engine = self._engine
        stage = self._stage
        persistent = self._stage.chains is not None
        rng_state = step.chain_rng_state if persistent else step.rng_state
        for i in range(stage.k):
            stream_id = FIRST_STREAM_ID + 1 + 2 * i
            if i or persistent:
                preactivation = self._visible_input(step, state)
                sample(engine, stage.visible, preactivation, v_model, rng_state, stream_id)
            preactivation = self._hidden_input(step, v_model)
            if i == stage.k - 1:
                mean(engine, stage.hidden, preactivation, h_model)
            if i < stage.k - 1 or persistent:
                sample(engine, stage.hidden, preactivation, state, rng_state, stream_id + 1)

    def _enqueue_gradients(self, step: PretrainingContext, visible: Array, hidden: Array) -> None:
        """Enqueue the weight and bias gradients: the negative phase minus the positive phase."""
        engine = self._engine
        stage = self._stage
        rows = step.x.shape[0]
        v_data, v_model = split_rows(visible, rows)
        h_data, h_model = split_rows(hidden, rows)
        chain_weight = rows / v_model.shape[0]  # equal total weight for both phases
        grad_weight, bias, grad_visible = stage.views(step.gradient)
        if stage.sparsity is not None:
            # The gradient, with respect to the pre-activations, of the cross-entropy between the
            # sparsity target and the mean activation (Hinton 2010, "A practical guide to training
            # restricted Boltzmann machines").
            column_sum(engine, h_data, bias)
            cost = stage.sparsity_cost
            affine(engine, bias, bias, scale=cost / rows, shift=-cost * stage.sparsity)
        affine(engine, h_data, h_data, scale=-1.0)
        if stage.sparsity is not None:
            add_row(engine, h_data, bias, h_data)
        if chain_weight != 1:
            affine(engine, h_model, h_model, scale=chain_weight)
        engine.matmul(visible, hidden, grad_weight, layout="tn", column_sums=bias)

        column_sum(engine, v_model, grad_visible)
        affine(engine, grad_visible, grad_visible, scale=chain_weight)
        column_sum(engine, v_data, self._sum)
        difference(engine, grad_visible, self._sum, grad_visible)

    def _enqueue_pseudo_likelihood(self, step: PretrainingContext, v_data: Array) -> None:
        """Enqueue the summed negative log pseudo-likelihood of the binarized data."""
        engine = self._engine
        stage = self._stage
        rows = v_data.shape[0]
        sums = step.stats.view(1, (1,))
        bits = self._scratch.view(0, v_data.shape)
        binarize(engine, v_data, bits)
        weight, _, bias = stage.views(step.weights)
        energies = self._energies.view(0, (rows,))
        preactivation = self._hidden_input(step, bits)
        pseudo_likelihood(engine, bits, preactivation, weight, bias, step.rng_state, energies)
        column_sum(engine, energies.view(0, (rows, 1)), sums)
