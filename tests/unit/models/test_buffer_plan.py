"""The plan of a network's buffers, and what a training step takes of a device's memory."""

import math

import numpy as np
import pytest

from nodes.models import Model, ModelConfig, execution
from nodes.models.backward_plan import live_ranges
from nodes.models.buffer_plan import LiveRange, assign_offsets
from nodes.models.forward import MAX_BATCH_ROWS, HostForward
from nodes.recipe.loading import load_recipe
from nodes.worker.learner import Learner
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine

CPU = [str(info.index) for info in devices() if info.type == "cpu"]


def test_what_is_needed_together_lies_apart(rng: np.random.Generator) -> None:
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


def test_gradients_take_the_room_of_outputs_that_have_served() -> None:
    layers = [{"units": 512}, {"units": 512}, {"units": 512}, {"units": 16}]
    model = Model(ModelConfig.model_validate({"layers": layers}), (16,), 16)

    def total(*, training: bool) -> int:
        found = live_ranges(
            model.vertices, model.output_vertices, model.backward_plan, 1, training=training
        )
        return assign_offsets([need for room in found for need in room])[1]

    # Of the way back's widest step: two outputs below, two gradients.
    assert total(training=True) == 512 * 4 + 16
    assert total(training=False) == 1024


@pytest.mark.skipif(not CPU, reason="no OpenCL CPU device on this host")
@pytest.mark.parametrize("recipe", ["mnist", "lenet"])
@pytest.mark.parametrize("rows", [32, 128, 512])
def test_a_step_takes_little_more_than_weights_gradients_and_activations(
    recipe: str, rows: int, rng: np.random.Generator
) -> None:
    config: ModelConfig = load_recipe(recipe).config.model
    model = Model(config, (28, 28), 10)
    engine = open_engine(CPU[0])
    assert isinstance(engine, OpenCLEngine)
    learner = Learner(engine, model, rows)
    weights, gradient = model.initial_weights(1), np.empty(model.size, np.float32)
    x = rng.random((rows, model.inputs), np.float32)
    y = rng.integers(0, 10, rows).astype(np.int32)
    learner.gradient(weights, x, y, gradient)
    taken = engine.device.memory.allocated
    learner.gradient(weights, x, y, gradient)
    assert engine.device.memory.allocated == taken, "a step must allocate nothing"
    activations = rows * (model.inputs + sum(math.prod(la.outputs) for la in model.layers))
    # Weights and gradient lie in the host's own memory; a packed copy of the weights may be held.
    # What a convolution's work-items lay out for themselves grows with the cores, not with the rows.
    aside = (2 + engine.info.compute_units) << 20
    assert taken + 4 * 2 * model.size <= 1.3 * 4 * (3 * model.size + activations) + aside
    engine.close()


def test_predictions_plan_each_number_of_rows_once(monkeypatch: pytest.MonkeyPatch) -> None:
    planned: list[int] = []
    monkeypatch.setattr(
        execution,
        "assign_offsets",
        lambda needs: [planned.append(needs[0].size), assign_offsets(needs)][1],
    )
    model = Model(ModelConfig.model_validate({"layers": [{"units": 3}, {}]}), (4,), 2)
    forward = HostForward(model, model.initial_weights(1))
    x = np.ones((2 * MAX_BATCH_ROWS + 5, 4), np.float32)
    for rows in (x, x[:MAX_BATCH_ROWS], x[:5], x):
        assert forward(rows).shape == (len(rows), 2)
    assert planned == [3 * MAX_BATCH_ROWS, 3 * 5]
