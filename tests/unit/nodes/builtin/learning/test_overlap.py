"""A gradient that overlaps with transfers keeps the promises of `OverlapCompute`, and its bits."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.learner import Learner
from nodes.builtin.learning.options import GradientClip
from nodes.builtin.models.execution import plan_segments
from paramserver.base import Floats
from paramserver.training import MicrobatchInfo, StepResult
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine
from tests.harness.cluster import plan_of, recipe_of
from tests.unit.nodes.builtin.models.test_graph import (
    MODELS,
    PLACE,
    ROWS,
    build_model,
    minibatch,
    random_weights,
)

GRAPHS: dict[str, list[dict[str, Any]]] = {
    **MODELS,
    "residual": [
        {"units": 5, "frozen": True},
        {"units": 6, "name": "trunk"},
        {"type": "batch_norm", "activation": "relu"},
        {"units": 6, "frozen": True},
        {"type": "batch_norm"},
        {"type": "add", "inputs": ["trunk", "4"]},
        {"type": "dropout", "rate": 0.2},
    ],
}
Gradient = Callable[[Floats | None, Floats, MicrobatchInfo], StepResult]


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodes.builtin.learning.learner.SEGMENT_SIZE", 8)


class Network:
    """Delivers weights only when they are waited for, and copies each announced range at once."""

    def __init__(self, size: int) -> None:
        self.weights, self.out, self.sent = np.empty((3, size), np.float32)

    def begin(self, source: Floats) -> MicrobatchInfo:
        self.source = source
        self.waits: list[tuple[int, int]] = []
        self.announced = np.zeros(len(source), bool)
        self.unfinished: list[int] = []
        self.weights[:] = self.out[:] = np.nan
        return MicrobatchInfo(transfers=self)

    def wait_for_weights(self, start: int, stop: int) -> None:
        self.waits.append((start, stop))
        self.weights[start:stop] = self.source[start:stop]

    def gradient_ready(self, start: int, stop: int) -> None:
        assert not self.announced[start:stop].any()
        self.announced[start:stop] = True
        self.sent[start:stop] = self.out[start:stop]
        self.unfinished.append(int(np.isnan(self.out).sum()))

    def check(self, gradient: Gradient, source: Floats) -> None:
        """Assert that what a call with transfers sends is bit-identical to the result without them."""
        result = gradient(self.weights, self.out, self.begin(source))
        reused, expected = np.empty((2, len(source)), np.float32)
        assert gradient(None, reused, MicrobatchInfo()) == result
        assert gradient(source, expected, MicrobatchInfo()) == result
        assert result.finite
        sent = np.where(self.announced, self.sent, self.out)
        assert sent.tobytes() == self.out.tobytes() == reused.tobytes() == expected.tobytes()


def check_graph(name: str, engine: Engine, rng: np.random.Generator) -> Network:
    model = build_model(GRAPHS[name])
    learner = Learner(engine, model, ROWS)
    network = Network(model.size)
    x, y = minibatch(rng)

    def gradient(weights: Floats | None, out: Floats, info: MicrobatchInfo) -> StepResult:
        return learner.gradient(weights, x, y, out, PLACE._replace(microbatch=info))

    with np.errstate(all="ignore"):  # abandoned calls, which must leave no trace
        for garbage in (np.nan, 1e38):
            gradient(network.weights, network.out, network.begin(np.full(model.size, garbage)))
    with mock.patch.object(engine, "recording", side_effect=AssertionError("recorded again")):
        gradient(network.weights, network.out, network.begin(random_weights(model, rng)))
    network.check(gradient, random_weights(model, rng))
    return network


def assert_overlapped(network: Network) -> None:
    assert len(network.waits) > 1
    assert network.announced.all()
    assert network.unfinished[0] > 0


@pytest.mark.parametrize("name", GRAPHS)
def test_every_layer_type_overlaps(name: str, rng: np.random.Generator) -> None:
    assert_overlapped(check_graph(name, open_engine("numpy"), rng))


@pytest.mark.parametrize("name", ["stack", "residual", "transformer"])
def test_a_copying_device_transfers_ranges(name: str, rng: np.random.Generator) -> None:
    engine = open_engine("numpy")
    engine.zero_copy = engine.unified_memory = False
    assert_overlapped(check_graph(name, engine, rng))


def test_a_runtime_that_may_copy_mapped_arrays_waits_for_all(rng: np.random.Generator) -> None:
    engine = open_engine("numpy")
    engine.unified_memory = False
    network = check_graph("stack", engine, rng)
    assert network.waits == [(0, len(network.out))]
    assert not network.announced.any()


@pytest.mark.system
@pytest.mark.parametrize("kind", ["cpu", "gpu"])
def test_opencl_overlaps(kind: Any, rng: np.random.Generator) -> None:
    for info in devices()[:1]:
        with closing(OpenCLEngine(replace(info, type=kind))) as engine:
            network = check_graph("residual", engine, rng)
            assert network.announced.all() == (engine.unified_memory or not engine.zero_copy)


@pytest.mark.parametrize(
    ("keys", "rows", "overlaps"),
    [
        ({}, 6, True),
        ({}, 0, False),
        ({"gradient_chunks": 2}, 6, False),
        ({"clip": GradientClip(norm=0.01)}, 6, False),
    ],
)
def test_a_compute_overlaps_or_waits_for_all(
    keys: dict[str, Any], rows: int, overlaps: bool
) -> None:
    task = plan_of(recipe_of(model__layers=[{"units": 4}, {}])).task
    compute = ModelCompute(
        open_engine("numpy"), task.model, task.dataset, seed=0, max_batch=6, **keys
    )
    network = Network(task.model.size)
    size = task.model.size

    def gradient(weights: Floats | None, out: Floats, info: MicrobatchInfo) -> StepResult:
        return compute.gradient(weights, 0, 0, rows, out, info)

    gradient(network.weights, network.out, network.begin(np.full(size, 1e38)))  # must not warn
    network.check(gradient, task.model.initial_weights(0))
    assert (network.waits != [(0, size)]) == network.announced.any() == overlaps
    gradient(None, network.out, network.begin(network.source))
    assert not network.waits


def test_segments_have_a_minimum_size() -> None:
    model = build_model([{"units": 4}, {"type": "dropout", "rate": 0.5}, {"units": 20}])
    assert [one.spans for one in plan_segments(model, 100)] == [((0, 100),), ((100, 263),)]
    assert [one.vertices for one in plan_segments(model, 100)] == [range(2), range(2, 4)]
    assert len(plan_segments(model, 101)) == 1


def test_the_forward_pass_does_not_wait_for_running_statistics() -> None:
    (segment,) = plan_segments(build_model([{"units": 4}, {"type": "batch_norm"}]), 1000)
    assert (segment.forward_spans, segment.state_spans) == (((0, 123),), ((123, 131),))
