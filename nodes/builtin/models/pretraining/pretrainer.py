"""Computes the gradients of all pretraining stages on one device."""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np
import numpy.typing as npt

from nodes.builtin.models.execution import Activations, Parameters
from nodes.builtin.models.pretraining.autoencoder import Autoencoder
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.models.pretraining.rbm import Rbm
from nodes.builtin.models.pretraining.step import PretrainingContext, chain_rows
from paramserver.training import MicrobatchInfo
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.random import rng_state
from paramserver_kernels.ops.vectors import fill


class Pretrainer:
    """Computes pretraining gradients on one engine.

    Methods take the `index` of a stage, as returned by `Pretraining.stage_at`.

    Args:
        engine: The engine to compute on.
        plan: The pretraining plan; None if nothing is pretrained.
        rows: The largest minibatch, in examples.
    """

    def __init__(self, engine: Engine, plan: Pretraining | None, rows: int) -> None:
        self._engine = engine
        self._stages = plan.stages if plan is not None else ()
        self._frozen_tensors = plan.frozen_tensors if plan is not None else ()
        self._trainers = [
            Rbm(engine, stage, rows) if stage.method == "rbm" else Autoencoder(engine, stage, rows)
            for stage in self._stages
        ]
        self._rng_state = engine.staging((4,), np.int32)
        self._chain_rng_state = engine.staging((4,), np.int32)
        self._host_chain_rng_state = np.zeros(4, np.int32)

    def replay_key(self, index: int | None, share: MicrobatchInfo) -> Hashable:
        """Return a key that is equal for pretraining steps that can share one recording of launches.

        The key consists of the stage. With persistent chains it also identifies the microbatch, because
        that determines which chains the launches advance. The caller adds the batch size and the
        buffers to the key.
        """
        if index is None or self._stages[index].chains is None:
            return index
        return index, share.microbatch, share.microbatches, share.examples

    def set_rng_streams(
        self, index: int, state: npt.NDArray[np.int32], seed: int, share: MicrobatchInfo
    ) -> None:
        """Upload the random state for the next step of the stage `index`.

        `state` is the result of `paramserver_kernels.ops.random.rng_state` for the minibatch's
        examples. Persistent chains belong to no example, so they get a second state. Their random
        numbers are keyed by `seed`, the step and the chain's index, instead of by the epoch and the
        example's position.
        """
        self._rng_state.put(state)
        if self._stages[index].chains is not None:
            first = chain_rows(self._stages[index], share).start
            self._host_chain_rng_state[:] = rng_state(seed, share.step, first)
            self._chain_rng_state.put(self._host_chain_rng_state)

    def enqueue(
        self,
        index: int,
        x: Array,
        activations: Activations,
        weights: Parameters,
        gradient: Parameters,
        stats: Array,
        share: MicrobatchInfo,
    ) -> None:
        """Enqueue one stage's gradient for a minibatch. All other tensors get a zero gradient.

        Args:
            index: The stage.
            x: The model's input, [rows, inputs].
            activations: Computes the layers before the stage's layer.
            weights: The current weights.
            gradient: Receives the gradient, summed over the rows.
            stats: [heads, 2]; row 0 receives `PretrainingContext.stats`, and the other rows are zeroed.
            share: Identifies which microbatch of its step this is.
        """
        stage = self._stages[index]
        fill(self._engine, gradient.flat, 0.0)
        fill(self._engine, stats, 0.0)
        layer_input = activations.layer_input(stage.vertex, x, weights)
        step = PretrainingContext(
            layer_input.view(0, (x.shape[0], stage.inputs)),
            weights.flat,
            gradient.flat,
            stats.view(0, (2,)),
            self._rng_state.array,
            self._chain_rng_state.array,
            share,
        )
        self._trainers[index](step)

    def zero_frozen_gradients(self, gradient: Parameters) -> None:
        """Zero the gradients of the tensors that stay fixed after pretraining."""
        for tensor in self._frozen_tensors:
            fill(self._engine, tensor.view(gradient.flat), 0.0)
