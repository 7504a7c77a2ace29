"""Dropout, noise and sampling with the counter-based generator Philox4x32-10 (Salmon et al., SC11).

A random number must depend only on the run's seed, the epoch, the example's position in the epoch, the
column and `stream_id`. It must not depend on the worker, on the other examples in the array, or on what
was drawn earlier. A generator with a running state would give an example different numbers whenever the
scheduler assigned it to another worker, or a run resumed from a checkpoint, and BSP results would not
be reproducible. Philox has no such state. It is a pure function of a key, which is the seed, and of a
counter, which is made of the other four values.

For example, take seed 7, epoch 3, and a dropout layer with stream 18. Worker A computes the positions
128 to 191 in one pass, so the example at position 168 is its row 40. Worker B computes only the
positions 160 to 191, so the same example is its row 8. For column 5, both evaluate the counter (5 // 4,
168, 3, 18) and take word 5 % 4 of the result, which gives 0.342. At a rate of 0.5, both drop that
element. The backward pass evaluates the same counter again, so no mask is stored.

The operations share these arguments:

- `rng_state` is an int32[4] array with the result of the function `rng_state`. It lives in device
  memory, so each replay of a recorded step (`Engine.recording`) can draw different numbers.
- `stream_id` is a 32-bit ID that gives each use within a step an independent random stream.
- `out` is as large as the input [rows, ...], which it may alias. A NaN in the input propagates to it.
"""

from collections.abc import Callable

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_dtype, check_same_size, check_shapes
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.engine.philox import philox4x32
from paramserver_kernels.errors import KernelError

GRAIN = 512
"""Minimum Philox blocks (of four numbers) per work-item on a CPU."""

_MASK = 0xFFFFFFFF


def rng_state(seed: int, epoch: int, position: int) -> np.ndarray:
    """Pack the generator state for one minibatch, to be uploaded before the step.

    Args:
        seed: The run's 64-bit seed.
        epoch: The epoch or step number; only the low 32 bits are used.
        position: Index of the minibatch's first row in the epoch; only the low 32 bits are used.

    Returns:
        int32[4].
    """
    words = (seed, seed >> 32, epoch, position)
    return np.array([word & _MASK for word in words], np.uint32).view(np.int32)


def dropout(
    engine: Engine, x: Array, out: Array, rng_state: Array, *, rate: float, stream_id: int
) -> None:
    """Zero each element with probability `rate` and scale the others by 1 / (1 - rate).

    For the backward pass, call it on the output gradient with the same `rng_state` and `stream_id`.
    A dropped infinity becomes NaN. Source: Srivastava et al. 2014, "Dropout" (inverted dropout).
    """
    _check_rate("dropout", rate)
    _run(engine, DROPOUT, x, out, rng_state, stream_id, rate, 1 / (1 - rate))


def masking_noise(
    engine: Engine, x: Array, out: Array, rng_state: Array, *, rate: float, stream_id: int
) -> None:
    """Zero each element with probability `rate`, without rescaling the others.

    Source: Vincent et al. 2010, "Stacked denoising autoencoders", section 3.3.
    """
    _check_rate("masking_noise", rate)
    _run(engine, DROPOUT, x, out, rng_state, stream_id, rate, 1.0)


def bernoulli(
    engine: Engine, probabilities: Array, out: Array, rng_state: Array, *, stream_id: int
) -> None:
    """Set each element of `out` to 1 with the given probability, and to 0 otherwise.

    Probabilities have a resolution of 2^-23.
    """
    _run(engine, BERNOULLI, probabilities, out, rng_state, stream_id)


def gaussian(engine: Engine, mean: Array, out: Array, rng_state: Array, *, stream_id: int) -> None:
    """Compute `out = mean + n` with standard normal noise n, where |n| <= 5.3."""
    _run(engine, GAUSSIAN, mean, out, rng_state, stream_id, scale=1.0)


def noisy_relu(engine: Engine, x: Array, out: Array, rng_state: Array, *, stream_id: int) -> None:
    """Sample noisy ReLU units: `out = max(0, x + n)` with n ~ N(0, sigmoid(x)).

    Source: Nair and Hinton 2010, "Rectified linear units improve restricted Boltzmann machines".
    """
    _run(engine, NOISY_RELU, x, out, rng_state, stream_id)


