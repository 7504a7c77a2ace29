"""JAX baselines for convolutions and training steps, jitted and with XLA's default threading."""

from __future__ import annotations

from typing import Any

import numpy as np

from nodes.builtin.models import Model
from nodes.builtin.models.graph import INPUT_VERTEX
from nodes.builtin.models.layers.convolution import Conv2d
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.elementwise import Gelu
from nodes.builtin.models.layers.interface import BaseLayer
from nodes.builtin.models.layers.merging import ElementwiseMerge, SliceLayer
from nodes.builtin.models.layers.normalization import LayerNorm
from nodes.builtin.models.layers.pooling import Pool2d
from nodes.builtin.models.layers.sequences import Attention, DenseEmbedding, Lstm, PositionEmbedding
from paramserver.errors import ParamserverError
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.harness.timing import LoopWorkload, TimingLoop, Variant, select_fastest
from scripts.benchmarks.suites.kernels.boltzmann import NETWORK, jax_step
from scripts.benchmarks.suites.kernels.networks import (
    CHECKED_STEP,
    LEARNING_RATE,
    MINIBATCHES,
    Floats,
    build_model,
    has_images,
    has_sequences,
    initial_tensors,
    minibatches,
)
from scripts.benchmarks.suites.kernels.problems import Convolution, checksum

FILTERS = {"NCHW": "OIHW", "NHWC": "HWIO"}
"""The filter layout that matches each image layout. XLA's speed depends on the layout."""


class Jax:
    """The JAX module, configured for the CPU."""

    def __init__(self) -> None:
        self.api = load("jax")
        self.api.config.update("jax_platforms", "cpu")
        self.description = f"jax {self.api.__version__}, jitted, default XLA threads"

    def convolve(self, x: Any, w: Any, layout: str, padding: tuple[int, int]) -> Any:
        """Convolve images in ``layout`` with filters in the matching layout."""
        return self.api.lax.conv_general_dilated(
            x,
            w,
            window_strides=(1, 1),
            padding=[(extent, extent) for extent in padding],
            dimension_numbers=(layout, FILTERS[layout], layout),
        )


def images_to_layout(images: Floats, layout: str) -> Floats:
    """Convert images [N, C, H, W] to ``layout``."""
    return np.ascontiguousarray(images.transpose(0, 2, 3, 1)) if layout == "NHWC" else images


def filters_to_layout(filters: Floats, layout: str) -> Floats:
    """Convert filters [O, I, H, W] to the filter layout that matches image layout ``layout``."""
    return np.ascontiguousarray(filters.transpose(2, 3, 1, 0)) if layout == "NHWC" else filters


