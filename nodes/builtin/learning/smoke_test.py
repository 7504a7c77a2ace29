"""Smoke tests: a GPU computes one step of a model before it may train that model.

A driver can compile a model's kernels wrongly, refuse them or hang in them, and a GPU can be slower
than the CPU for a small model. A smoke test therefore computes a gradient in a child process,
``python -m nodes.builtin.learning.smoke_test``, compares it with NumPy's, and times it. Kernels
that the run needs outside that gradient are checked on small cases. The result is cached
for each combination of device, driver, kernel source and model.
"""

from __future__ import annotations

import json
import tempfile
import time
import timeit
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data import Dataset, IdBatch
from nodes.builtin.data.blocks.store import BlockStore
from nodes.builtin.learning.class_weights import resolve_class_weights
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.sparse_compute import SparseModelCompute
from nodes.builtin.models import Model
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.config import Recipe
from paramserver.base import Floats, aligned
from paramserver.config import DeviceConfig, Ids, parse_strict
from paramserver.files import Cache
from paramserver_kernels import verify
from paramserver_kernels.device import probe
from paramserver_kernels.device.selection import best_cpu, select_device, working_devices
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import Engine, ProgressCallback
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.factory import open_engine

SMOKE_TEST_TIMEOUT = 180.0
"""The timeout of a smoke test, in seconds. Most of a smoke test's time goes to compiling kernels."""
FAILURE_TTL = 24 * 3600.0
"""Seconds for which "auto" skips a device that failed, before it tests the device again."""
MAX_ROWS = 1024
"""The most examples in the minibatch with which a device is tested."""
MAX_MULTIPLY_ADDS = 10**10
"""The most multiply-adds in a smoke test's forward pass, so that the reference takes only seconds."""
TIMED_STEPS = 5
TOLERANCE = 0.03
"""The largest relative error of a tensor's gradient.

Rounding alone gives about 1e-6. But where it moves a value across the kink of a ReLU or changes the
maximum of a pooling window, a whole term of the gradient appears or vanishes.
"""
NOISE = 1e-3
"""The smallest denominator of a tensor's relative error, as a fraction of the gradient's norm.

Some gradients consist of nothing but rounding errors, such as that of a bias before a batch norm.
"""
RECIPE_FILE = "recipe.json"
PRETRAINING_CHECKS = (
    *("bernoulli", "gaussian", "noisy_relu", "sample_class", "masking_noise"),
    *("truncated_exponential", "truncated_exponential_mean", "activate", "softmax"),
    *("binarize", "pseudo_likelihood", "binary_cross_entropy", "mean_squared_error"),
    *("add_row", "column_sum", "difference", "transpose"),
)
"""The checks of the kernels of layer-wise pretraining.

A whole step of it cannot be compared with NumPy's, because a rounding error can flip a sampled unit.
"""


def choose_device(
    config: DeviceConfig, recipe: Recipe, dataset: Dataset, on_progress: ProgressCallback
) -> DeviceInfo:
    """Return the device on which to train a recipe.

    A device other than a CPU must first pass a *smoke test*: it computes one step of the model, and
    the result is checked.

    With ``device.select = "auto"``, the result is the best device that passes the test and is faster
    than the CPU, or else the CPU. ``on_progress`` gets one line about each device that is skipped. Any
    other selection names a device, which is never replaced, however slow it is.

    Raises:
        DeviceError: No device matches, or the named device fails its smoke test.
    """
    best = select_device(config.select, config.target_cpu)
    if best.is_host:
        return best
    smoke_test = partial(_cached_smoke_test, config, recipe, dataset, on_progress)
    if config.select.strip().lower() != "auto":
        result = smoke_test(best, time.time())  # a cached failure may be stale
        if not result.ok:
            raise DeviceError(
                f"device {best} cannot train this model: {result.reason}; update its driver, or "
                'set device.select = "auto" or "cpu"'
            )
        return best
    cpu = best_cpu(config.target_cpu)
    since = time.time() - FAILURE_TTL
    candidates = working_devices(best.type, config.target_cpu)
    for kind in dict.fromkeys(info.kind for info in candidates):
        info = next(info for info in candidates if info.kind == kind)
        result = smoke_test(info, since)
        reason = result.reason
        if result.ok:
            baseline = smoke_test(cpu, since)
            if not baseline.ok or result.seconds <= baseline.seconds:
                return info
            reason = (
                f"a step takes {result.seconds * 1e3:.1f} ms, and {baseline.seconds * 1e3:.1f} ms "
                f"on the CPU (--device {info.index} selects it anyway)"
            )
        on_progress(f"skipping device {info} for this model: {reason}")
    return cpu


