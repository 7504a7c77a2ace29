"""Training steps on one device: forward, loss, backward, and the update in local training."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.errors import ModelError
from nodes.models import Model
from nodes.models.config import CLASSIFICATION_LOSSES
from nodes.models.execution import Activations, Parameters, plan_activations
from nodes.models.forward import download_outputs
from nodes.pretraining.plan import Pretraining
from nodes.pretraining.pretrainer import Pretrainer
from nodes.worker.answers import Answers
from nodes.worker.host_vectors import HostVectors
from nodes.worker.local_optimizer import LocalOptimizer
from nodes.worker.step import NOWHERE, Clip, Local, Place
from paramserver.base.arrays import Floats
from paramserver.training.task import StepResult
from paramserver_kernels.engine.magnitude import is_finite
from paramserver_kernels.factory import Array, Engine, Replay
from paramserver_kernels.ops import reductions, vectors
from paramserver_kernels.ops.random import rng_state

Minibatch = tuple[Floats, npt.NDArray[Any], Place]
"""Its x and y as in `Learner.gradient`, and its place."""

MAX_REPLAYS = 256
"""The most recordings kept; one more drops them all."""


class Learner:
    """Computes gradients of a model on an engine, into one flat vector like the cluster's table.

    It belongs to the engine's thread, and owns the device's buffers of one minibatch. A CPU device
    computes in the host's memory of weights and gradient; other devices have a copy of each. The
    minibatch, the loss and the counts of a step are in memory that host and device share. The rest is
    every layer's output for ``max_batch`` rows, and those gradients of the backward pass that do not
    share memory with them; local training adds the weights once more, and its optimizer's state.

    Args:
        engine: where to compute.
        model: what to compute.
        max_batch: rows of the largest minibatch at first; a larger one enlarges the buffers.
        clip: the bounds of every gradient.
        local: how `local_steps` trains, which needs it.
        pretraining: what the model learns in the first epochs, and leaves as it is in the others.
    """

    def __init__(
        self,
        engine: Engine,
        model: Model,
        max_batch: int,
        *,
        clip: Clip | None = None,
        local: Local | None = None,
        pretraining: Pretraining | None = None,
    ) -> None:
        self._engine = engine
        self._pretraining = pretraining
        self._model = model
        self._clip = clip if clip is not None else Clip()
        self._weights = model.size - model.state
        self._replays: dict[tuple[Any, ...], Replay] = {}
        self._host = HostVectors(engine, model)
        self._make_room(max_batch)
        steps = 1
        if local is not None:
            steps = local.local_steps
            self._trained = Parameters(model, engine.empty((model.size,)))
            self._optimizer = LocalOptimizer(engine, local.optimizer, model.size, model.state)
            if local.accrues:
                self._gradient = Parameters(model, engine.empty((model.size,)))
        self._local = local
        self._stats = engine.staging((steps, len(model.heads), 2))
        self._streams = np.zeros((steps, 4), np.int32)
        self._sums = reductions.workspace(engine, model.size)
        self._build()

    def __repr__(self) -> str:
        return f"<Learner of {self._model!r} on {self._engine.info.name}, {self._max_batch} rows>"

    def forget(self) -> None:
        """Let go of the host's arrays, of which mirrors were kept."""
        self._replays.clear()
        self._host.forget()

    def gradient(
        self,
        weights: Floats | None,
        x: Floats,
        y: npt.NDArray[Any],
        out: Floats,
        place: Place = NOWHERE,
    ) -> StepResult:
        """Compute the gradient of the loss, summed over the examples, into ``out`` [size].

        Waits once for the device. ``out`` is valid on return.

        Args:
            weights: float32 [size], or None for the previous call's; they must not change until
                others are given.
            x: float32 [rows, inputs], at most ``max_batch`` rows.
            y: int32 [rows] or [rows, positions] labels, or float32 [rows, targets].
            out: float32 [size].
            place: where the minibatch lies in the run: what learns in pretraining, and random numbers,
                depend on it.
        """
        rows, given = self._load(x, y), self._host.given(weights)
        self._draw(0, place)
        gradient = self._host.result(out)

        what = self._pretrainer.replay_key(self._number_at(place), place.share)
        self._replay(
            ("gradient", what, rows, id(given), id(gradient)),
            lambda: self._enqueue_gradient(given, rows, 0, gradient, place),
        )
        self._host.hand_over(gradient, out)
        return self._finish(rows, 1, out, place)

    def local_steps(
        self,
        weights: Floats | None,
        minibatches: Iterable[Minibatch],
        rate: float,
        out: Floats,
        momentum: float | None = None,
    ) -> StepResult:
        """Train from ``weights`` by one local step for each minibatch; write the result.

        The optimizer's state begins at zero. Waits once for the device, after the last step: a
        minibatch's arrays must not change until then, or until `wait` returned.

        Args:
            weights: as in `gradient`.
            minibatches: x, y and place as in `gradient`, one at least and ``local_steps`` at most.
            rate: the learning rate of all of these steps.
            out: float32 [size]: weights or a difference, as `Local` says.
            momentum: that of all of these steps; None for the optimizer's.
        """
        local = self._local
        assert local is not None
        given, gradient = self._host.given(weights), self._host.result(out)
        self._optimizer.begin()
        current: Parameters = given
        examples = steps = 0
        for minibatch in minibatches:
            examples += self._local_step(current, gradient, steps, minibatch, rate, momentum)
            steps += 1
            current = self._trained
        if local.average:
            self._host.hand_over(gradient, out, current.flat)
        else:
            factor = examples if local.weighted else 1.0
            start, new = given.flat, current.flat
            vectors.difference(self._engine, start, new, gradient.flat, factor=factor)
            self._host.hand_over(gradient, out)
        return self._finish(examples, steps, out, minibatch[2])

    def accrue(
        self,
        weights: Floats | None,
        minibatches: Iterable[Minibatch],
        rate: float,
        out: Floats,
        *,
        more: bool,
    ) -> StepResult:
        """Add up the mean gradients of local steps of plain SGD; write the sum.

        Args:
            weights: float32 [size], or None for those that the last call's steps have made.
            minibatches: as in `local_steps`.
            rate: the learning rate of all of these steps.
            out: float32 [size].
            more: whether to add the sum to what ``out`` got from the call before.
        """
        before, accrued = self._host.given(weights), self._host.result(out)
        if not more:
            vectors.fill(self._engine, accrued.flat, 0.0)
        current: Parameters = before if weights is not None else self._trained
        examples = steps = 0
        for minibatch in minibatches:
            rows = self._local_step(current, self._gradient, steps, minibatch, rate)
            vectors.affine(
                self._engine, self._gradient.flat, accrued.flat, scale=1.0 / rows, accumulate=True
            )
            examples += rows
            steps += 1
            current = self._trained
        self._host.hand_over(accrued, out)
        return self._finish(examples, steps, out, minibatch[2])

    def evaluate(
        self,
        weights: Floats | None,
        x: Floats,
        y: npt.NDArray[Any],
        outputs: Floats | None = None,
    ) -> StepResult:
        """Compute loss and correct answers, forward only; arguments as in `gradient`.

        ``outputs`` [rows, width], if given, takes those of the model.
        """
        rows, given = self._load(x, y), self._host.given(weights)

        def compute() -> None:
            self._forward(given, rows, 0, training=False)

        self._replay(("evaluate", rows, id(given)), compute)
        if outputs is not None:
            download_outputs(self._engine, self._activations.outputs(rows), outputs)
        return self._finish(rows, 1)

    def load(self, weights: Floats) -> None:
        """Take weights for the following calls; they must not change until others are given."""
        self._host.given(weights)

    def wait(self) -> None:
        """Wait until the device has done all that was enqueued."""
        self._engine.wait()

    def _build(self) -> None:
        """Build every kernel of a step, so that no step waits for a compiler."""
        weights, gradient = self._host.for_building()
        with self._engine.recording():
            begins = self._pretraining.start_epochs if self._pretraining is not None else (0,)
            for epoch in begins:
                self._enqueue_gradient(weights, 1, 0, gradient, Place(0, epoch, 0))
            if self._local is not None:
                vectors.fill(self._engine, gradient.flat, 0.0)
                vectors.difference(self._engine, weights.flat, weights.flat, gradient.flat)
                vectors.affine(self._engine, gradient.flat, gradient.flat)

    def _local_step(
        self,
        current: Parameters,
        gradient: Parameters,
        step: int,
        minibatch: Minibatch,
        rate: float,
        momentum: float | None = None,
    ) -> int:
        """Update ``current`` weights into our own, by a gradient that is left; return the examples."""
        assert self._local is not None
        if step == self._local.local_steps:
            raise ModelError(f"more minibatches than the {step} of a period")
        x, y, place = minibatch
        rows, number = self._load(x, y), self._number_at(place)
        self._draw(step, place)
        what = self._pretrainer.replay_key(number, place.share)
        self._replay(
            ("local", what, rows, step, id(current), id(gradient)),
            lambda: self._enqueue_gradient(current, rows, step, gradient, place),
        )
        self._optimizer(
            current.flat,
            self._trained.flat,
            gradient.flat,
            scale=1.0 / rows,
            rate=rate,
            step=step + 1,
            momentum=momentum,
            learning=None
            if self._pretraining is None
            else self._pretraining.trainable_spans(number),
        )
        return rows

    def _enqueue_gradient(
        self, weights: Parameters, rows: int, step: int, gradient: Parameters, place: Place
    ) -> None:
        number = self._number_at(place)
        if number is not None:
            x, stats = self._input.array.view(0, (rows, self._model.inputs)), self._stats_of(step)
            self._pretrainer.enqueue(
                number, x, self._activations, weights, gradient, stats, place.share
            )
        else:
            x = self._forward(weights, rows, step, training=True)
            self._activations.backward(x, weights, gradient)
            self._pretrainer.zero_frozen_gradients(gradient)
        # The gradient is a sum over the rows; the bounds apply to its mean.
        clipped = gradient.flat.view(0, (self._weights,))
        if self._clip.value is not None:
            vectors.clip_value(self._engine, clipped, self._clip.value * rows)
        if self._clip.norm is not None:
            limit = self._clip.norm * rows
            vectors.clip_norm(self._engine, clipped, limit, self._sums)

    def _replay(self, key: tuple[Any, ...], compute: Callable[[], None]) -> None:
        """Enqueue what ``compute`` enqueues: recorded the first time, and replayed later."""
        replay = self._replays.get(key)
        if replay is None:
            with self._engine.recording() as replay:
                compute()
            if len(self._replays) >= MAX_REPLAYS:
                self._replays.clear()
            self._replays[key] = replay
        replay()

    def _load(self, x: Floats, y: npt.NDArray[Any]) -> int:
        rows = len(x)
        if not rows:
            raise ModelError("the minibatch has no row")
        if len(y) != rows:
            raise ModelError(f"{rows} rows of inputs with {len(y)} of targets")
        if rows > self._max_batch:
            self._engine.wait()  # for steps that still use the present buffers
            self._make_room(rows)
        self._input.put(x)
        self._answers.put(y)
        return rows

    def _draw(self, step: int, place: Place) -> None:
        """Choose a step's random numbers."""
        number = self._number_at(place)
        if number is None and not self._model.is_stochastic:
            return
        self._streams[step] = rng_state(place.seed, place.epoch, place.position)
        if number is None:
            self._activations.set_rng_stream(self._streams[step])
        else:
            self._pretrainer.set_rng_streams(number, self._streams[step], place.seed, place.share)

    def _number_at(self, place: Place) -> int | None:
        """Return the number of the machine that learns there; None: the model does."""
        return None if self._pretraining is None else self._pretraining.stage_at(place.epoch)

    def _make_room(self, rows: int) -> None:
        """Make buffers for minibatches of so many rows."""
        engine, model = self._engine, self._model
        self._replays.clear()
        self._max_batch = 0  # nothing fits if one of these allocations fails
        self._input = engine.staging((rows, model.inputs))
        self._answers = Answers(engine, model, rows)
        self._activations = Activations(engine, model, plan_activations(model, rows, training=True))
        self._pretrainer = Pretrainer(engine, self._pretraining, rows)
        self._max_batch = rows

    def _forward(self, weights: Parameters, rows: int, step: int, *, training: bool) -> Array:
        """Compute a step's outputs, losses and gradients by the outputs; return its inputs."""
        x = self._input.array.view(0, (rows, self._model.inputs))
        outputs = self._activations.forward(x, weights, training=training)
        self._answers.judge(outputs, self._activations, self._stats_of(step))
        return x

    def _stats_of(self, step: int) -> Array:
        """Return where a step's sums go, for each of the model's outputs."""
        heads = len(self._model.heads)
        return self._stats.array.view(2 * heads * step, (heads, 2))

    def _finish(
        self, examples: int, steps: int, pushed: Floats | None = None, place: Place | None = None
    ) -> StepResult:
        """Wait for the device; return the sums over the steps, and if what is ``pushed`` is finite."""
        self._stats.fetch()
        self._host.rest()
        self._engine.wait()
        stats = self._stats.host[:steps]
        loss = sum(map(float, stats[:, :, 0].reshape(-1)))
        finite = math.isfinite(loss) and (pushed is None or is_finite(pushed))
        sums, second = {"loss": loss}, float(sum(stats[:, 0, 1]))
        number = None if place is None else self._number_at(place)
        if number is None:
            if (
                self._model.loss in CLASSIFICATION_LOSSES
            ):  # a sequence counts by its mean over positions
                sums["accuracy"] = second / self._model.positions
        elif self._pretraining is not None and self._pretraining.stages[number].is_binary:
            sums["pseudo_likelihood"] = -second  # the kernel sums the negative log
        return StepResult(examples, sums, finite)
