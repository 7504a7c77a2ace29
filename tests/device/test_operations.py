"""Results are deterministic and bit-identical for any number of compute units."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest

from paramserver_kernels.device.discovery import devices
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import (
    activations,
    attention,
    batch_norm,
    embedding,
    layer_norm,
    losses,
    lstm,
    pooling,
    random,
    reductions,
    vectors,
)
from tests.device.arrays import batch_sums, get, normal, put
from tests.harness.devices import ONE_QUEUE, without_inline_queue

KINDS: tuple[pooling.Pooling, ...] = ("max", "mean")
SHAPE = (301, 83)
PLANES = (19, 7, 13, 11)
MANY_PLANES = (19, 31, 13, 11)


@pytest.fixture(
    scope="module",
    params=[
        f"cpu {ONE_QUEUE}",
        pytest.param("cpu", marks=pytest.mark.system),
        pytest.param("cpu with the kernels for GPUs", marks=pytest.mark.long),
    ],
)
def engines(request: pytest.FixtureRequest) -> Iterator[list[OpenCLEngine]]:
    results = next((info for info in devices() if info.type == "cpu"), None)
    if results is None:
        pytest.skip("no OpenCL CPU device on this host")
    kind = "gpu" if "GPUs" in request.param else "cpu"
    with without_inline_queue() if ONE_QUEUE in request.param else nullcontext():
        opened = [OpenCLEngine(replace(results, compute_units=n, type=kind)) for n in (1, 3, 1000)]
    yield opened
    for engine in opened:
        engine.close()


def run_losses(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    output = put(engine, normal(1, *SHAPE))
    labels = np.arange(SHAPE[0], dtype=np.int32) % SHAPE[1]
    target = put(engine, np.abs(normal(2, *SHAPE)))
    results = []
    for loss, by in (
        (losses.softmax_cross_entropy, put(engine, labels)),
        (losses.binary_cross_entropy, target),
        (losses.mean_squared_error, target),
    ):
        grad_output = make(*SHAPE)
        stats = make(2)
        loss(engine, output, by, grad_output, stats, losses.workspace(engine, SHAPE[0]))
        results += [grad_output, stats]
    return results


def run_rows(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    x = put(engine, normal(1, *SHAPE))
    results = [make(*SHAPE) for _ in range(3)]
    activations.softmax(engine, x, results[0])
    activations.gelu(engine, x, results[1])
    activations.gelu_gradient(engine, x, x, results[2])
    for name in ("tanh", "sigmoid", "elu", "softplus"):
        results.append(make(*SHAPE))
        activations.activate(engine, name, x, results[-1])
    return results


def run_normalize(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    results = []
    for shape in (SHAPE, PLANES):
        x = put(engine, normal(1, *shape))
        channels = shape[1]
        gain = put(engine, normal(2, channels))
        bias = put(engine, normal(3, channels))
        out = make(*shape)
        moments = make(2, channels)
        running = make(2, channels)
        before = put(engine, normal(4, 2, channels))
        sums = batch_sums(engine, shape)
        by = [make(channels), make(channels)]
        batch_norm.batch_norm(engine, x, gain, bias, out, moments, sums)
        batch_norm.running_stats_update(engine, before, moments, running, shape)
        grad_input = make(*shape)
        batch_norm.batch_norm_gradient(engine, out, x, gain, moments, sums, grad_input, *by)
        results += [out, moments, running, grad_input, *by]
    rows = make(2, SHAPE[0])
    layer_grads = [make(*SHAPE), make(SHAPE[1]), make(SHAPE[1])]
    x = put(engine, normal(1, *SHAPE))
    out = make(*SHAPE)
    gain = put(engine, normal(2, SHAPE[1]))
    layer_norm.layer_norm(engine, x, gain, gain, out, rows)
    layer_norm.layer_norm_gradient(engine, out, x, gain, rows, *layer_grads)
    return [*results, out, rows, *layer_grads]


def run_random(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    x = put(engine, np.abs(normal(1, *SHAPE)) % 1)
    at = put(engine, random.rng_state(1, 2, 3))
    results = [make(*SHAPE) for _ in range(7)]
    random.dropout(engine, x, results[0], at, rate=0.3, stream_id=16)
    random.masking_noise(engine, x, results[1], at, rate=0.3, stream_id=17)
    random.bernoulli(engine, x, results[2], at, stream_id=18)
    random.gaussian(engine, x, results[3], at, stream_id=19)
    random.noisy_relu(engine, x, results[4], at, stream_id=20)
    random.sample_class(engine, x, results[5], at, stream_id=21)
    random.truncated_exponential(engine, x, results[6], at, stream_id=22)
    return results


def run_reductions(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    x = put(engine, normal(1, *SHAPE))
    results = [make(SHAPE[1])]
    reductions.column_sum(engine, x, results[0])
    vectors.clip_norm(engine, x, 0.1, reductions.workspace(engine, SHAPE[0] * SHAPE[1]))
    return [*results, x]


def run_images(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    results = []
    for planes, filters, window in (
        (MANY_PLANES, 88, SlidingWindow((3, 3), padding=(1, 1))),
        (MANY_PLANES, 88, SlidingWindow((3, 2), (2, 1), (1, 1))),
        (PLANES, 10, SlidingWindow((3, 3))),
        (PLANES, 10, SlidingWindow((3, 2), (2, 1), (1, 1))),
    ):
        x = put(engine, normal(1, *planes))
        weights = put(engine, normal(2, filters, planes[1], *window.size))
        small = (planes[0], filters, *window.output_size(planes[2:]))
        grad_output = put(engine, normal(3, *small))
        out = make(*small)
        grad_x = make(*planes)
        grad_weights = make(*weights.shape)
        grad_bias = make(filters)
        engine.convolve(x, weights, out, window)
        engine.convolve_backward_data(grad_output, weights, grad_x, window)
        engine.convolve_backward_filter(x, grad_output, grad_weights, window, grad_bias=grad_bias)
        results += [out, grad_x, grad_weights, grad_bias]
    halves = SlidingWindow((2, 2), (2, 2))
    fewer = (*PLANES[:2], *(side // 2 for side in PLANES[2:]))
    for kind in KINDS:
        out = make(*fewer)
        grad_input = make(*PLANES)
        pooling.pool(engine, kind, x, out, halves)
        pooling.pool_gradient(engine, kind, out, x, grad_input, halves)
        results += [out, grad_input]
    return results


def run_sequences(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    batch = 7
    steps = 70
    units = 45
    ids = put(engine, (np.arange(batch * steps) * 7 % 40).astype(np.float32))
    grad_output = put(engine, normal(1, batch * steps, units))
    grad_table = make(50, units)
    embedding.embedding_gradient(engine, grad_output, ids, grad_table)

    out = make(batch, steps, units)
    grad_qkv = make(batch, steps, 3 * units)
    qkv = put(engine, normal(2, *grad_qkv.shape))
    saved = make(batch * 3 * steps)
    attention.attention(engine, qkv, out, saved, heads=3, causal=True)
    attention.attention_gradient(engine, out, qkv, out, saved, grad_qkv, heads=3, causal=True)
    return [grad_table, out, grad_qkv]


def run_lstm(engine: Engine, make: Callable[..., Array]) -> list[Array]:
    batch = 67
    steps = 2
    inputs = 20
    units = 45
    shapes = ((inputs, 4 * units), (units, 4 * units), (4 * units,))
    weights = lstm.LstmWeights(*(put(engine, normal(1, *shape)) for shape in shapes))
    gradients = lstm.LstmWeights(*(make(*shape) for shape in shapes))
    x = put(engine, normal(4, batch, steps, inputs))
    out = make(batch, steps, units)
    saved = make(lstm.lstm_saved_size(batch, steps, units))
    scratch = make(lstm.lstm_workspace_size(batch, units))
    lstm.lstm(engine, weights, x, out, saved, scratch)
    lstm.lstm_gradient(engine, weights, out, x, saved, scratch, gradients)
    return [out, *vars(gradients).values()]


@pytest.mark.parametrize(
    "family",
    [
        *(run_losses, run_rows, run_normalize, run_random, run_reductions),
        *(
            pytest.param(family, marks=pytest.mark.heavy)
            for family in (run_images, run_sequences, run_lstm)
        ),
    ],
)
def test_results_are_independent_of_compute_unit_count(
    engines: list[OpenCLEngine], family: Callable[..., list[Array]]
) -> None:
    seen = []
    for engine in (*engines, engines[0]):
        arrays = family(engine, lambda *shape, on=engine: on.empty(shape))
        seen.append([get(engine, array) for array in arrays])
    for others in seen[1:]:
        for index, (one, other) in enumerate(zip(seen[0], others, strict=True)):
            np.testing.assert_array_equal(one, other, err_msg=str(index))
