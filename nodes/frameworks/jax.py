"""A JAX training loop as a worker of a run."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any

import numpy as np

from nodes.frameworks.description import DataInfo, Description, Role, Slot, TensorInfo
from nodes.frameworks.loop import ScriptRun
from nodes.frameworks.probes import probe_dataset
from nodes.frameworks.repetition import check_same_loss, duplicate
from nodes.frameworks.sampling import Batch, Sampler, seed_python_and_numpy
from paramserver.base.arrays import Floats, aligned
from paramserver.base.extras import import_optional
from paramserver.client.values import MAX_EXACT_INTEGER
from paramserver.errors import UserError
from paramserver.spec.table import Optimizer
from paramserver.training.task import MicrobatchInfo, StepResult

jax = import_optional("jax", "paramserver.jax", "jax")

FLOAT_TYPES = ("float32", "bfloat16", "float16")
"""The types that float32 holds exactly."""


def prepare(
    params: Any,
    dataset: Any,
    *,
    optimizer: Optimizer,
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
        optimizer: What the shards apply once per step, with its schedule and clipping.
        batch_size: The number of examples in a whole step, over all workers.
        seed: Seeds the shuffling and `JaxRun.key`.
        state: A pytree of floating-point arrays and integer scalars that the forward pass updates,
            such as batch statistics. After a step it is the mean of what the microbatches pushed,
            weighted by their examples.
        shuffle: True to visit each epoch's examples in a new random order.
        drop_last: True to leave out an epoch's incomplete last batch.
        collate_fn: Turns a list of examples into a batch. By default their leaves are stacked.
        microbatches: The number of parts in which a step is computed; by default one per worker. A
            fixed number makes the result bit-identical for any number of workers.
        validation_dataset: The data that is evaluated after each epoch.
        validation_step: Takes one of its batches, and returns the mean loss under `JaxRun.params`,
            or a dict with "loss", other means, and optionally their "weight".
        early_stopping: Arguments of `paramserver.spec.run.EarlyStoppingSpec`, such as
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
    _check_optimizer(optimizer)
    if (validation_dataset is None) != (validation_step is None):
        raise UserError("pass both validation_dataset and validation_step, or neither")
    datasets = [_Dataset(dataset, "the dataset", collate_fn)]
    if validation_dataset is not None:
        datasets.append(_Dataset(validation_dataset, "validation_dataset", collate_fn))
    return JaxRun(
        _Tree(params, "parameter"),
        _Tree({"state": state}, "buffer"),
        datasets,
        validation_step,
        batching={"batch_size": batch_size, "shuffle": shuffle, "drop_last": drop_last},
        options={
            "optimizer": optimizer,
            "seed": seed,
            "microbatches": microbatches,
            "early_stopping": early_stopping or {},
        },
    )


class JaxRun(ScriptRun[Any]):
    """A JAX script's view of its run. Create it with `prepare`.

    The loop's body computes one microbatch's gradient at `params`, and passes it to `push`.
    """

    def __init__(
        self,
        params: _Tree,
        state: _Tree,
        datasets: Sequence[_Dataset],
        validation_step: Any,
        *,
        batching: Mapping[str, Any],
        options: Mapping[str, Any],
    ) -> None:
        super().__init__()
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
        """The parameters: of the current step inside the loop, and the final ones after it.

        Like any JAX arrays, they never change, and may be kept.
        """
        self._params_read = True
        return self._params.value()

    @property
    def state(self) -> Any:
        """The non-trainable state at the start of the current step, or the final one."""
        return self._state.value()["state"]

    @property
    def key(self) -> Any:
        """A PRNG key that depends only on the seed, the step and the microbatch."""
        if self._batch is None:
            raise UserError("run.key exists only inside the loop and validation_step")
        return random_key(self._batch)

    def push(self, loss: Any, grads: Any, *, weight: Any = None, state: Any = None) -> None:
        """Hand over the current microbatch's gradient. Waits until JAX has computed it.

        Args:
            loss: A scalar: the mean over the microbatch.
            grads: Its gradient, with the structure and shapes of `params`. Do not clip it: the
                optimizer clips the whole step's gradient.
            weight: What that mean was divided by, if not the number of examples: for example, the
                number of tokens that are not padding. The step's gradient is then that of the mean
                over all its tokens. With 0, the loss and the gradient are ignored.
            state: The new `state`, if the run has one.

        Raises:
            UserError: It is called outside the loop or twice, or an argument has another structure.
        """
        self._require_microbatch("run.push()")
        if not self._params_read:
            raise UserError(
                "the loop must compute each gradient at run.params, read anew each time"
            )
        gradients = self._params.host_leaves(grads, "the gradient")
        states = self._state.host_leaves({"state": state}, "state=")
        weight = self._record_loss("run.push()", loss, weight)
        out, description = self._out, self._description
        assert out is not None
        with np.errstate(over="ignore", invalid="ignore"):  # the run reports non-finite values
            for slot, gradient in zip(description.parameters, gradients, strict=True):
                np.multiply(gradient if weight else 0, weight, _view(out, slot), dtype=np.float32)
                out[slot.elements.stop : slot.stop] = 0
            # The shards subtract the pushes, divided by the step's number of examples.
            for slot, old, new in zip(description.buffers, self._state.leaves, states, strict=True):
                np.subtract(np.asarray(old), new, _view(out, slot), dtype=np.float32)
            out[description.trainable_size :] *= self._examples

    # ScriptRun

    def _describe(self, epochs: int, max_steps: int | None) -> Description:
        training, *validation = self._datasets
        size = self._batching["batch_size"]
        self._description = Description(
            framework="jax",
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
            _view(out, slot)[...] = leaf

    def _use_weights(self, weights: Floats) -> None:
        self._params.load(weights, self._description.parameters)
        self._state.load(weights, self._description.buffers)

    def _release_buffers(self) -> None:
        """Do nothing: no JAX array is a view of a transfer buffer."""

    def _train(
        self, sampler: Sampler, batch: Batch, info: MicrobatchInfo, out: Floats
    ) -> Generator[Any, None, StepResult]:
        if batch.start == batch.stop:
            out.fill(0)
            return StepResult(0, {})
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
        return StepResult(batch.stop - batch.start, {})

    def _iterate(self, loaded: Any, batch: Batch, out: Floats) -> Iterator[Any]:
        """Run the loop's body once."""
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
    """Return a batch's PRNG key. By default, ``jax.random.key`` would keep only 32 bits of a seed."""
    return _key_of_words(np.array(divmod(batch.compute_seed, 1 << 32), np.uint32))


