"""The machines of a run's pretraining on one device."""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np
import numpy.typing as npt

from nodes.models.execution import Activations, Parameters
from nodes.pretraining.autoencoder import Autoencoder
from nodes.pretraining.plan import Pretraining
from nodes.pretraining.rbm import Rbm
from nodes.pretraining.step import StepContext, Stepper, chain_rows
from paramserver.training.task import MicrobatchInfo
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.ops.random import rng_state
from paramserver_kernels.ops.vectors import fill


class Pretrainer:
    """Computes the gradients of pretraining, for minibatches of up to ``rows`` rows.

    Methods take the number of a machine, which `stage_at` returns. Without a ``plan`` there is none.
    """

    def __init__(self, engine: Engine, plan: Pretraining | None, rows: int) -> None:
        self._engine = engine
        self._stages = plan.stages if plan is not None else ()
        self._kept = plan.kept if plan is not None else ()
        self._steppers: list[Stepper] = [
            Rbm(engine, one, rows) if one.method == "rbm" else Autoencoder(engine, one, rows)
            for one in self._stages
        ]
        self._stream = engine.staging((4,), np.int32)
        self._chain_stream = engine.staging((4,), np.int32)
        self._drawn = np.zeros(4, np.int32)

    def __repr__(self) -> str:
        return f"<Pretrainer: {len(self._stages)} on {self._engine.info.name}>"

    def replay_key(self, number: int | None, share: MicrobatchInfo) -> Hashable:
        """Return what a recorded step depends on, besides its rows."""
        if number is None or self._stages[number].chains is None:
            return number
        return number, share.microbatch, share.microbatches, share.examples

    def set_rng_streams(
        self, number: int, of_rows: npt.NDArray[np.int32], seed: int, share: MicrobatchInfo
    ) -> None:
        """Choose the random numbers of a machine's next step.

        Those of rows are ``of_rows``, from `paramserver_kernels.ops.random.rng_state`. Those of persistent chains
        follow from the step, and from the number of the first one.
        """
        self._stream.put(of_rows)
        if self._stages[number].chains is not None:
            first = chain_rows(self._stages[number], share).start
            self._drawn[:] = rng_state(seed, share.step, first)
            self._chain_stream.put(self._drawn)

    def enqueue(
        self,
        number: int,
        x: Array,
        activations: Activations,
        weights: Parameters,
        gradient: Parameters,
        stats: Array,
        share: MicrobatchInfo,
    ) -> None:
        """Enqueue the gradient of a minibatch x by a machine; the rest of the gradient is 0.

        ``stats`` [outputs, 2] takes the sums of `nodes.pretraining.step.StepContext` as those of the first.
        """
        stage = self._stages[number]
        fill(self._engine, gradient.flat, 0.0)
        fill(self._engine, stats, 0.0)
        below = activations.layer_input(stage.vertex, x, weights)
        step = StepContext(
            below.view(0, (x.shape[0], stage.inputs)),
            weights.flat,
            gradient.flat,
            stats.view(0, (2,)),
            self._stream.array,
            self._chain_stream.array,
            share,
        )
        self._steppers[number](step)

    def zero_frozen_gradients(self, gradient: Parameters) -> None:
        """Enqueue zeros for what training leaves as it is."""
        for one in self._kept:
            fill(self._engine, gradient.flat.view(one.offset, one.shape), 0.0)
