"""Restricted Boltzmann machines, by contrastive divergence (Hinton 2002)."""

from __future__ import annotations

from nodes.pretraining.plan import Stage
from nodes.pretraining.step import PURPOSE, ReconstructionLoss, StepContext, chain_rows, mirror
from nodes.pretraining.units import mean, sample
from paramserver.base.spans import Span
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.ops.boltzmann import binarize, pseudo_likelihood
from paramserver_kernels.ops.reductions import column_sum
from paramserver_kernels.ops.vectors import add_row, affine, difference, fill


class Rbm:
    """One layer whose weights are those between visible and hidden units.

    The gradient by the weights is that of the chains' ends less that of the data. It is one product: of
    the data above the chains' visible units, and of the data's hidden units times -1 above the chains'.
    Of hidden units it takes the means, of visible ones samples.

    The chains begin at the data (contrastive divergence), or persist in the flat vector as hidden
    units. Then each microbatch of a step has its share of them, so that the result does not depend on
    the worker.
    """

    def __init__(self, engine: Engine, stage: Stage, rows: int) -> None:
        self._engine = engine
        self._stage = stage
        self._reconstruction = ReconstructionLoss(engine, stage, rows)
        chains = stage.chains.shape[0] if stage.chains is not None else rows
        most = max(rows, chains)
        self._visible = engine.empty((rows + chains, stage.inputs))
        self._hidden = engine.empty((rows + chains, stage.units))
        self._given_visible = engine.empty((most, stage.inputs))
        self._given_hidden = engine.empty((most, stage.units))
        self._state = engine.empty((most, stage.units))
        self._spare = engine.empty((rows, stage.inputs))
        self._sum = engine.empty((stage.inputs,))
        self._energies = engine.empty((rows,))

    def __call__(self, step: StepContext) -> None:
        """Enqueue the gradient of a minibatch."""
        engine, one, rows = self._engine, self._stage, step.x.shape[0]
        own = Span(0, rows) if one.chains is None else chain_rows(one, step.share)
        chains = len(own)
        visible = self._visible.view(0, (rows + chains, one.inputs))
        hidden = self._hidden.view(0, (rows + chains, one.units))
        data, ends = _parted(visible, rows)
        of_data, of_ends = _parted(hidden, rows)

        affine(engine, step.x, data)
        given = self._up(step, data)
        mean(engine, one.hidden, given, of_data)
        state = self._state.view(0, of_data.shape)
        sample(engine, one.hidden, given, state, step.stream, PURPOSE)
        back = self._down(step, state)
        if one.chains is None:
            sample(engine, one.visible, back, ends, step.stream, PURPOSE + 1)
        spare = self._spare.view(0, data.shape)
        self._reconstruction.judge(back, data, spare, step.stats)
        self._judge_likelihood(step, data)

        if one.chains is None:
            self._go_on(step, state, ends, of_ends, step.stream, begun=True)
        else:
            at = one.chains.offset + own.start * one.units
            held, pushed = (flat.view(at, of_ends.shape) for flat in (step.weights, step.gradient))
            state = self._state.view(0, of_ends.shape)
            # What lies in the table was subtracted, and may be off by a rounding error.
            binary = one.hidden in ("binary", "softmax")
            (binarize if binary else affine)(engine, held, state)
            self._go_on(step, state, ends, of_ends, step.chain_stream, begun=False)
            difference(engine, held, state, pushed, factor=float(step.share.examples))
        self._compare(step, visible, hidden)
        mirror(engine, one, step.gradient)

    def _up(self, step: StepContext, visible: Array) -> Array:
        """Enqueue what the hidden units are given by the visible ones; return its place."""
        one, rows = self._stage, visible.shape[0]
        weight = step.weights.view(one.weight.offset, one.weight.shape)
        bias = step.weights.view(one.bias.offset, one.bias.shape)
        given = self._given_hidden.view(0, (rows, one.units))
        self._engine.matmul(visible, weight, given, Epilogue(bias))
        return given

    def _down(self, step: StepContext, hidden: Array) -> Array:
        """Enqueue what the visible units are given by the hidden ones; return its place."""
        one, rows = self._stage, hidden.shape[0]
        weight = step.weights.view(one.weight.offset, one.weight.shape)
        bias = step.weights.view(one.visible_bias.offset, one.visible_bias.shape)
        given = self._given_visible.view(0, (rows, one.inputs))
        self._engine.matmul(hidden, weight, given, Epilogue(bias), layout="nt")
        return given

    def _go_on(
        self,
        step: StepContext,
        state: Array,
        ends: Array,
        of_ends: Array,
        stream: Array,
        *,
        begun: bool,
    ) -> None:
        """Enqueue the chains' k steps from their hidden ``state``, which a persistent one keeps.

        ``ends`` takes the visible units, and has those of the first step if that has ``begun``;
        ``of_ends`` takes the means of the hidden ones.
        """
        engine, one = self._engine, self._stage
        for turn in range(one.k):
            purpose = PURPOSE + 1 + 2 * turn
            if turn or not begun:
                sample(engine, one.visible, self._down(step, state), ends, stream, purpose)
            given = self._up(step, ends)
            if turn == one.k - 1:
                mean(engine, one.hidden, given, of_ends)
            if turn < one.k - 1 or one.chains is not None:
                sample(engine, one.hidden, given, state, stream, purpose + 1)

    def _compare(self, step: StepContext, visible: Array, hidden: Array) -> None:
        """Enqueue the gradient by weights and biases: the chains' less the data's."""
        engine, one, rows = self._engine, self._stage, step.x.shape[0]
        data, ends = _parted(visible, rows)
        of_data, of_ends = _parted(hidden, rows)
        more = rows / ends.shape[0]  # persistent chains stand for all rows
        bias = step.gradient.view(one.bias.offset, one.bias.shape)
        if one.sparsity is not None:
            # The derivative of the cross-entropy between the wanted share and the units' mean, by what
            # they are given: Hinton 2010, "A practical guide to training restricted Boltzmann
            # machines".
            column_sum(engine, of_data, bias)
            cost = one.sparsity_cost
            affine(engine, bias, bias, scale=cost / rows, shift=-cost * one.sparsity)
        affine(engine, of_data, of_data, scale=-1.0)
        if one.sparsity is not None:
            add_row(engine, of_data, bias, of_data)
        if more != 1:
            affine(engine, of_ends, of_ends, scale=more)
        by_weight = step.gradient.view(one.weight.offset, one.weight.shape)
        engine.matmul(visible, hidden, by_weight, layout="tn", column_sums=bias)

        back = step.gradient.view(one.visible_bias.offset, one.visible_bias.shape)
        column_sum(engine, ends, back)
        affine(engine, back, back, scale=more)
        column_sum(engine, data, self._sum)
        difference(engine, back, self._sum, back)

    def _judge_likelihood(self, step: StepContext, data: Array) -> None:
        """Enqueue the sum of the pseudo-likelihoods times -1, of the data rounded to bits."""
        engine, one, rows = self._engine, self._stage, data.shape[0]
        sums = step.stats.view(1, (1,))
        if not one.is_binary:
            fill(engine, sums, 0.0)
            return
        bits = self._spare.view(0, data.shape)
        binarize(engine, data, bits)
        weight = step.weights.view(one.weight.offset, one.weight.shape)
        bias = step.weights.view(one.visible_bias.offset, one.visible_bias.shape)
        energies = self._energies.view(0, (rows,))
        given = self._up(step, bits)
        pseudo_likelihood(engine, bits, given, weight, bias, step.stream, energies)
        column_sum(engine, energies.view(0, (rows, 1)), sums)


def _parted(matrix: Array, rows: int) -> tuple[Array, Array]:
    """Return the first rows of a matrix, and the others."""
    count, columns = matrix.shape
    return matrix.view(0, (rows, columns)), matrix.view(rows * columns, (count - rows, columns))
