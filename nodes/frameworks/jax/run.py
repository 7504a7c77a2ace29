"""`prepare` and `JaxRun`, which turn a JAX training loop into a worker of a run."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from nodes.frameworks.description import USE_DILOCO, Description
from nodes.frameworks.jax import jax
from nodes.frameworks.jax.datasets import BatchedDataset
from nodes.frameworks.jax.local import (
    BuiltinOptimizer,
    OptaxOptimizer,
    WeightedMean,
    is_transformation,
)
from nodes.frameworks.jax.trees import Tree, view_of
from nodes.frameworks.worker.loop import ScriptRun
from nodes.frameworks.worker.repetition import check_same_loss, duplicate
from nodes.frameworks.worker.sampling import Batch, Sampler, seed_python_and_numpy
from paramserver.base import Floats
from paramserver.config import Optimizer
from paramserver.errors import UserError
from paramserver.training import MicrobatchInfo, StepResult


def prepare(
    params: Any,
    dataset: Any,
    *,
    optimizer: Optimizer | Any,
    batch_size: int,
    seed: int = 0,
    state: Any = None,
    shuffle: bool = True,
    drop_last: bool = False,
    collate_fn: Callable[[list[Any]], Any] | None = None,
    microbatches: int | None = None,
    validation_dataset: Any = None,
    validation_step: Callable[[Any], Any] | None = None,
    early_stopping: Mapping[str, Any] | None = None,
) -> JaxRun:
    """Turn a JAX training loop into a worker of an elastic run; start it with `paramserver run`.

    Args:
        params: The initial parameters: a pytree of float32, bfloat16 or float16 arrays. The shards
            keep float32 master weights.
        dataset: An array, or a tuple or dict of arrays, with one row per example; or a list or any
            other object with ``__len__`` and ``__getitem__``.
        optimizer: The optimizer that the shards apply once per step, with its schedule and clipping. In
            the mode "diloco" each worker runs the optimizer, which may then also be any optax
            transformation.
        batch_size: The number of examples in a whole step, over all workers. In DiLoCo, it is the
            number of examples in one worker's local step.
        seed: Seeds the shuffling and `JaxRun.key`.
        state: A pytree of floating-point arrays and integer scalars that the forward pass updates,
            such as batch statistics. After a step it is the mean of what the microbatches pushed,
            weighted by their examples.
        shuffle: True to visit each epoch's examples in a new random order.
        drop_last: True to leave out an epoch's incomplete last batch.
        collate_fn: Turns a list of examples into a batch. By default their leaves are stacked.
        microbatches: The number of parts in which a step is computed; by default one per worker. A
            fixed number makes the result bit-identical for any number of workers. In DiLoCo, a
            worker accumulates the gradients of that many parts; by default one.
        validation_dataset: The data that is evaluated after each epoch.
        validation_step: A function that takes a validation batch and returns its mean loss under
            `JaxRun.params`. It may instead return a dict with "loss", other mean metrics, and
            optionally their "weight".
        early_stopping: Arguments of `paramserver.config.spec.run.EarlyStoppingSpec`, such as
            ``{"patience": 3}``.

    Returns:
        The run.

    Raises:
        UserError: An argument is not supported, or the arguments contradict each other.

    Example:
        ```python
        optimizer = paramserver.Optimizer(name="adam", learning_rate=1e-3)
        run = paramserver.jax.prepare(params, (x, y), optimizer=optimizer, batch_size=64)
        for batch in run.batches(epochs=10):
            loss, grads = value_and_grad(run.params, batch, run.key)
            run.push(loss, grads)
        params = run.params
        ```
    """
    if (validation_dataset is None) != (validation_step is None):
        raise UserError("pass both validation_dataset and validation_step, or neither")
    datasets = [BatchedDataset(dataset, "the dataset", collate_fn)]
    if validation_dataset is not None:
        datasets.append(BatchedDataset(validation_dataset, "validation_dataset", collate_fn))
    return JaxRun(
        Tree(params, "parameter"),
        Tree({"state": state}, "buffer"),
        datasets,
        validation_step,
        optimizer,
        batching={"batch_size": batch_size, "shuffle": shuffle, "drop_last": drop_last},
        options={
            "seed": seed,
            "microbatches": microbatches,
            "early_stopping": early_stopping or {},
        },
    )


class JaxRun(ScriptRun[Any]):
    """The object through which a JAX script takes part in its run. Create it with `prepare`.

    The loop's body computes one microbatch's gradient at `params`, and passes it to `push`.
    """

    def __init__(
        self,
        params: Tree,
        state: Tree,
        datasets: Sequence[BatchedDataset],
        validation_step: Any,
        optimizer: Any,
        *,
        batching: Mapping[str, Any],
        options: Mapping[str, Any],
    ) -> None:
        super().__init__()
        _check_optimizer(optimizer, local=self._local)
        self._optimizer = optimizer
        self._pushed: tuple[list[Any], list[Any]] = [], []  # in DiLoCo, the gradient and the state
        self._gradient_mean, self._state_mean = WeightedMean(), WeightedMean()
        self._params, self._state, self._datasets = params, state, datasets
        self._validation_step, self._batching, self._options = validation_step, batching, options
        self._batch: Batch | None = None
        self._out: Floats | None = None
        self._params_read = self._repeated = False
        names = Counter(info.names[0] for info in params.infos + state.infos)
        if duplicates := [name for name, count in names.items() if count > 1]:
            raise UserError(f"two leaves have the path {duplicates[0]}: rename one")

    @property
    def params(self) -> Any:
        """The parameters of the current step or, after the loop, the final parameters.

        Like all JAX arrays they are immutable, so the script may keep them.
        """
        self._params_read = True
        return self._params.value()

    @property
    def state(self) -> Any:
        """The non-trainable state at the start of the current step.

        After the loop, it is the final state.
        """
        return self._state.value()["state"]

    @property
    def key(self) -> Any:
        """A PRNG key that depends only on the seed, the step and the microbatch."""
        if self._batch is None:
            raise UserError("run.key exists only inside the loop and validation_step")
        return random_key(self._batch)

    def push(self, loss: Any, grads: Any, *, weight: Any = None, state: Any = None) -> None:
        """Pass the current microbatch's gradient to the run.

        The method waits until JAX has computed the loss.

        Args:
            loss: The mean loss over the microbatch, as a scalar.
            grads: The gradient of the loss, with the structure and shapes of `params`. Do not clip it,
                because the optimizer clips the whole step's gradient.
            weight: The number by which the summed loss was divided to get the mean, such as the number
                of tokens that are not padding. It defaults to the number of examples. The step's
                gradient is the mean of the microbatches' gradients with these weights. With 0, the loss
                and the gradient are ignored.
            state: The new `state`, if the run has one.

        Raises:
            UserError: It is called outside the loop or twice, or an argument has another structure.
        """
        self._require_microbatch("run.push()")
        if not self._params_read:
            raise UserError(
                "the loop must compute each gradient at run.params, read anew each time"
            )
        gradients = self._params.leaves_of(grads, "the gradient")
        states = self._state.leaves_of({"state": state}, "state=")
        weight = self._record_loss("run.push()", loss, weight)
        if self._local:
            self._pushed = jax.tree.map(jax.numpy.asarray, (gradients, states))
            return
        gradients, states = jax.device_get((gradients, states))  # on the CPU, without a copy
        out, description = self._out, self._description
        assert out is not None
        with np.errstate(over="ignore", invalid="ignore"):  # the run reports non-finite values
            for slot, gradient in zip(description.parameters, gradients, strict=True):
                np.multiply(gradient if weight else 0, weight, view_of(out, slot), dtype=np.float32)
                out[slot.elements.stop : slot.stop] = 0
            # The shards subtract the pushes, divided by the step's number of examples.
            for slot, old, new in zip(description.buffers, self._state.leaves, states, strict=True):
                np.subtract(np.asarray(old), new, view_of(out, slot), dtype=np.float32)
            out[description.trainable_size :] *= self._examples

    # ScriptRun

    def _describe(self, epochs: int, max_steps: int | None) -> Description:
        training, *validation = self._datasets
        size = self._batching["batch_size"]
        settings = {}
        if self._local:
            kind = BuiltinOptimizer if isinstance(self._optimizer, Optimizer) else OptaxOptimizer
            self._inner = kind(self._optimizer, self._params.value())
            settings["the optimizer"] = self._inner.summary
        self._description = Description(
            framework="jax",
            optimizer=None if self._local else self._optimizer,
            settings=settings,
            tensors=(*self._params.infos, *self._state.infos),
            data=training.describe(**self._batching),
            validation=validation[0].describe(batch_size=size) if validation else None,
            epochs=epochs,
            max_steps=max_steps,
            uses_batch_statistics=bool(self._state.infos),
            **self._options,
        )
        return self._description

    def _device(self) -> tuple[str, str]:
        device = min(self._params.leaves[0].devices(), key=lambda device: device.id)
        name = device.device_kind
        if device.platform == "cpu":  # XLA splits its sums by its number of threads
            threads = os.environ.get("PJRT_NPROC") or len(os.sched_getaffinity(0))
            name = f"CPU, {threads} thread{'s' * (str(threads) != '1')}"
        label = f"JAX {jax.__version__} on {name}"
        return label, label

    def _read_weights(self, out: Floats) -> None:
        slots = self._description.parameters + self._description.buffers
        for slot, leaf in zip(slots, self._params.leaves + self._state.leaves, strict=True):
            view_of(out, slot)[...] = leaf

    def _use_weights(self, weights: Floats) -> None:
        self._params.load(weights, self._description.parameters)
        self._state.load(weights, self._description.buffers)

    def _release_buffers(self) -> None:
        """Do nothing, because JAX arrays never share memory with the worker's network buffers."""

    def _train(
        self, sampler: Sampler, batch: Batch, info: MicrobatchInfo, out: Floats
    ) -> Generator[Any, None, StepResult]:
        if batch.start == batch.stop:
            out.fill(0)
            return StepResult(0, {})
        yield from self._compute(sampler, batch, out)
        return StepResult(batch.stop - batch.start, {})

    def _accumulate(self, sampler: Sampler, batch: Batch, info: MicrobatchInfo) -> Iterator[Any]:
        yield from self._compute(sampler, batch, None)
        (gradients, states), self._pushed = self._pushed, ([], [])
        self._gradient_mean.add(gradients, self._weight or 0.0)
        self._state_mean.add(states, self._examples)

    def _step(self) -> float | None:
        params = self._params
        self._state.assign(self._state_mean.pop())
        if gradients := self._gradient_mean.pop():
            pairs = zip(gradients, params.infos, strict=True)
            grads = params.value([leaf.astype(info.dtype) for leaf, info in pairs])
            params.leaves = jax.tree.leaves(self._inner.step(params.value(), grads, self.step))
        return self._inner.rate_at(self.step)

    def _download(self, weights: Floats, span: slice) -> None:
        self._params.store(weights, self._description.parameters, span)
        self._state.store(weights, self._description.buffers, span)

    def _upload(self, weights: Floats, span: slice) -> None:
        self._params.load(weights, self._description.parameters, span)
        self._state.load(weights, self._description.buffers, span)

    def _compute(self, sampler: Sampler, batch: Batch, out: Floats | None) -> Iterator[Any]:
        """Yield a microbatch to the script's training loop, which computes its gradient.

        A worker's first microbatch is yielded twice, as a check. If the two losses differ, the loop
        keeps state of its own, which other workers would lack.
        """
        loaded = self._datasets[0].load(sampler.indices(batch), batch.seed)
        spare, self._repeated = None if self._repeated else duplicate(loaded), True
        yield from self._iterate(loaded, batch, out)
        if spare is not None:
            loss, weight = self._means["loss"], self._weight
            yield from self._iterate(spare, batch, out)
            if weight and self._weight:
                check_same_loss(
                    loss,
                    self._means["loss"],
                    accelerator=jax.default_backend() != "cpu",
                    advice="run.key instead of your own key, and run.state for what carries over",
                )

    def _iterate(self, loaded: Any, batch: Batch, out: Floats | None) -> Iterator[Any]:
        """Yield a loaded batch to the loop's body once, and check that the body called `push`."""
        self._batch, self._out, self._params_read = batch, out, False
        self._weight, self._means = None, {}
        seed_python_and_numpy(batch.compute_seed)
        yield loaded
        self._batch = self._out = None
        if self._weight is None:
            raise UserError(
                "the loop must call run.push(loss, grads) for every batch; to skip one, pass weight=0"
            )

    def _validate(self, sampler: Sampler, batches: list[Batch]) -> Iterator[Any]:
        for batch in batches:
            self._batch, self._params_read = batch, False
            loaded = self._datasets[1].load(sampler.indices(batch), batch.seed)
            returned = self._validation_step(loaded)
            if not self._params_read:
                raise UserError("validation_step must evaluate run.params, read anew each time")
            yield returned

    def _finish(self, weights: Floats | None) -> None:
        self._batch = self._out = None
        if weights is not None:
            self._use_weights(weights)
            seed_python_and_numpy(self._description.seed)


def random_key(batch: Batch) -> Any:
    """Return the PRNG key of a batch.

    The seed is passed as two 32-bit words, because by default ``jax.random.key`` keeps only 32 bits.
    """
    return _key_of_words(np.array(divmod(batch.compute_seed, 1 << 32), np.uint32))


_key_of_words = jax.jit(lambda words: jax.random.fold_in(jax.random.key(words[0]), words[1]))


def _check_optimizer(optimizer: object, *, local: bool) -> None:
    if isinstance(optimizer, Optimizer) or (local and is_transformation(optimizer)):
        return
    kind = type(optimizer)
    name = getattr(optimizer, "__name__", kind.__name__)
    package = getattr(optimizer, "__module__", kind.__module__).partition(".")[0]
    if local:
        raise UserError(
            f"optimizer {package}.{name} is not supported: pass a transformation such as "
            "optax.adamw(1e-3), or a paramserver.Optimizer"
        )
    raise UserError(
        f"optimizer {package}.{name} is not supported, because the shards run the optimizer: "
        'write paramserver.Optimizer(name="adamw", learning_rate=1e-3, weight_decay=1e-4, '
        f"clip_norm=1.0) or the like, or {USE_DILOCO}"
    )
