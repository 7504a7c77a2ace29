"""Checks the learner against float64 finite differences, and every engine against float64."""

import gc
import weakref
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from nodes.builtin.learning.learner import Learner
from nodes.builtin.models import Model, ModelConfig
from nodes.errors import ModelError
from paramserver_kernels.device.discovery import devices, numpy_device
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.reference.engine import NumpyEngine
from tests.harness.devices import ENGINES
from tests.harness.float64_engine import float64_learner

STEP = 1e-6
INPUTS = 5
ROWS = 7


class Counting(NumpyEngine):
    """Records the matmuls that were enqueued."""

    def __init__(self) -> None:
        super().__init__(numpy_device())
        self.done: list[str] = []

    def matmul(self, a: Array, b: Array, out: Array, *epilogue: Any, **keys: Any) -> None:
        self.done.append(f"matmul {keys.get('layout', 'nn')}")
        super().matmul(a, b, out, *epilogue, **keys)


def model(loss: str = "cross_entropy", *hidden: str) -> Model:
    layers: list[dict[str, object]] = [{"units": 6, "activation": name} for name in hidden]
    config = ModelConfig.model_validate({"layers": [*layers, {}], "loss": loss})
    return Model(config, (INPUTS,), 4)


def minibatch(which: Model, rng: np.random.Generator, rows: int = ROWS) -> tuple[Any, Any]:
    x = rng.standard_normal((rows, INPUTS)).astype(np.float32)
    if which.loss == "cross_entropy":
        return x, rng.integers(0, 4, rows).astype(np.int32)
    return x, rng.standard_normal((rows, 4)).astype(np.float32)


def weights_of(which: Model, rng: np.random.Generator) -> np.ndarray:
    return which.initial_weights(1) + rng.standard_normal(which.size).astype(np.float32) * 0.1


# A CPU device posing as a GPU exercises the path without shared host memory.
GPUS = [
    pytest.param(f"{info.index} as a GPU", marks=pytest.mark.system)
    for info in devices()
    if info.type == "cpu"
]


@pytest.fixture(params=[*ENGINES, *GPUS])
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    index, _, gpu = request.param.partition(" ")
    opened = OpenCLEngine(replace(select_device(index), type="gpu")) if gpu else open_engine(index)
    yield opened
    opened.close()


@pytest.mark.parametrize("loss", ["cross_entropy", "mean_squared_error"])
@pytest.mark.parametrize(
    "hidden", [(), ("relu",), ("tanh",), ("sigmoid",), ("identity", "relu", "tanh")]
)
def test_gradient_matches_finite_differences(
    loss: str, hidden: tuple[str, ...], rng: np.random.Generator
) -> None:
    which = model(loss, *hidden)
    learner = float64_learner(which, ROWS)
    x, y = minibatch(which, rng)
    weights = weights_of(which, rng).astype(np.float64)
    gradient = np.empty(which.size)
    learner.gradient(weights, x, y, gradient)
    numeric = np.empty_like(gradient)
    for index in range(which.size):
        sides = []
        for sign in (1, -1):
            moved = weights.copy()
            moved[index] += sign * STEP
            sides.append(learner.evaluate(moved, x, y).sums["loss"])
        numeric[index] = (sides[0] - sides[1]) / (2 * STEP)
    scale = np.abs(gradient).max()
    close = np.abs(numeric - gradient) <= 1e-6 * scale
    # A relu's kink may lie within the step; nowhere else may a difference be off.
    assert close.all() or ("relu" in hidden and (~close).mean() < 0.05)


@pytest.mark.parametrize("loss", ["cross_entropy", "mean_squared_error"])
def test_every_device_matches_float64(engine: Engine, loss: str, rng: np.random.Generator) -> None:
    which = model(loss, "relu", "tanh")
    x, y = minibatch(which, rng)
    weights = weights_of(which, rng)
    precise = np.empty(which.size)
    found = np.empty(which.size, np.float32)
    expected = float64_learner(which, ROWS).gradient(weights.astype(np.float64), x, y, precise)
    result = Learner(engine, which, 32).gradient(weights, x, y, found)
    np.testing.assert_allclose(found, precise, atol=2e-6 * np.abs(precise).max())
    assert result.sums["loss"] == pytest.approx(expected.sums["loss"], rel=1e-5)
    assert (result.sums.get("accuracy", 0), result.examples, result.finite) == (
        expected.sums.get("accuracy", 0),
        ROWS,
        True,
    )