def truncated_exponential(
    engine: Engine, x: Array, out: Array, rng_state: Array, *, stream_id: int
) -> None:
    """Sample v in [0, 1] from the truncated exponential density proportional to exp(x * v).

    Source: Bengio et al. 2007, "Greedy layer-wise training of deep networks", section 3.
    """
    _run(engine, TRUNCATED_EXPONENTIAL, x, out, rng_state, stream_id)


def truncated_exponential_mean(engine: Engine, x: Array, out: Array) -> None:
    """Compute the mean of the distribution that `truncated_exponential` samples, elementwise."""
    size = check_same_size("truncated_exponential_mean", x, out)
    engine.run(TRUNCATED_EXPONENTIAL_MEAN, (x, out), items=size, grain=GRAIN)


def sample_class(
    engine: Engine, probabilities: Array, out: Array, rng_state: Array, *, stream_id: int
) -> None:
    """Draw a one-hot categorical sample from each row of probabilities[rows, C].

    The probabilities need not be normalized.
    """
    columns = _check("sample_class", probabilities, out, rng_state, stream_id)
    if len(probabilities.shape) != 2:
        raise KernelError(f"sample_class: expected a matrix, got {list(probabilities.shape)}")
    rows = probabilities.shape[0]
    grain = max(1, 4 * GRAIN // columns)
    arrays = (probabilities, out, rng_state)
    engine.run(SAMPLE_CLASS, arrays, (columns, stream_id), items=rows, grain=grain)


def _run(
    engine: Engine,
    operation: Operation,
    x: Array,
    out: Array,
    rng_state: Array,
    stream_id: int,
    rate: float = 0.0,
    scale: float = 0.0,
) -> None:
    columns = _check(operation.name, x, out, rng_state, stream_id)
    blocks = x.shape[0] * -(-columns // 4)
    scalars = (columns, stream_id, rate, scale)
    engine.run(operation, (x, out, rng_state), scalars, items=blocks, grain=GRAIN)


def _check(op_name: str, x: Array, out: Array, rng_state: Array, stream_id: int) -> int:
    """Validate the arguments, and return the number of elements per row."""
    if not x.shape or 0 in x.shape:
        raise KernelError(f"{op_name}: expected a non-empty array, got {list(x.shape)}")
    check_same_size(op_name, x, out)
    check_shapes(f"{op_name}'s rng_state", (rng_state, (4,)))
    check_dtype(f"{op_name}'s rng_state", rng_state, np.int32)
    columns = x.size // x.shape[0]
    if columns >= 1 << 31:
        raise KernelError(f"{op_name}: rows must have fewer than 2^31 elements, got {columns}")
    if not 0 <= stream_id <= _MASK:
        raise KernelError(f"{op_name}: stream_id must fit in uint32, got {stream_id}")
    return columns


def _check_rate(op_name: str, rate: float) -> None:
    if not 0 <= rate < 1:
        raise KernelError(f"{op_name}: rate must be in [0, 1), got {rate}")


def uniforms(rng_state: np.ndarray, rows: int, columns: int, stream_id: int) -> np.ndarray:
    """Return the uniform numbers in (0, 1) that the kernels draw, as float32[rows, columns]."""
    low, high, epoch, position = (int(word) for word in rng_state.view(np.uint32))
    counters = np.empty((rows, -(-columns // 4), 4), np.uint32)
    counters[..., 0] = np.arange(counters.shape[1])
    counters[..., 1] = (np.arange(rows)[:, None] + position) & _MASK
    counters[..., 2] = epoch
    counters[..., 3] = stream_id
    words = philox4x32(counters.reshape(-1, 4), (low, high)).reshape(rows, -1)[:, :columns]
    drawn: np.ndarray = ((words >> np.uint32(9)) + np.float32(0.5)).astype(np.float32)
    drawn *= np.float32(2.0**-23)
    return drawn


def _elementwise_sampler(
    name: str, function: Callable[[np.ndarray, np.ndarray, np.float32, np.float32], np.ndarray]
) -> Operation:
    """Create an `Operation` whose reference computes `function(x, uniform, rate, scale)`."""

    def reference(
        x: np.ndarray,
        out: np.ndarray,
        rng_state: np.ndarray,
        columns: int,
        stream_id: int,
        rate: float,
        scale: float,
    ) -> None:
        rows = x.reshape(-1, columns)
        u = uniforms(rng_state, *rows.shape, stream_id).astype(x.dtype)
        with np.errstate(all="ignore"):
            result = function(rows, u, np.float32(rate), x.dtype.type(scale))
        out.reshape(-1)[...] = result.reshape(-1)

    types = (np.uint32, np.uint32, np.float32, np.float32)
    return Operation(name, "random.cl", types, reference)


def _dropout(x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    kept: np.ndarray = x * np.where(u < rate, x.dtype.type(0), scale)
    return kept


def _bernoulli(p: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    result: np.ndarray = (u < p) + (p - p)
    return result


_ERFINV_CENTRAL = (
    2.81022636e-08, 3.43273939e-07, -3.5233877e-06, -4.39150654e-06, 0.00021858087,
    -0.00125372503, -0.00417768164, 0.246640727, 1.50140941,
)  # fmt: skip
_ERFINV_TAIL = (
    -0.000200214257, 0.000100950558, 0.00134934322, -0.00367342844, 0.00573950773,
    -0.0076224613, 0.00943887047, 1.00167406, 2.83297682,
)  # fmt: skip


def _quantiles(u: np.ndarray) -> np.ndarray:
    """Return the inverse standard normal CDF at u, with the same approximation as random.cl."""
    w = -np.log(4 * u * (1 - u))
    near = np.polyval(_ERFINV_CENTRAL, w - 2.5)
    tail = np.polyval(_ERFINV_TAIL, np.sqrt(w) - 3)
    result: np.ndarray = np.where(w < 5, near, tail) * (2 * u - 1) * np.sqrt(2)
    return result


def _gaussian(x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    result: np.ndarray = x + _quantiles(u) * scale
    return result


def _noisy_relu(x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    result: np.ndarray = np.maximum(x + np.sqrt(1 / (1 + np.exp(-x))) * _quantiles(u), 0)
    return result


def _truncated_exponential(
    x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32
) -> np.ndarray:
    slope = -np.abs(x)
    quantile = np.where(x > 0, 1 - u, u)
    near = quantile + quantile * (1 - quantile) * slope / 2
    exact = np.minimum(np.log1p(quantile * np.expm1(slope)) / slope, 1)
    v = np.where(slope > -1e-3, near, exact)
    result: np.ndarray = np.where(x > 0, 1 - v, v)
    return result


def sample_class_reference(
    p: np.ndarray, out: np.ndarray, rng_state: np.ndarray, columns: int, stream_id: int
) -> None:
    """Sample by inverse CDF: pick the first column whose cumulative sum exceeds u * total."""
    sums = np.add.accumulate(p, axis=1)
    total = sums[:, -1:]
    above = sums > uniforms(rng_state, len(p), 1, stream_id) * total
    above[:, 1:] &= ~above[:, :-1]
    out[...] = above + (total - total)


def truncated_exponential_mean_reference(x: np.ndarray, out: np.ndarray) -> None:
    """Compute the truncated exponential's mean in closed form, or by its Taylor series near 0."""
    a = x.reshape(-1)
    with np.errstate(all="ignore"):
        near = a / 12 - a**3 / 720 + a**5 / 30240
        exact = 0.5 / np.tanh(a / 2) - 1 / a
    out.reshape(-1)[...] = 0.5 + np.where(np.abs(a) < 0.5, near, exact)


DROPOUT = _elementwise_sampler("dropout", _dropout)
BERNOULLI = _elementwise_sampler("bernoulli", _bernoulli)
GAUSSIAN = _elementwise_sampler("gaussian", _gaussian)
NOISY_RELU = _elementwise_sampler("noisy_relu", _noisy_relu)
TRUNCATED_EXPONENTIAL = _elementwise_sampler("truncated_exponential", _truncated_exponential)
SAMPLE_CLASS = Operation.of(sample_class_reference, "random.cl", np.uint32, np.uint32)
TRUNCATED_EXPONENTIAL_MEAN = Operation.of(truncated_exponential_mean_reference, "random.cl")
