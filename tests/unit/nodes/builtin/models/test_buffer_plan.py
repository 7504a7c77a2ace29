"""Static buffer planning, and the device memory use of a training step."""

import math

import numpy as np
import pytest

from nodes.builtin.learning.learner import Learner
from nodes.builtin.models import Model, ModelConfig, execution
from nodes.builtin.models.backward_plan import live_ranges
from nodes.builtin.models.buffer_plan import LiveRange, assign_offsets
from nodes.builtin.models.forward import MAX_BATCH_ROWS, HostForward
from nodes.builtin.recipe.loading import load_recipe
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine

CPU = [str(info.index) for info in devices() if info.type == "cpu"]


def test_live_buffers_do_not_overlap(rng: np.random.Generator) -> None:
    for _ in range(200):
        firsts = rng.integers(0, 12, 20)
        buffers = [
            LiveRange(int(size), int(first), int(first + length))
            for size, first, length in zip(
                rng.integers(1, 300, 20), firsts, rng.integers(0, 6, 20), strict=True
            )
        ]
        offsets, total = assign_offsets(buffers)
        for i, one in enumerate(buffers):
            assert offsets[i] + one.size <= total
            for j, other in enumerate(buffers[:i]):
                together = one.first <= other.last and other.first <= one.last
                apart = offsets[i] >= offsets[j] + other.size or offsets[j] >= offsets[i] + one.size
                assert apart or not together


def test_gradients_reuse_memory_of_dead_activations() -> None:
    layers = [{"units": 512}, {"units": 512}, {"units": 512}, {"units": 16}]
    model = Model(ModelConfig.model_validate({"layers": layers}), (16,), 16)

    def total(*, training: bool) -> int:
        actual = live_ranges(
            model.vertices, model.output_vertices, model.backward_plan, 1, training=training
        )
        return assign_offsets([buffer for buffers in actual for buffer in buffers])[1]

    # The peak of the backward pass: two earlier activations and two gradients.
    assert total(training=True) == 512 * 4 + 16
    assert total(training=False) == 1024


@pytest.mark.system  # like every test of a whole model on an OpenCL device
@pytest.mark.skipif(not CPU, reason="no OpenCL CPU device on this host")
@pytest.mark.parametrize("recipe", ["mnist", "lenet"])
@pytest.mark.parametrize("rows", [32, 128, 512])
def test_step_memory_overhead_is_small(recipe: str, rows: int, rng: np.random.Generator) -> None:
    config: ModelConfig = load_recipe(recipe).config.model
    model = Model(config, (28, 28), 10)
    engine = open_engine(CPU[0])
    assert isinstance(engine, OpenCLEngine)
    learner = Learner(engine, model, rows)
    weights = model.initial_weights(1)
    gradient = np.empty(model.size, np.float32)
    x = rng.random((rows, model.inputs), np.float32)
    y = rng.integers(0, 10, rows).astype(np.int32)
    learner.gradient(weights, x, y, gradient)
    taken = engine.device.memory.allocated
    learner.gradient(weights, x, y, gradient)
    assert engine.device.memory.allocated == taken, "a step must allocate nothing"
    activations = rows * (model.inputs + sum(math.prod(la.outputs) for la in model.layers))
    # Weights and gradient are in host memory; the engine may hold a packed copy of the weights.
    # The workspace of a convolution grows with the number of cores, not with the batch size.
    workspace_bytes = (2 + engine.info.compute_units) << 20
    assert taken + 4 * 2 * model.size <= 1.3 * 4 * (3 * model.size + activations) + workspace_bytes
    engine.close()


def test_inference_plans_each_batch_size_once(monkeypatch: pytest.MonkeyPatch) -> None:
    planned_sizes: list[int] = []
    monkeypatch.setattr(
        execution,
        "assign_offsets",
        lambda needs: [planned_sizes.append(needs[0].size), assign_offsets(needs)][1],
    )
    model = Model(ModelConfig.model_validate({"layers": [{"units": 3}, {}]}), (4,), 2)
    forward = HostForward(model, model.initial_weights(1))
    x = np.ones((2 * MAX_BATCH_ROWS + 5, 4), np.float32)
    for rows in (x, x[:MAX_BATCH_ROWS], x[:5], x):
        assert forward(rows).shape == (len(rows), 2)
    assert planned_sizes == [3 * MAX_BATCH_ROWS, 3 * 5]