def test_step_synchronizes_once(engine: Engine, rng: np.random.Generator) -> None:
    which = model("cross_entropy", "relu")
    learner = Learner(engine, which, ROWS)
    x, y = minibatch(which, rng)
    out = np.empty(which.size, np.float32)
    before = engine.waits
    learner.gradient(weights_of(which, rng), x, y, out)
    assert engine.waits == before + 1
    learner.gradient(None, x[:3], y[:3], out)
    assert engine.waits == before + 2
    learner.evaluate(None, x, y)
    assert engine.waits == before + 3


def test_a_minibatch_is_the_sum_of_its_rows(engine: Engine, rng: np.random.Generator) -> None:
    which = model("cross_entropy", "tanh")
    learner = Learner(engine, which, ROWS)
    x, y = minibatch(which, rng)
    whole = np.empty(which.size, np.float32)
    microbatch = np.empty(which.size, np.float32)
    result = learner.gradient(weights_of(which, rng), x, y, whole)
    total = np.zeros(which.size)
    loss = 0.0
    correct = 0
    for start, stop in ((0, 1), (1, 5), (5, ROWS)):
        one = learner.gradient(None, x[start:stop], y[start:stop], microbatch)
        total += microbatch
        loss += one.sums["loss"]
        correct += one.sums.get("accuracy", 0)
    np.testing.assert_allclose(total, whole, atol=1e-5)
    assert loss == pytest.approx(result.sums["loss"], rel=1e-5)
    assert correct == result.sums.get("accuracy", 0)


def test_non_finite_values_are_reported(engine: Engine, rng: np.random.Generator) -> None:
    which = model("cross_entropy", "relu")
    learner = Learner(engine, which, ROWS)
    x, y = minibatch(which, rng)
    weights = weights_of(which, rng)
    out = np.empty(which.size, np.float32)
    for poison in (np.nan, np.inf):
        poisoned = x.copy()
        poisoned[2, 1] = poison
        with np.errstate(invalid="ignore"):
            assert not learner.gradient(weights, poisoned, y, out).finite
            assert not learner.evaluate(weights, poisoned, y).finite
    assert learner.gradient(weights, x, y, out).finite


@pytest.mark.parametrize(("size", "finite"), [(1.0, True), (1e25, True), (3e38, False)])
def test_device_checks_a_large_gradient(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, size: float, finite: bool
) -> None:
    """The loss is finite in all cases; at 1e25 only the sum of squares overflows."""
    monkeypatch.setattr("nodes.builtin.learning.learner.MIN_SIZE_CHECKED_ON_DEVICE", 0)
    monkeypatch.setattr(engine, "info", replace(engine.info, compute_units=2))
    which = model("cross_entropy")
    learner = Learner(engine, which, ROWS)
    weights = np.zeros(which.size, np.float32)
    out = np.empty(which.size, np.float32)
    x = np.ones((ROWS, INPUTS), np.float32)
    y = np.zeros(ROWS, np.int32)
    assert learner.gradient(weights, x, y, out).finite
    with np.errstate(over="ignore"):
        result = learner.gradient(weights, x * np.float32(size), y, out)
    assert np.isfinite(result.sums["loss"])
    assert result.finite == finite == np.isfinite(out).all()


def test_first_layer_skips_the_input_gradient(rng: np.random.Generator) -> None:
    which = model("cross_entropy", "relu", "relu")
    engine = Counting()
    learner = Learner(engine, which, ROWS)
    engine.done.clear()
    x, y = minibatch(which, rng)
    learner.gradient(weights_of(which, rng), x, y, np.empty(which.size, np.float32))
    forward = ["matmul nn"] * 3
    backward = ["matmul tn", "matmul nt"] * 2 + ["matmul tn"]
    assert engine.done == forward + backward