_key_of_words = jax.jit(lambda words: jax.random.fold_in(jax.random.key(words[0]), words[1]))


class _Tree:
    """The parameters or the state: a pytree whose leaves are in the table, named by their paths."""

    def __init__(self, tree: Any, role: Role) -> None:
        leaves, self._structure = jax.tree.flatten(tree)
        self.infos = [
            _describe_leaf(*pair, role) for pair in zip(_paths(tree), leaves, strict=True)
        ]
        self.leaves = [jax.numpy.asarray(leaf) for leaf in leaves]
        self._shardings = [leaf.sharding if leaf.committed else None for leaf in self.leaves]

    def value(self) -> Any:
        return jax.tree.unflatten(self._structure, self.leaves)

    def load(self, table: Floats, slots: Sequence[Slot]) -> None:
        """Replace the leaves by copies of a table's slots.

        JAX reads NumPy arrays asynchronously, and on the CPU it keeps using the memory of aligned
        ones. The table will be overwritten, so each leaf gets one copy, which JAX then adopts.
        """
        self.leaves, copies = [], []  # frees the old ones first
        for slot in slots:
            dtype, size = jax.numpy.dtype(slot.tensor.dtype), slot.tensor.size
            copy = aligned(-(-size * dtype.itemsize // 4)).view(dtype)[:size]
            values = table[slot.elements]
            copy[:] = np.rint(values) if slot.tensor.role == "counter" else values
            copies.append(copy.reshape(slot.tensor.shape))
        self.leaves = jax.device_put(copies, self._shardings)

    def host_leaves(self, tree: Any, what: str) -> list[Any]:
        """Return the leaves of a like tree as NumPy arrays; on the CPU, without a copy."""
        leaves, structure = jax.tree.flatten(tree)
        shapes = [np.shape(leaf) for leaf in leaves]
        if structure == self._structure and shapes == [info.shape for info in self.infos]:
            return list(jax.device_get(leaves))
        found = (f"{path} {list(shape)}" for path, shape in zip(_paths(tree), shapes, strict=True))
        expected = (f"{info.names[0]} {list(info.shape)}" for info in self.infos)
        pairs = zip_longest(found, expected, fillvalue="nothing")
        mine, theirs = next((p for p in pairs if p[0] != p[1]), (structure, self._structure))
        raise UserError(f"run.push(): {what} has {mine!s:.200} where prepare() got {theirs!s:.200}")


def _paths(tree: Any) -> list[str]:
    paths = (path for path, _ in jax.tree_util.tree_leaves_with_path(tree))
    return [jax.tree_util.keystr(path, simple=True, separator=".") or "params" for path in paths]


def _describe_leaf(name: str, leaf: Any, role: Role) -> TensorInfo:
    numeric = isinstance(leaf, jax.Array | np.ndarray | np.generic | float | int)
    dtype = str(jax.numpy.result_type(leaf)) if numeric else type(leaf).__name__
    is_integer = dtype in ("int32", "int64") and not np.ndim(leaf)
    if role == "buffer" and is_integer and abs(leaf) < MAX_EXACT_INTEGER:
        role = "counter"
    elif dtype not in FLOAT_TYPES:
        raise UserError(
            f"{name} is {dtype}, but the master weights are float32: convert it, or if it is "
            "constant, pass it to the gradient function separately"
        )
    return TensorInfo(names=(name,), shape=np.shape(leaf), dtype=dtype, role=role)


def _view(table: Floats, slot: Slot) -> Floats:
    return table[slot.elements].reshape(slot.tensor.shape)


class _Dataset:
    """Loads batches of a pytree of arrays, or of a map-style dataset."""

    def __init__(self, source: Any, what: str, collate: Any) -> None:
        self._source, self._collate = source, collate
        if isinstance(source, list):
            self._columns = False
            if collate is None and source and _is_array(source[0]):
                raise UserError(
                    f"{what} is a list of arrays: stack them if they are examples, or pass a tuple "
                    "if each has one row per example"
                )
        else:
            self._columns = _is_array(source) or not jax.tree_util.all_leaves([source])
        if self._columns:
            leaves = jax.tree.leaves(source, is_leaf=_is_list)
            lengths = {len(leaf) if _is_array(leaf) and leaf.ndim else -1 for leaf in leaves}
            if len(lengths) != 1 or -1 in lengths:
                found = [getattr(leaf, "shape", type(leaf).__name__) for leaf in leaves[:5]]
                raise UserError(f"{what} must have arrays with one row per example, not {found}")
            self._source, self._length = jax.tree.map(np.asarray, source), lengths.pop()
        elif hasattr(source, "__len__") and hasattr(source, "__getitem__"):
            self._length = len(source)
        else:
            raise UserError(
                f"{what} is a {type(source).__name__}: a run needs __len__ and __getitem__, or arrays"
            )
        if not self._length:
            raise UserError(f"{what} is empty")

    def _get(self, index: Any) -> Any:
        if self._columns:
            return jax.tree.map(lambda array: array[index], self._source)
        return self._source[index]

    def describe(self, **batching: Any) -> DataInfo:
        def example(index: int) -> object:
            seed_python_and_numpy(index)
            return jax.tree.leaves(self._get(index), is_leaf=_is_list)

        probes = probe_dataset(self._length, example, _to_array)
        return DataInfo(length=self._length, probes=probes, **batching)

    def load(self, indices: list[int], seed: int) -> Any:
        seed_python_and_numpy(seed)
        if self._columns and self._collate is None:
            return self._get(np.array(indices))
        examples = [self._get(index) for index in indices]
        if self._collate is not None:
            return self._collate(examples)
        try:
            return jax.tree.map(lambda *leaves: np.stack(leaves), *examples, is_leaf=_is_list)
        except ValueError as error:
            reason = str(error).partition("\n")[0]
            raise UserError(f"cannot stack the examples ({reason:.200}): pass collate_fn") from None


def _is_array(value: Any) -> bool:
    return isinstance(value, np.ndarray | jax.Array)


def _is_list(value: Any) -> bool:
    """In an example, a list is one array, such as token IDs, and not a pytree of scalars."""
    return isinstance(value, list)


def _to_array(value: Any) -> Any:
    if not _is_array(value):
        return None
    return np.asarray(value, np.float32 if value.dtype == jax.numpy.bfloat16 else None)


def _check_optimizer(optimizer: object) -> None:
    if not isinstance(optimizer, Optimizer):
        kind = type(optimizer)
        name = getattr(optimizer, "__name__", kind.__name__)
        package = getattr(optimizer, "__module__", kind.__module__).partition(".")[0]
        raise UserError(
            f"optimizer {package}.{name} is not supported, because the shards run the optimizer: "
            'write paramserver.Optimizer(name="adamw", learning_rate=1e-3, weight_decay=1e-4, '
            "clip_norm=1.0) or the like"
        )