class Step(LoopWorkload):
    """JAX training steps: one jitted function computes the loss and updates the donated weights."""

    def __init__(self, jax: Jax, *, quick: bool) -> None:
        self._jax = jax
        self._quick = quick

    async def prepare(self, network: str, batch: int) -> Prepared:
        """Build the network and the minibatches, and select the fastest layout."""
        model = build_model(network)
        loss = 0.0

        def build_loop(variant: Variant) -> TimingLoop:
            nonlocal loss
            if network == NETWORK:
                step = jax_step(self._jax.api, model, batch)
            else:
                step = self._step(model, batch, variant.layout)
            loss = [step(number) for number in range(CHECKED_STEP + 1)][-1]
            return TimingLoop(step, MINIBATCHES, quick=self._quick)

        layouts = list(FILTERS) if has_images(model) else [""]
        variant, self.loop = select_fastest(
            [Variant(layout=layout) for layout in layouts], build_loop
        )
        return Prepared(loss, variant=variant.layout)

    def _step(self, model: Model, batch: int, layout: str) -> Any:
        jax = self._jax.api
        shape = model.vertices[0].sources[0].shape
        data = [(x.reshape(batch, *shape), y.reshape(-1)) for x, y in minibatches(model, batch)]
        weights = [
            jax.numpy.asarray(filters_to_layout(tensor, layout) if tensor.ndim == 4 else tensor)
            for tensor in initial_tensors(model)
        ]

        def loss_fn(weights: Any, x: Any, y: Any) -> Any:
            if has_sequences(model):
                outputs = forward_pass(jax, model, weights, x).reshape(len(y), -1)
            else:
                outputs = self._outputs(model, layout, weights, x)
            log_probs = jax.nn.log_softmax(outputs)
            return -jax.numpy.take_along_axis(log_probs, y[:, None], axis=1).mean()

        def update(weights: Any, x: Any, y: Any) -> Any:
            loss, gradients = jax.value_and_grad(loss_fn)(weights, x, y)
            return [
                w - LEARNING_RATE * grad for w, grad in zip(weights, gradients, strict=True)
            ], loss

        jitted = jax.jit(update, donate_argnums=0)

        def step(number: int) -> float:
            nonlocal weights
            weights, loss = jitted(weights, *data[number])
            return float(loss)

        return step

    def _outputs(self, model: Model, layout: str, weights: Any, x: Any) -> Any:
        """Return the logits of a dense or convolutional network."""
        remaining = iter(weights)
        if layout == "NHWC":
            x = x.transpose(0, 2, 3, 1)
        for layer in model.layers:
            if isinstance(layer, Dense):
                if x.ndim > 2:  # the weights expect channels-first order
                    x = x.transpose(0, 3, 1, 2) if layout == "NHWC" else x
                    x = x.reshape(len(x), -1)
                x = x @ next(remaining) + next(remaining)
            elif isinstance(layer, Conv2d):
                x = self._jax.convolve(x, next(remaining), layout, layer.window.padding)
                bias = next(remaining)
                x = x + (bias if layout == "NHWC" else bias[:, None, None])
            elif isinstance(layer, Pool2d):
                x = max_pool(x, layout, layer.window.size)
            if layer.activation == "relu":
                x = self._jax.api.nn.relu(x)
        return x


