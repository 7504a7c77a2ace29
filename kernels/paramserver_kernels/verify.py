"""Compares a device's results with those of the NumPy references, to detect faulty drivers.

`CHECKS` has a small case for every operation. Its sizes are not multiples of any tile size, so that the
kernels' handling of edges is tested.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, get_args

import numpy as np

from paramserver_kernels.codec import encode_sample
from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.engine.arrays import Array, GemmLayout
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.optimizer import OPTIMIZERS, OptimizerSpec, state_count
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.ops import (
    activations,
    attention,
    batch_norm,
    boltzmann,
    embedding,
    grouped_convolution,
    layer_norm,
    losses,
    lstm,
    max_norm,
    merge,
    nonlinearities,
    pooling,
    random,
    recurrent,
    reductions,
    sparse,
    strided,
    vectors,
)
from paramserver_kernels.ops.codecs import CodecName
from paramserver_kernels.reference.engine import NumpyEngine

TOLERANCE = 1e-4
"""The largest error that a check allows, relative to the largest magnitude in the reference's array."""

ROWS = 70
COLUMNS = 33
INNER = 130
BATCH = 5
STEPS = 9
MATRIX = (ROWS, COLUMNS)
ROW = (COLUMNS,)
IMAGES = (BATCH, 6, 13, 11)
MATMUL_SHAPES = {
    "": (ROWS, COLUMNS, INNER),
    ", deep": (STEPS, COLUMNS, 530),
    ", medium": (370, 330, 19),
    ", large": (710, 650, 19),
}
"""(M, N, K) by the suffix of the check's name. A GPU has another kernel for each of these shapes."""
WINDOW = SlidingWindow((3, 3), (2, 2), (1, 1))
POSITIONS = (7, 6)
RNG = random.rng_state(7, 11, 13)
LABELS = np.arange(ROWS, dtype=np.int32) % COLUMNS
PROBABILITIES = np.random.default_rng(7).dirichlet(np.ones(COLUMNS), ROWS).astype(np.float32)


def relative_error(
    got: np.ndarray, expected: np.ndarray, floor: float = 0.0, *, order: float = 2
) -> float:
    """Return ``norm(got - expected) / max(norm(expected), floor)``.

    `order` selects the norm, as in `numpy.linalg.norm`. Elements for which the reference is NaN or
    infinite are ignored. Any other such element in `got` makes the error infinite.
    """
    finite = np.isfinite(expected)
    got = got[finite].astype(np.float64)
    expected = expected[finite].astype(np.float64)
    if not np.isfinite(got).all():
        return math.inf
    if not expected.size:  # before version 2.3, NumPy has no maximum norm of an empty array
        return 0.0
    error, norm = (float(np.linalg.norm(one, order)) for one in (got - expected, expected))
    return error / max(norm, floor, 1e-30)


def check(engine: Engine, name: str) -> float:
    """Run one of `CHECKS` on an engine and in NumPy, and return the largest relative error.

    Raises:
        DeviceError: The device fails, or cannot compile a kernel.
    """
    results = []
    for case in (_Case(engine), _Case(NumpyEngine(numpy_device()))):
        CHECKS[name](case)
        results.append(case.download())
    return max(relative_error(*pair, order=math.inf) for pair in zip(*results, strict=True))


