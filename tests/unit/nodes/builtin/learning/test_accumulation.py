"""A device with its own memory adds up microbatches, with the same bits as the host."""

from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.builtin.learning.accumulation import Accumulation
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.host_vectors import HostVectors
from nodes.builtin.learning.options import GradientClip
from paramserver.base import Floats, Span
from paramserver.training import MicrobatchInfo, StepResult
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from tests.harness.cluster import plan_of, recipe_of, tree_sum
from tests.harness.devices import ENGINES
from tests.unit.nodes.builtin.learning.test_overlap import Network

FIRST = 8
"""The index of a subtree's first microbatch."""


@pytest.fixture(scope="module")
def task() -> Any:
    layers = [{"units": 6}, {"type": "dropout", "rate": 0.2}, {"units": 5, "frozen": True}, {}]
    return plan_of(recipe_of(model__layers=layers)).task


def copying(select: str = "numpy") -> Engine:
    engine = open_engine(select)
    engine.zero_copy = engine.unified_memory = False
    return engine


def compute_of(task: Any, engine: Engine, **keys: Any) -> ModelCompute:
    return ModelCompute(engine, task.model, task.dataset, seed=0, max_batch=8, **keys)


def add_up(
    compute: ModelCompute, spans: list[Span], weights: Floats, network: Network
) -> list[StepResult]:
    """Compute ``spans`` as one subtree into ``network.out``, which only the last call may write."""
    results = []
    subtree = Span(FIRST, FIRST + len(spans))
    for index, span in enumerate(spans, FIRST):
        info = network.begin(weights)._replace(microbatch=index, subtree=subtree)
        given = network.weights if index == FIRST else None
        results.append(compute.gradient(given, 0, span.start, span.stop, network.out, info))
        if index < subtree.stop - 1:
            assert np.isnan(network.out).all()
            assert not network.announced.any()
    return results


@pytest.mark.parametrize("microbatches", [2, 3, 7, 8])
@pytest.mark.parametrize("examples", [2, 37])
@pytest.mark.parametrize("keys", [{}, {"gradient_chunks": 3}, {"clip": GradientClip(norm=0.1)}])
def test_the_sum_has_the_hosts_bits_and_is_downloaded_once(
    task: Any,
    microbatches: int,
    examples: int,
    keys: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("nodes.builtin.learning.learner.SEGMENT_SIZE", 8)
    size = task.model.size
    weights = task.model.initial_weights(0)
    spans = [*Span(0, examples).split(microbatches)][:: 1 if microbatches % 2 else -1]
    in_place = compute_of(task, open_engine("numpy"), **keys)
    leaves = np.empty((8, size), "f4")
    expected = [
        in_place.gradient(weights, 0, span.start, span.stop, leaf)
        for span, leaf in zip(spans, leaves, strict=False)
    ]
    engine = copying()
    network = Network(size)
    compute = compute_of(task, engine, **keys)
    abandoned = MicrobatchInfo(subtree=Span(0, 4))
    compute.gradient(2 * weights, 0, 40, 44, network.out, abandoned)
    with (
        mock.patch.object(engine, "upload", wraps=engine.upload) as upload,
        mock.patch.object(engine, "download", wraps=engine.download) as download,
    ):
        assert add_up(compute, spans, weights, network) == expected
    sent = np.where(network.announced, network.sent, network.out)
    assert sent.tobytes() == tree_sum([*leaves[:microbatches]]).tobytes()
    assert network.announced.all() == (not keys and len(spans[-1]) > 0)
    for copy in (upload, download):
        assert sum(call.args[1].size for call in copy.call_args_list) == size


@pytest.mark.parametrize("last", [Span(8, 12), Span(8, 8)])
def test_the_last_call_finds_an_earlier_gradient_that_is_not_finite(task: Any, last: Span) -> None:
    compute = compute_of(task, copying())
    out = np.zeros(task.model.size, np.float32)
    weights = task.model.initial_weights(0)
    info = MicrobatchInfo(subtree=Span(0, 2))
    assert compute.gradient(weights, 0, 0, 8, out, info).finite
    compute._learner._host.stack_vector(0).flat.data[3] = np.inf  # type: ignore[attr-defined]
    result = compute.gradient(None, 0, last.start, last.stop, out, info._replace(microbatch=1))
    assert not result.finite


@pytest.mark.parametrize("select", ENGINES)
def test_signed_zeros_and_denormals_are_added_as_on_the_host(task: Any, select: str) -> None:
    engine = copying(select)
    host = HostVectors(engine, task.model)
    values = np.float32([0.0, -0.0, 1e-45, -1e-39, 1.2e-38])
    assert host.extra_vectors()
    pairs = [np.resize(one, task.model.size) for one in np.meshgrid(values, values)]
    for level, one in enumerate(pairs):
        engine.upload(host.stack_vector(level).flat, one)
    host.add_up(Accumulation(1, 1), 0, task.model.size)
    engine.download(host.stack_vector(0).flat, total := np.empty_like(pairs[0]))
    engine.close()
    assert total.tobytes() == (pairs[0] + pairs[1]).tobytes()


@pytest.mark.parametrize(
    ("vectors", "chunks", "expected"), [(1, 1, 1), (1, 2, 1), (2, 1, 2), (2, 2, 1), (7, 1, 8)]
)
def test_sums_take_at_most_half_of_the_free_memory(
    task: Any, vectors: int, chunks: int, expected: int
) -> None:
    engine = copying()
    size = task.model.size
    with mock.patch.object(engine, "free_memory", return_value=4 * size * vectors):
        compute = compute_of(task, engine, gradient_chunks=chunks)
    assert compute.max_subtree == expected
    with mock.patch.object(engine, "empty", wraps=engine.empty) as empty:
        for index in range(expected):
            info = MicrobatchInfo(microbatch=index, subtree=Span(0, expected))
            compute.gradient(task.model.initial_weights(0), 0, 0, 8, np.empty(size, "f4"), info)
    assert empty.call_count == vectors // 2


def test_the_host_adds_for_a_cpu_and_for_a_device_that_flushes_denormals(task: Any) -> None:
    flushing = copying()
    flushing.exact_addition = False
    for engine in (open_engine("numpy"), flushing):
        assert compute_of(task, engine).max_subtree == 1