def max_pool(x: Any, layout: str, size: tuple[int, int]) -> Any:
    """Max-pool over non-overlapping windows whose ``size`` divides the image size.

    Uses a reshape, because XLA's gradient of `reduce_window` is slower on CPUs.
    """
    rows, columns = size
    if layout == "NHWC":
        n, h, w, c = x.shape
        return x.reshape(n, h // rows, rows, w // columns, columns, c).max((2, 4))
    n, c, h, w = x.shape
    return x.reshape(n, c, h // rows, rows, w // columns, columns).max((3, 5))


class Convolve(LoopWorkload):
    """Forward and backward convolutions in JAX."""

    def __init__(self, jax: Jax, *, quick: bool) -> None:
        self._jax = jax
        self._quick = quick

    async def prepare(self, *, backward: str | None = None, **params: Any) -> Prepared:
        """Create the buffer sets and select the fastest layout."""
        problem = Convolution(**params)
        result = 0.0

        def build_loop(variant: Variant) -> TimingLoop:
            nonlocal result
            loop, outputs = self._loop(problem, backward, variant.layout)
            result = checksum(*(np.asarray(array) for array in outputs))
            return loop

        variant, self.loop = select_fastest(
            [Variant(layout=layout) for layout in FILTERS], build_loop
        )
        return Prepared(result, variant=variant.layout)

    def _loop(
        self, problem: Convolution, backward: str | None, layout: str
    ) -> tuple[TimingLoop, Any]:
        """Return the timing loop for a layout, and the outputs for the first buffer set."""
        jax = self._jax.api
        padding = problem.window.padding

        def forward(x: Any, w: Any) -> Any:
            return self._jax.convolve(x, w, layout, padding)

        def run(x: Any, w: Any, grad_output: Any) -> Any:
            if backward is None:
                return [forward(x, w)]
            if backward == "both":
                return jax.vjp(forward, x, w)[1](grad_output)
            return jax.vjp(lambda w: forward(x, w), w)[1](grad_output)

        sets = [
            [
                jax.numpy.asarray(images_to_layout(x, layout)),
                jax.numpy.asarray(filters_to_layout(w, layout)),
                jax.numpy.asarray(images_to_layout(grad_output, layout)),
            ]
            for x, w, grad_output in problem.sets
        ]
        jitted = jax.jit(run)
        results: list[Any] = [None] * len(sets)

        def step(number: int) -> None:
            results[number] = jitted(*sets[number])

        def finish() -> None:
            jax.block_until_ready(results)

        loop = TimingLoop(step, len(sets), quick=self._quick, finish=finish)
        return loop, results[0]


async def convolve(channel: ParentChannel) -> None:
    """Run the JAX baseline of the ``conv`` suite."""
    jax = Jax()
    await channel.serve_requests(jax.description, Convolve(jax, quick=channel.settings["quick"]))


async def step(channel: ParentChannel) -> None:
    """Run the JAX baseline of the ``step`` suite."""
    jax = Jax()
    await channel.serve_requests(jax.description, Step(jax, quick=channel.settings["quick"]))


def forward_pass(jax: Any, model: Model, weights: list[Any], x: Any) -> Any:
    """Return the model's first output for ``x`` [rows, inputs], with ``weights`` in layout order."""
    remaining = iter(weights)
    activations: list[Any] = []
    for vertex in model.vertices:
        inputs = [
            (x if source.vertex == INPUT_VERTEX else activations[source.vertex]).reshape(
                len(x), *source.shape
            )
            for source in vertex.sources
        ]
        params = [next(remaining) for _ in vertex.layer.weights]
        out = _compute(jax, vertex.layer, params, inputs)
        if vertex.layer.activation != "identity":
            out = getattr(jax.nn, vertex.layer.activation)(out)
        activations.append(out)
    return activations[model.heads[0].source.vertex]


def _compute(jax: Any, layer: BaseLayer, params: list[Any], inputs: list[Any]) -> Any:
    """Return a layer's output before its activation."""
    x = inputs[0]
    numpy = jax.numpy
    match layer:
        case Dense():
            return x.reshape(len(x), *layer.outputs[:-1], layer.width) @ params[0] + params[1]
        case DenseEmbedding():
            return params[0][x.astype(int)]
        case PositionEmbedding():
            return x + params[0]
        case LayerNorm():
            mean = x.mean(-1, keepdims=True)
            variance = x.var(-1, keepdims=True)
            return (x - mean) / numpy.sqrt(variance + layer.epsilon) * params[0] + params[1]
        case Gelu():
            return jax.nn.gelu(x, approximate=False)
        case ElementwiseMerge(kind="add"):
            return sum(inputs[1:], x)
        case SliceLayer():
            return jax.lax.slice_in_dim(x, layer.start, layer.stop, axis=layer.axis + 1)
        case Attention() if len(inputs) == 1:
            shape = (len(x), layer.steps, layer.heads, layer.units // layer.heads)
            q, k, v = (part.reshape(shape) for part in numpy.split(x, 3, axis=-1))
            attended = jax.nn.dot_product_attention(q, k, v, is_causal=layer.causal)
            return attended.reshape(len(x), layer.steps, layer.units)
        case Lstm() if len(inputs) == 1:
            return _lstm(jax, layer, params, x)
    raise ParamserverError(f"the JAX baseline does not implement layer {layer}")


def _lstm(jax: Any, layer: Lstm, params: list[Any], x: Any) -> Any:
    w_input, w_hidden, bias = params
    numpy = jax.numpy
    sigmoid = jax.nn.sigmoid

    def step(state: Any, projected: Any) -> Any:
        hidden, cell = state
        i, f, g, o = numpy.split(projected + hidden @ w_hidden, 4, axis=-1)
        cell = sigmoid(f) * cell + sigmoid(i) * numpy.tanh(g)
        hidden = sigmoid(o) * numpy.tanh(cell)
        return (hidden, cell), hidden

    zeros = numpy.zeros((len(x), layer.units), x.dtype)
    projected = (x @ w_input + bias).transpose(1, 0, 2)
    return jax.lax.scan(step, (zeros, zeros), projected)[1].transpose(1, 0, 2)