def test_vectors_of_the_wrong_size_are_rejected(engine: Engine, rng: np.random.Generator) -> None:
    which = model("cross_entropy", "relu")
    learner = Learner(engine, which, ROWS)
    x, y = minibatch(which, rng)
    right = np.empty(which.size, np.float32)
    wrong = np.empty(which.size + 1, np.float32)
    with pytest.raises(ModelError, match=rf"expected shape \({which.size},\)"):
        learner.gradient(wrong, x, y, right)
    with pytest.raises(ModelError, match=rf"expected shape \({which.size},\)"):
        learner.gradient(weights_of(which, rng), x, y, wrong)


@pytest.mark.parametrize("targets", [0, ROWS - 1, ROWS + 1])
def test_mismatched_inputs_and_targets_are_rejected(
    engine: Engine, rng: np.random.Generator, targets: int
) -> None:
    which = model("cross_entropy", "relu")
    learner = Learner(engine, which, 2 * ROWS)
    x, _ = minibatch(which, rng)
    out = np.empty(which.size, np.float32)
    with pytest.raises(ModelError, match=f"{ROWS} rows of inputs with {targets} of targets"):
        learner.gradient(weights_of(which, rng), x, np.zeros(targets, np.int32), out)


def test_arrays_beyond_the_mapping_limit_are_copied(
    engine: Engine, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodes.builtin.learning.host_vectors.MAX_MAPPED_ARRAYS", 3)
    which = model("cross_entropy", "relu")
    learner = Learner(engine, which, ROWS)
    x, y = minibatch(which, rng)
    weights = [weights_of(which, rng) for _ in range(3)]
    gradients = [np.empty(which.size, np.float32) for _ in range(6)]
    for index, gradient in enumerate(gradients):
        learner.gradient(weights[index % 3], x, y, gradient)
    for one, again in zip(gradients[:3], gradients[3:], strict=True):
        np.testing.assert_array_equal(one, again)
    assert not np.array_equal(gradients[0], gradients[1])


def test_host_arrays_can_be_released(engine: Engine, rng: np.random.Generator) -> None:
    which = model("cross_entropy", "relu")
    learner = Learner(engine, which, ROWS)
    x, y = minibatch(which, rng)
    arrays = [weights_of(which, rng), np.empty(which.size, np.float32)]
    learner.gradient(arrays[0], x, y, arrays[1])
    kept = [weakref.ref(one) for one in arrays]
    arrays.clear()
    learner.release_buffers()
    gc.collect()
    assert [one() for one in kept] == [None, None]
    learner.gradient(weights_of(which, rng), x, y, np.empty(which.size, np.float32))


def test_larger_minibatch_grows_the_buffers(engine: Engine, rng: np.random.Generator) -> None:
    which = model("mean_squared_error", "tanh")
    x, y = minibatch(which, rng, 40)
    weights = weights_of(which, rng)
    small = np.empty(which.size, np.float32)
    large = np.empty(which.size, np.float32)
    learner = Learner(engine, which, ROWS)
    learner.gradient(weights, x[:ROWS], y[:ROWS], small)
    grown = learner.gradient(None, x, y, small)
    assert grown == Learner(engine, which, 40).gradient(weights, x, y, large)
    np.testing.assert_array_equal(small, large)


def test_empty_minibatch_and_missing_weights_are_rejected(rng: np.random.Generator) -> None:
    which = model()
    learner = Learner(NumpyEngine(numpy_device()), which, ROWS)
    x, y = minibatch(which, rng)
    out = np.empty(which.size, np.float32)
    with pytest.raises(ModelError, match="the minibatch is empty"):
        learner.gradient(weights_of(which, rng), x[:0], y[:0], out)
    with pytest.raises(ModelError, match="no weights on the device yet"):
        learner.evaluate(None, x[:1], y[:1])
