"""Local steps and gradient clipping match a step-by-step reference on every engine."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.builtin.data import Dataset, load_dataset, permutation
from nodes.builtin.data.config import DataConfig
from nodes.builtin.learning import compute as computes
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.learner import MAX_ENQUEUED_STEPS, Learner
from nodes.builtin.learning.options import DEFAULT_POSITION, BatchPosition, GradientClip
from nodes.builtin.models import Model, ModelConfig
from paramserver.base.spans import Span
from paramserver.training.task import OptimizerStep
from paramserver_kernels.device.discovery import devices, numpy_device
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import reductions, vectors
from paramserver_kernels.optimizer import OptimizerSpec, Update, state_count
from paramserver_kernels.reference.engine import HostArray, NumpyEngine
from paramserver_kernels.reference.optimizer import ReferenceOptimizer
from tests.harness.devices import ENGINES, as_gpu
from tests.harness.local_steps import fresh_steps, local_steps

RATE = 0.1
SIZES = (32, 32, 17)


@pytest.fixture(params=ENGINES)
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    opened = open_engine(request.param)
    yield opened
    opened.close()


@pytest.fixture(scope="module")
def digits() -> Dataset:
    return load_dataset(DataConfig(source="digits"))


@pytest.fixture(scope="module")
def model(digits: Dataset) -> Model:
    layers = [{"units": 16, "activation": "relu"}, {}]
    return Model.for_dataset(ModelConfig.model_validate({"layers": layers}), digits)


@pytest.fixture(scope="module")
def normalized(digits: Dataset) -> Model:
    """A model with batch norm, whose running statistics are not trainable."""
    layers = [
        {"units": 16, "activation": "identity"},
        {"type": "batch_norm", "activation": "relu"},
        {},
    ]
    return Model.for_dataset(ModelConfig.model_validate({"layers": layers}), digits)


def minibatches(digits: Dataset) -> list[tuple[Any, Any, BatchPosition]]:
    order = permutation(1, 0, len(digits.train.features()))
    start = 0
    found = []
    for rows in SIZES:
        x, y = digits.buffers(rows)
        digits.batch(order[start : start + rows], x, y)
        found.append((x, y, DEFAULT_POSITION))
        start += rows
    return found


def by_hand(
    engine: Engine,
    model: Model,
    pairs: list[tuple[Any, Any, BatchPosition]],
    spec: OptimizerSpec,
    clip: GradientClip,
) -> tuple[np.ndarray, float, int]:
    """Run the steps on the host; return the weights, total loss and correct predictions."""
    count = model.size - model.state
    learner = Learner(engine, model, 32)
    reference = ReferenceOptimizer(spec)
    host = NumpyEngine(numpy_device())
    weights = model.initial_weights(1)
    gradient = np.empty(model.size, np.float32)
    state = tuple(np.zeros(count, np.float32) for _ in range(state_count(spec.name)))
    loss = 0.0
    correct = 0
    for step, (x, y, _) in enumerate(pairs, 1):
        result = learner.gradient(weights, x, y, gradient)
        if clip.value is not None:
            vectors.clip_value(host, HostArray(gradient[:count]), clip.value * len(x))
        if clip.norm is not None:
            sums = reductions.workspace(host, model.size)
            vectors.clip_norm(host, HostArray(gradient[:count]), clip.norm * len(x), sums)
        first = weights[:count]
        reference.apply(Update(first, first, state, gradient[:count], 1 / len(x), RATE, step))
        weights[count:] -= gradient[count:] * np.float32(1 / len(x))
        loss += result.sums["loss"]
        correct += result.sums["accuracy"]
    return weights, loss, correct


@pytest.mark.parametrize("name", ["sgd", "momentum", "adamw"])
@pytest.mark.parametrize(
    ("clip", "which"),
    [(GradientClip(), "model"), (GradientClip(value=0.02, norm=0.1), "normalized")],
)
def test_local_steps_match_the_reference(
    engine: Engine,
    digits: Dataset,
    name: str,
    clip: GradientClip,
    which: str,
    request: pytest.FixtureRequest,
) -> None:
    model: Model = request.getfixturevalue(which)
    spec = OptimizerSpec(name, weight_decay=0.05)
    pairs = minibatches(digits)
    weights, loss, correct = by_hand(engine, model, pairs, spec, clip)
    pulled = model.initial_weights(1)
    out = np.empty(model.size, np.float32)
    learner = Learner(engine, model, 32, clip=clip, local=spec)
    # The optimizer's state starts afresh with the first step, and lasts from one call to the next.
    steps = fresh_steps(3, RATE)
    for first in (3, 1):
        learner.write_weights(0, pulled)
        before = engine.waits
        result = learner.local_steps(iter(pairs[:first]), steps[:first])
        assert engine.waits == before + 1
        if pairs[first:]:
            result += learner.local_steps(iter(pairs[first:]), steps[first:])
        assert result.sums == pytest.approx({"loss": loss, "accuracy": correct}, rel=1e-12)
        assert (result.examples, result.finite) == (81, True)
        learner.read_weights(0, out)
        if engine.info.type in ("cpu", "numpy"):
            np.testing.assert_array_equal(out, weights)
        np.testing.assert_allclose(out, weights, atol=1e-6)


def test_adamws_weight_decay_has_a_rate_of_its_own(
    engine: Engine, digits: Dataset, model: Model
) -> None:
    learner = Learner(engine, model, 32, local=OptimizerSpec("adamw", weight_decay=0.5))
    pulled = model.initial_weights(1)
    out = np.empty_like(pulled)
    for decay_rate in (0.5, 0.25):
        learner.write_weights(0, pulled)
        learner.local_steps(minibatches(digits)[:1], [OptimizerStep(0.0, None, 1, decay_rate)])
        learner.read_weights(0, out)
        np.testing.assert_allclose(out, (1 - 0.5 * decay_rate) * pulled, rtol=1e-6)


@pytest.mark.parametrize(
    "device",
    ["numpy", *(pytest.param(as_gpu(one), marks=pytest.mark.system) for one in devices()[:1])],
)
def test_only_the_fragments_that_are_asked_for_are_transferred(
    digits: Dataset, model: Model, device: DeviceInfo | str
) -> None:
    weights = model.initial_weights(1)
    out = np.empty_like(weights)
    with closing(
        open_engine(device) if isinstance(device, str) else OpenCLEngine(device)
    ) as engine:
        learner = Learner(engine, model, 32, local=OptimizerSpec("momentum"))
        learner.write_weights(0, weights)
        with (
            mock.patch.object(engine, "upload", wraps=engine.upload) as upload,
            mock.patch.object(engine, "download", wraps=engine.download) as download,
        ):
            learner.local_steps(minibatches(digits), fresh_steps(3, 0.0))
            weights[101:300] = 7
            learner.write_weights(101, weights[101:300])
            learner.read_weights(99, out[:5])
        # Only the examples are larger than a fragment, and they come in rows.
        copied = [call.args[1] for call in (*upload.call_args_list, *download.call_args_list)]
        assert max(one.size for one in copied if one.ndim == 1) == 199
        np.testing.assert_array_equal(out[:5], weights[99:104])
        learner.read_weights(0, out)
    np.testing.assert_array_equal(out, weights)


@pytest.mark.parametrize(
    "clip", [GradientClip(value=0.003), GradientClip(norm=0.05), GradientClip(norm=100.0)]
)
def test_the_mean_gradient_is_clipped(
    engine: Engine, digits: Dataset, model: Model, clip: GradientClip
) -> None:
    (x, y, _), *_ = minibatches(digits)
    plain = np.empty(model.size, np.float32)
    found = np.empty(model.size, np.float32)
    Learner(engine, model, 32).gradient(model.initial_weights(1), x, y, plain)
    learner = Learner(engine, model, 32, clip=clip)
    before = engine.waits
    assert learner.gradient(model.initial_weights(1), x, y, found).finite
    assert engine.waits == before + 1
    mean = plain.astype(float) / 32
    if clip.value is not None:
        mean = np.clip(mean, -clip.value, clip.value)
        assert np.count_nonzero(np.abs(mean) == clip.value) > 100
    elif clip.norm is not None:
        mean *= min(1.0, clip.norm / float(np.linalg.norm(mean)))
    np.testing.assert_allclose(found / 32, mean, rtol=1e-5, atol=1e-9)
    x[3, 5] = np.inf
    with np.errstate(invalid="ignore"):
        assert not learner.gradient(None, x, y, found).finite


def test_local_steps_report_overflow(digits: Dataset, model: Model) -> None:
    learner = Learner(NumpyEngine(numpy_device()), model, 32, local=OptimizerSpec("sgd"))
    learner.write_weights(0, model.initial_weights(1))
    assert not learner.local_steps(minibatches(digits), fresh_steps(3, 1e38)).finite


@pytest.mark.parametrize("stop", [0, 2, MAX_ENQUEUED_STEPS + 1])
def test_steps_that_end_at_a_large_gradient_continue_as_if_they_had_not(
    engine: Engine, digits: Dataset, normalized: Model, stop: int
) -> None:
    x, y, position = minibatches(digits)[0]
    count = 2 * MAX_ENQUEUED_STEPS + 3
    weights = [np.full(len(x), 1e4 if at == stop else 1, np.float32) for at in range(count)]
    batches = [(x, y, position, one) for one in weights]
    steps = [*fresh_steps(stop + 2, 0.01), *fresh_steps(count - stop - 2, 0.01)]  # with a reset
    found = []
    for max_norm in (None, 100.0):
        learner = Learner(engine, normalized, 32, local=OptimizerSpec("adam"), sample_weighted=True)
        learner.write_weights(0, normalized.initial_weights(1))
        result = learner.local_steps(batches, steps, max_norm)
        if max_norm is not None:
            assert (result.examples, len(result.step_norms)) == (stop * len(x), stop + 1)
            assert result.step_norms[-1] > max_norm
            result += learner.local_steps(batches[stop:], steps[stop:])
        learner.read_weights(0, out := np.empty(normalized.size, np.float32))
        found.append((out.tobytes(), result.sums["loss"]))
    assert found[0][0] == found[1][0]
    assert found[0][1] == pytest.approx(found[1][1])


def test_a_long_delta_records_no_more_steps_than_a_short_one(digits: Dataset, model: Model) -> None:
    local = OptimizerSpec("sgd")
    one = ModelCompute(NumpyEngine(numpy_device()), model, digits, seed=1, max_batch=4, local=local)
    out = np.empty(model.size, np.float32)
    weights = model.initial_weights(1)
    one.write_weights(0, weights)
    recordings = []
    for count in (2 * MAX_ENQUEUED_STEPS, 300):
        pieces = [Span(at, at + 4) for at in range(0, 4 * count, 4)]
        result = one.train_locally(local_steps(0, pieces, 0.0))
        assert result.sums == pytest.approx(one.gradient(weights, 0, 0, 4 * count, out).sums, 1e-4)
        one.train_locally(local_steps(0, pieces, 0.0))
        recordings.append(sum(key[0] == "local" for key in one._learner._replays))
    assert recordings[0] == recordings[1]


@pytest.mark.system  # like every test of a whole model on an OpenCL device
def test_staging_limits_do_not_change_the_result(
    digits: Dataset, model: Model, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = open_engine("auto")
    local = OptimizerSpec("momentum")
    pieces = [Span(at, at + 30) for at in range(0, 1200, 30)] + [Span(1200, 1200)]
    seen = []
    waits = []
    monkeypatch.setattr(computes, "EVAL_BATCH_SIZE", 20)
    for held, ahead, largest in ((16 << 20, 16, 30), (1, 16, 30), (16 << 20, 7, 30), (1, 16, 3)):
        monkeypatch.setattr(computes, "MAX_STAGED_BYTES", held)
        for module in ("compute", "learner"):
            monkeypatch.setattr(f"nodes.builtin.learning.{module}.MAX_ENQUEUED_STEPS", ahead)
        one = ModelCompute(engine, model, digits, seed=1, max_batch=largest, local=local)
        one.write_weights(0, one.initial_weights(1))
        before = engine.waits
        result = one.train_locally(local_steps(0, pieces, RATE))
        waits.append(engine.waits - before)
        one.read_weights(0, out := np.empty(model.size, np.float32))
        assert (result.examples, result.finite) == (1200, True)
        seen.append((result, out.tobytes()))
    assert seen[1:] == seen[:1] * 3
    assert waits == [5, 42, 11, 44]
    engine.close()


def test_weights_passed_with_an_empty_batch_are_used_by_later_calls(
    digits: Dataset, model: Model
) -> None:
    engine = NumpyEngine(numpy_device())
    first = model.initial_weights(1)
    second = model.initial_weights(2)
    out = np.empty(model.size, np.float32)
    wanted = np.empty(model.size, np.float32)
    one = ModelCompute(engine, model, digits, seed=1, max_batch=32)
    one.gradient(second, 0, 0, 32, wanted)
    one.gradient(first, 0, 0, 32, out)
    assert one.gradient(second, 0, 7, 7, out).examples == 0
    assert not out.any()
    one.gradient(None, 0, 0, 32, out)
    np.testing.assert_array_equal(out, wanted)