class _Case:
    """Creates the arrays of a check, with the same values on every engine.

    All of these arrays are compared afterward, so a check need not say which of them are outputs.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._rng = np.random.default_rng(7)
        self._arrays: list[Array] = []

    def array(self, values: tuple[int, ...] | np.ndarray) -> Array:
        """Upload `values` to a new device array. If `values` is a shape, the array is random."""
        if isinstance(values, tuple):
            values = self._rng.standard_normal(values, np.float32) / 2
        array = self.engine.empty(values.shape, values.dtype.type)
        self._arrays.append(array)
        self.engine.upload(array, values)
        self.engine.wait()
        return array

    def arrays(self, *values: tuple[int, ...] | np.ndarray) -> list[Array]:
        return [self.array(one) for one in values]

    def scratch(self, *shape: int) -> Array:
        """Return an array that is not compared, because each engine may use it in its own way."""
        return self.engine.empty(shape)

    def call(self, function: Callable[..., object], *arguments: Any, **options: Any) -> None:
        """Call an operation, after converting its shape and NumPy arguments to device arrays."""

        def convert(one: Any) -> Any:
            if isinstance(one, list):
                return [convert(item) for item in one]
            return self.array(one) if type(one) in (tuple, np.ndarray) else one

        function(self.engine, *map(convert, arguments), **options)

    def download(self) -> list[np.ndarray]:
        hosts = [np.empty(array.shape, array.dtype) for array in self._arrays]
        for array, host in zip(self._arrays, hosts, strict=True):
            self.engine.download(array, host)
        self.engine.wait()
        return hosts


Check = Callable[[_Case], None]


def _call(function: Callable[..., object], *arguments: Any, **options: Any) -> dict[str, Check]:
    """Return an entry of `CHECKS` that calls one operation, and is named after it.

    `_Case.call` describes the arguments.
    """
    return {function.__name__: lambda case: case.call(function, *arguments, **options)}


def _matmul(layout: GemmLayout, shape: tuple[int, int, int], case: _Case) -> None:
    m, n, k = shape
    a = case.array((k, m) if layout == "tn" else (m, k))
    b = case.array((n, k) if layout == "nt" else (k, n))
    case.engine.matmul(a, b, case.array((m, n)), layout=layout, column_sums=case.array((n,)))
    case.engine.matmul(a, b, case.array((m, n)), Epilogue(case.array((n,)), "tanh"), layout=layout)


def _convolution(channels: int, case: _Case) -> None:
    window = SlidingWindow((3, 3), padding=(1, 1))
    filters = 2 * channels
    engine = case.engine
    shapes = (BATCH, channels, 13, 11), (filters, channels, 3, 3), (BATCH, filters, 13, 11)
    x, weights, out = case.arrays(*shapes)
    grad_x, grad_weights, grad_out = case.arrays(*shapes)
    engine.convolve(x, weights, out, window, Epilogue(case.array((filters,)), "relu"))
    engine.convolve_backward_data(grad_out, weights, grad_x, window)
    grad_bias = case.array((filters,))
    engine.convolve_backward_filter(x, grad_out, grad_weights, window, grad_bias=grad_bias)


def _grouped_convolution(case: _Case) -> None:
    weights = (4, 3, 3, 3)
    out = (BATCH, 4, *POSITIONS)
    case.call(grouped_convolution.grouped_convolve, IMAGES, weights, (4,), out, WINDOW)
    case.call(grouped_convolution.grouped_convolve_backward_data, out, weights, IMAGES, WINDOW)
    case.call(grouped_convolution.grouped_convolve_backward_filter, IMAGES, out, weights, WINDOW)


def _pooling(kind: str, case: _Case) -> None:
    out = (*IMAGES[:2], *POSITIONS)
    case.call(pooling.pool, kind, IMAGES, out, WINDOW)
    case.call(pooling.pool_gradient, kind, out, IMAGES, IMAGES, WINDOW)


def _loss(loss: losses.Loss, case: _Case) -> None:
    arrays = MATRIX, LABELS if loss.labeled else PROBABILITIES, MATRIX, (2,)
    weights = case.array(PROBABILITIES[0]) if loss.labeled else None
    call = partial(
        loss, class_weights=weights, sample_weights=case.array(PROBABILITIES[:, 0].copy())
    )
    case.call(call, *arrays, losses.workspace(case.engine, ROWS))


def _batch_norm(shape: tuple[int, ...], case: _Case) -> None:
    channels = shape[1:2]
    work = case.scratch(2, *shape[:2])
    x, gain, moments = case.arrays(shape, channels, (2, *channels))
    running = PROBABILITIES[:2, : shape[1]].copy()
    case.call(batch_norm.batch_norm, x, gain, channels, shape, moments, work)
    case.call(batch_norm.running_stats_update, running, moments, moments.shape, shape=shape)
    case.call(batch_norm.batch_norm_gradient, shape, x, gain, moments, work, shape, *[channels] * 2)
    work = case.scratch(*moments.shape)
    case.call(batch_norm.batch_norm_inference, x, gain, channels, running, shape, work)


def _layer_norm(case: _Case) -> None:
    x, gain, moments = case.arrays(MATRIX, ROW, (2, ROWS))
    case.call(layer_norm.layer_norm, x, gain, ROW, MATRIX, moments)
    case.call(layer_norm.layer_norm_gradient, MATRIX, x, gain, moments, MATRIX, ROW, ROW)


def _attention(case: _Case) -> None:
    qkv, out = case.arrays((BATCH, ROWS, 3 * 48), (BATCH, ROWS, 48))
    arrays = qkv, out, case.scratch(attention.attention_saved_size(BATCH, ROWS, 2))
    for causal in (False, True):
        case.call(attention.attention, *arrays, heads=2, causal=causal)
        gradient = attention.attention_gradient
        case.call(gradient, out.shape, *arrays, qkv.shape, heads=2, causal=causal)


def _lstm(units: int, case: _Case) -> None:
    shapes = (COLUMNS, 4 * units), (units, 4 * units), (4 * units,)
    weights, gradients = (lstm.LstmWeights(*case.arrays(*shapes)) for _ in range(2))
    x = case.array((BATCH, STEPS, COLUMNS))
    out = (BATCH, STEPS, units)
    saved = case.scratch(lstm.lstm_saved_size(BATCH, STEPS, units))
    work = case.scratch(lstm.lstm_workspace_size(BATCH, units))
    case.call(lstm.lstm, weights, x, out, saved, work)
    grad_x = case.array(x.shape)
    case.call(lstm.lstm_gradient, weights, out, x, saved, work, gradients, grad_input=grad_x)


def _recurrent(cell: recurrent.Cell, case: _Case) -> None:
    units = 7
    x = (BATCH, STEPS, COLUMNS)
    weights, gradients = (case.arrays(*cell.weight_shapes(COLUMNS, units)) for _ in range(2))
    saved = case.scratch(cell.saved_size(*x, units))
    out = (BATCH, STEPS, units)
    work = case.scratch(recurrent.recurrent_workspace_size(BATCH, STEPS, units))
    case.call(recurrent.recurrent, cell, weights, x, out, saved, work)
    backward = partial(recurrent.recurrent_gradient, grad_input=case.array(x))
    case.call(backward, cell, weights, out, saved, work, gradients)


def _sparse(case: _Case) -> None:
    indptr = np.array([0, 3, 3, 30, 31, ROWS], np.int32)
    used = np.array([COLUMNS], np.int32)
    bags = sparse.Bags(*case.arrays(indptr, LABELS, (ROWS,), used))
    spec = sparse.BagSpec(2, 3)
    out = (BATCH, 2)
    vectors = (BATCH, STEPS, 2, 3)
    table, sums = case.arrays((COLUMNS, spec.columns), (BATCH, 6))
    case.call(sparse.embedding_bag, spec, bags, table, out, bias=case.array((2,)), sums=sums)
    gradients = {"grad_bias": case.array((2,)), "sums": sums}
    case.call(sparse.embedding_bag_gradient, spec, bags, table, out, table.shape, **gradients)
    case.call(sparse.sparse_embedding, bags, table, (BATCH, STEPS, spec.columns))
    case.call(sparse.sparse_embedding_gradient, bags, (BATCH, STEPS, spec.columns), table.shape)
    case.call(sparse.interactions, vectors, out)
    case.call(sparse.interactions_gradient, vectors, out, vectors)


def _clip_norm(case: _Case) -> None:
    case.call(vectors.clip_norm, MATRIX, 0.1, reductions.workspace(case.engine, ROWS * COLUMNS))


def _clip_step(case: _Case) -> None:
    gate = np.array([0.25, 4, *[0] * 14, 9], np.float32)
    square = np.ones(1, np.float32)
    for slot in range(2):  # below the limit, and above it
        case.call(vectors.clip_step, MATRIX, MATRIX, square, gate, slot, 3, 1.0, 0.25)


def _optimizer(name: str, case: _Case) -> None:
    state = [case.array(PROBABILITIES) for _ in range(state_count(name))]
    weights, out, gradient = case.arrays(MATRIX, MATRIX, MATRIX)
    optimizer = case.engine.optimizer(OptimizerSpec(name))
    optimizer(weights, out, gradient, state, scale=0.5, rate=0.1, step=2)


def _codec(name: CodecName, case: _Case) -> None:
    launch = None
    if case.engine.info.type != "numpy":
        from paramserver_kernels.opencl.operations import HostOperations  # needs pyopencl

        launch = HostOperations(case.engine.info)
    for content in encode_sample(launch, name):  # as bytes, because they must be bit-identical
        case.array(np.frombuffer(content, np.uint8).astype(np.float32))


_SILU = nonlinearities.Nonlinearity("silu")
_VIEW = strided.View((COLUMNS, ROWS), (1, COLUMNS))
_IDS = LABELS.astype(np.float32)
_BITS = (PROBABILITIES > 1 / COLUMNS).astype(np.float32)
_LOSSES = [one for one in vars(losses).values() if isinstance(one, losses.Loss)]

BASIC_CHECKS = (
    *("dropout", "matmul nn", "matmul tn", "matmul nt", "column_sum"),
    *("softmax_cross_entropy", "mean_squared_error"),
)
"""The checks of the kernels that nearly every model uses."""

CHECKS: dict[str, Check] = {
    **{
        f"matmul {layout}{suffix}": partial(_matmul, layout, shape)
        for suffix, shape in MATMUL_SHAPES.items()
        for layout in get_args(GemmLayout)
    },
    **{f"convolution of {n} channels": partial(_convolution, n) for n in (3, 12, 44)},
    "grouped_convolution": _grouped_convolution,
    **{f"{kind}_pool": partial(_pooling, kind) for kind in ("max", "mean")},
    **{loss.operation.name: partial(_loss, loss) for loss in _LOSSES},
    **{f"batch_norm {len(shape)}-D": partial(_batch_norm, shape) for shape in (MATRIX, IMAGES)},
    "layer_norm": _layer_norm,
    "attention": _attention,
    **{f"lstm of {units} units": partial(_lstm, units) for units in (7, 32)},
    "rnn": partial(_recurrent, recurrent.Cell("rnn")),
    "gru": partial(_recurrent, recurrent.Cell("gru")),
    "gru without reset_after": partial(_recurrent, recurrent.Cell("gru", reset_after=False)),
    "sparse layers": _sparse,
    **_call(embedding.embedding, (COLUMNS, INNER), _IDS, (ROWS, INNER)),
    **_call(embedding.embedding_gradient, (ROWS, INNER), _IDS, (COLUMNS, INNER)),
    **_call(activations.activate, "tanh", MATRIX, MATRIX),
    **_call(activations.activate_gradient, "tanh", MATRIX, MATRIX, MATRIX),
    **_call(activations.gelu, MATRIX, MATRIX),
    **_call(activations.gelu_gradient, MATRIX, MATRIX, MATRIX),
    **_call(activations.softmax, MATRIX, MATRIX),
    **_call(nonlinearities.softmax_gradient, MATRIX, PROBABILITIES, MATRIX),
    **_call(nonlinearities.nonlinearity, _SILU, MATRIX, MATRIX),
    **_call(nonlinearities.nonlinearity_gradient, _SILU, MATRIX, MATRIX, MATRIX),
    **_call(nonlinearities.any_differs, _BITS[:, :2].copy(), 0.0, (ROWS,)),
    **_call(max_norm.max_norm, MATRIX, MATRIX, limit=4.0),
    **_call(max_norm.max_norm_gradient, MATRIX, MATRIX, MATRIX, limit=4.0),
    **_call(merge.combine, "multiply", [MATRIX] * 3, MATRIX),
    **_call(merge.combine_gradient, "multiply", MATRIX, [MATRIX] * 3, 1, MATRIX),
    **_call(merge.copy_columns, MATRIX, (ROWS, INNER), 5),
    **_call(merge.transpose, (BATCH, ROWS, COLUMNS), (BATCH, COLUMNS, ROWS)),
    **_call(merge.l2_normalize, MATRIX, MATRIX),
    **_call(merge.l2_normalize_gradient, MATRIX, MATRIX, MATRIX),
    **_call(merge.distance, MATRIX, MATRIX, (ROWS, 1)),
    **_call(merge.distance_gradient, (ROWS, 1), MATRIX, MATRIX, MATRIX),
    **_call(strided.gather, MATRIX, _VIEW, MATRIX),
    **_call(strided.scatter, MATRIX, _VIEW, MATRIX),
    **_call(random.dropout, MATRIX, MATRIX, RNG, rate=0.5, stream_id=17),
    **_call(random.masking_noise, MATRIX, MATRIX, RNG, rate=0.5, stream_id=17),
    **_call(random.bernoulli, PROBABILITIES, MATRIX, RNG, stream_id=17),
    **_call(random.gaussian, MATRIX, MATRIX, RNG, stream_id=17),
    **_call(random.noisy_relu, MATRIX, MATRIX, RNG, stream_id=17),
    **_call(random.truncated_exponential, MATRIX, MATRIX, RNG, stream_id=17),
    **_call(random.truncated_exponential_mean, MATRIX, MATRIX),
    **_call(random.sample_class, PROBABILITIES, MATRIX, RNG, stream_id=17),
    **_call(boltzmann.binarize, MATRIX, MATRIX),
    **_call(boltzmann.pseudo_likelihood, _BITS, (ROWS, 7), (COLUMNS, 7), ROW, RNG, (ROWS,)),
    **_call(reductions.column_sum, MATRIX, ROW),
    **_call(vectors.fill, MATRIX, 0.5),
    **_call(vectors.difference, MATRIX, MATRIX, MATRIX),
    **_call(vectors.add_row, MATRIX, ROW, MATRIX),
    **_call(vectors.affine, MATRIX, MATRIX, scale=2.0, shift=1.0, accumulate=True),
    **_call(vectors.clip_value, MATRIX, 0.1),
    "clip_norm": _clip_norm,
    "clip_step": _clip_step,
    **{f"optimizer {name}": partial(_optimizer, name) for name in OPTIMIZERS},
    **{f"codec {name}": partial(_codec, name) for name in get_args(CodecName)},
}
"""Every check, by name. The check of a layer covers its forward and backward passes."""