def _cached_smoke_test(
    config: DeviceConfig,
    recipe: Recipe,
    dataset: Dataset,
    on_progress: ProgressCallback,
    info: DeviceInfo,
    since: float,
) -> probe.ProbeResult:
    """Run a device's smoke test unless its result is cached, and return that; see `probe.cached`."""
    model = Pretraining(recipe.model, recipe.pretrain, dataset).model
    rows = _smoke_test_rows(recipe, model, dataset)

    def run() -> probe.ProbeResult:
        with tempfile.TemporaryDirectory(prefix="paramserver-smoke-test-") as directory:
            # The child cannot fetch blocks, and this machine's cache may have no room for them.
            store = BlockStore(Cache(Path(directory)), dataset.fingerprint(), dataset.store.read)
            copy = _FirstRows(dataset.name, dataset.schema, store)
            copy.minibatch(0, 0, 0, rows, *copy.buffers(rows))
            store.close()
            own = recipe.model_copy(update={"device": config})
            Path(directory, RECIPE_FILE).write_text(json.dumps(own.dump()), encoding="utf-8")
            arguments = [directory, dataset.fingerprint(), *probe.device_arguments(info)]
            subject = f"device {info.index} with this model"
            return probe.run_child(__name__, subject, arguments, on_progress, SMOKE_TEST_TIMEOUT)

    # The data selects kernels too: unlike the recipe's section, `model.config` has its default loss.
    layers = model.config.model_dump_json(exclude={"weights"})
    weighted = recipe.train.class_weights is not None, dataset.manifest.weighted
    checks = _kernel_checks(recipe)
    key = repr((layers, model.shape, model.layout, rows, weighted, checks, config.memory))
    return probe.cached(info, [probe.kernel_source_hash(), key], since, run, SMOKE_TEST_TIMEOUT)


def _smoke_test_rows(recipe: Recipe, model: Model, dataset: Dataset) -> int:
    """Return the size of the minibatch with which a device is tested.

    It is the size of one pass in training, limited by `MAX_ROWS` and `MAX_MULTIPLY_ADDS`.
    """
    train = recipe.train
    per_row = sum(layer.multiply_adds for layer in model.layers)
    rows = train.batch_size // ((train.microbatches or 1) * train.gradient_chunks)
    rows = min(rows, dataset.examples, MAX_ROWS, MAX_MULTIPLY_ADDS // max(per_row, 1))
    return max(rows, model.min_batch_rows)


class _FirstRows(Dataset):
    """A dataset whose epochs are not shuffled, so that a minibatch needs only its first block."""

    def minibatch(
        self,
        seed: int,
        epoch: int,
        start: int,
        stop: int,
        x: Floats,
        y: npt.NDArray[Any],
        w: Floats | None = None,
    ) -> IdBatch | None:
        return self.train.gather(np.arange(start, stop), x, y, w)


class _Step:
    """One training step on an engine, with the same weights and examples on every engine.

    This class is also the `RowReader` of the model's sparse tables.
    """

    def __init__(self, engine: Engine, recipe: Recipe, dataset: Dataset) -> None:
        pretraining = Pretraining(recipe.model, recipe.pretrain, dataset)
        self._model = model = pretraining.model
        self._epoch = pretraining.epochs
        self._rows = _smoke_test_rows(recipe, model, dataset)
        self._compute = (SparseModelCompute if model.sparse_tables else ModelCompute)(
            engine,
            model,
            dataset,
            seed=0,
            max_batch=self._rows,
            pretraining=pretraining,
            class_weights=resolve_class_weights(recipe.train.class_weights, dataset),
        )
        if isinstance(self._compute, SparseModelCompute):
            self._compute.use_rows(self)
        weights = aligned(model.size)
        self._gradient = aligned(model.size)
        weights[:] = pretraining.initial_weights(0)
        # A layer that starts with zeros would hide errors in the gradients of the layers before it.
        self._weights = weights
        zeros = weights == 0
        weights[zeros] = _small_values(int(zeros.sum()))

    def read(self, table: str, ids: Ids) -> Floats:
        return _small_values(len(ids), self._model.sparse_tables[table].dim)

    def __call__(self) -> tuple[float, dict[str, Floats]]:
        """Return the loss, and the gradient of each tensor and sparse table by name."""
        result = self._compute.gradient(self._weights, self._epoch, 0, self._rows, self._gradient)
        dense = {tensor.name: self._gradient[tensor.span] for tensor in self._model.layout}
        return result.sums["loss"], dense | {name: one.values for name, one in result.rows.items()}


def _small_values(*shape: int) -> Floats:
    return np.random.default_rng(0).standard_normal(shape, np.float32) * np.float32(0.01)


def _check(step: _Step, reference: _Step) -> None:
    """Raise `DeviceError` unless a step's loss and gradients are those of the reference."""
    loss, gradients = step()
    expected_loss, expected = reference()
    norm = float(np.linalg.norm([np.linalg.norm(one) for one in expected.values()]))
    errors = {"the loss": verify.relative_error(np.array(loss), np.array(expected_loss))}
    for name, one in expected.items():
        errors[f"the gradient of {name}"] = verify.relative_error(
            gradients[name], one, NOISE * norm
        )
    worst = max(errors, key=errors.__getitem__)
    if errors[worst] > TOLERANCE:
        raise DeviceError(f"wrong result: {worst} differs from NumPy's by {errors[worst]:.0%}")


def _kernel_checks(recipe: Recipe) -> list[str]:
    """Return the names in `verify.CHECKS` of the kernels that a run needs beyond those of `_Step`.

    The codecs are left out, because `CodecRunner` checks each of them before its first use.
    """
    train = recipe.train
    names = ["affine", "fill"]  # these two add up microbatches
    if train.clip_value is not None or train.clip_norm is not None:
        names += "clip_value", "clip_norm"
    if recipe.mode != "gradient":
        names += [name for name in verify.CHECKS if name.startswith("optimizer ")]
    if recipe.pretrain.method is not None:
        names += PRETRAINING_CHECKS
    return names


def _check_kernels(engine: Engine, recipe: Recipe) -> None:
    """Raise `DeviceError` unless an engine passes the `_kernel_checks` of a recipe."""
    for name in _kernel_checks(recipe):
        error = verify.check(engine, name)
        if error > verify.TOLERANCE:
            raise DeviceError(f"wrong result: {name} differs from NumPy's by {error:.2%}")


def _run_smoke_test(directory: str, digest: str, *device: str) -> dict[str, object]:
    """Check and time a device in this process, with the arguments from `_cached_smoke_test`."""
    info = probe.find_device(*device)
    document = json.loads(Path(directory, RECIPE_FILE).read_text(encoding="utf-8"))
    recipe = parse_strict(Recipe, document)
    store = BlockStore(Cache(Path(directory)), digest)
    dataset = _FirstRows("data", store.manifest.data_schema, store)
    memory = None if info.is_host else recipe.device.memory
    engine = open_engine(info.selector, memory, autotune=recipe.device.tune)
    if not info.is_host:
        _check_kernels(engine, recipe)
    step = _Step(engine, recipe, dataset)
    seconds = min(timeit.repeat(step, number=1, repeat=1 + TIMED_STEPS))  # the first may compile
    if not info.is_host:
        _check(step, _Step(open_engine("numpy"), recipe, dataset))
    return {"seconds": seconds}


if __name__ == "__main__":
    probe.answer(_run_smoke_test, SMOKE_TEST_TIMEOUT)
