"""Random numbers of a step, by Philox4x32-10 (Salmon et al., SC11): dropout, noise, and samples.

Number j of row r of a minibatch [rows, ...] depends on the run's seed, the epoch, the row's place in
the epoch, j, and the `stream_id` that a caller gives to each use: on neither the other rows nor the
worker. All but the purpose lie in the device's memory, as `rng_state`, so that each replay of a recorded
step (`Engine.recording`) has other numbers.

`out` may be x. A NaN stays NaN.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from paramserver_kernels.engine.checks import check_same, check_type, check_whole
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.engine.philox import philox4x32
from paramserver_kernels.errors import KernelError

GRAIN = 512
"""Blocks of four numbers that are worth a work-item."""

_MASK = 0xFFFFFFFF


def rng_state(seed: int, epoch: int, position: int) -> np.ndarray:
    """Return what a step's random numbers depend on, int32[4], to be put before the step.

    Args:
        seed: the run's, of 64 bits.
        epoch: the epoch or step; its lower 32 bits count.
        position: the place in the epoch of the minibatch's first row; its lower 32 bits count.
    """
    words = (seed, seed >> 32, epoch, position)
    return np.array([word & _MASK for word in words], np.uint32).view(np.int32)


def dropout(
    engine: Engine, x: Array, out: Array, rng_state: Array, *, rate: float, stream_id: int
) -> None:
    """Set each element to 0 with probability `rate`, and divide the others by 1 - rate.

    For the gradient call it with delta in place of x. A dropped infinity becomes NaN.
    Source: Srivastava et al. 2014, "Dropout", in the inverted form.
    """
    _check_rate("dropout", rate)
    _run(engine, DROPOUT, x, out, rng_state, stream_id, rate, 1 / (1 - rate))


def masking_noise(
    engine: Engine, x: Array, out: Array, rng_state: Array, *, rate: float, stream_id: int
) -> None:
    """Set each element to 0 with probability `rate`, and leave the others.

    Source: Vincent et al. 2010, "Stacked denoising autoencoders", section 3.3.
    """
    _check_rate("masking_noise", rate)
    _run(engine, DROPOUT, x, out, rng_state, stream_id, rate, 1.0)


def bernoulli(
    engine: Engine, probabilities: Array, out: Array, rng_state: Array, *, stream_id: int
) -> None:
    """Set each element to 1 with its probability, rounded to a multiple of 2^-23, else to 0."""
    _run(engine, SAMPLE, probabilities, out, rng_state, stream_id)


def gaussian(
    engine: Engine, mean: Array, out: Array, rng_state: Array, *, std: float = 1.0, stream_id: int
) -> None:
    """Compute `out = mean + deviation * n` of standard normals n, none of them beyond 5.3."""
    _run(engine, GAUSSIAN, mean, out, rng_state, stream_id, 0.0, std)


def noisy_relu(engine: Engine, x: Array, out: Array, rng_state: Array, *, stream_id: int) -> None:
    """Sample rectified units: `out = max(0, x + n)` of normals n with the variance sigmoid(x).

    Source: Nair and Hinton 2010, "Rectified linear units improve restricted Boltzmann machines".
    """
    _run(engine, RECTIFIED, x, out, rng_state, stream_id)


def truncated_exponential(
    engine: Engine, x: Array, out: Array, rng_state: Array, *, stream_id: int
) -> None:
    """Sample units v in 0..1 of a density proportional to exp(x v).

    Source: Bengio et al. 2007, "Greedy layer-wise training of deep networks", section 3.
    """
    _run(engine, TRUNCATED_EXPONENTIAL, x, out, rng_state, stream_id)


def truncated_exponential_mean(engine: Engine, x: Array, out: Array) -> None:
    """Compute the means of `truncated_exponential`'s units."""
    size = check_whole("truncated_exponential_mean", x, out)
    engine.run(TRUNCATED_EXPONENTIAL_MEAN, (x, out), items=size, grain=GRAIN)


def sample_class(
    engine: Engine, probabilities: Array, out: Array, rng_state: Array, *, stream_id: int
) -> None:
    """Set one column of each row to 1, by the probabilities [rows, C], and the others to 0.

    A row's probabilities need not sum to 1.
    """
    columns = _check("sample_class", probabilities, out, rng_state, stream_id)
    if len(probabilities.shape) != 2:
        raise KernelError(f"sample_class takes a matrix, got {list(probabilities.shape)}")
    rows, grain = probabilities.shape[0], max(1, 4 * GRAIN // columns)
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
    numbers = (columns, stream_id, rate, scale)
    engine.run(operation, (x, out, rng_state), numbers, items=blocks, grain=GRAIN)


def _check(what: str, x: Array, out: Array, rng_state: Array, stream_id: int) -> int:
    """Return the number of elements of a row."""
    if not x.shape or 0 in x.shape:
        raise KernelError(f"{what} takes rows of elements, got {list(x.shape)}")
    check_whole(what, x, out)
    check_same(f"{what}'s stream", (rng_state, (4,)))
    check_type(f"{what}'s stream", rng_state, np.int32)
    columns = x.size // x.shape[0]
    if columns >= 1 << 31:
        raise KernelError(f"{what} takes rows of up to 2^31 - 1 elements, got {columns}")
    if not 0 <= stream_id <= _MASK:
        raise KernelError(f"{what}'s purpose is a number of 32 bits, not {stream_id}")
    return columns


def _check_rate(what: str, rate: float) -> None:
    if not 0 <= rate < 1:
        raise KernelError(f"{what}'s rate is 0 or more and below 1, not {rate}")


def uniforms(rng_state: np.ndarray, rows: int, columns: int, stream_id: int) -> np.ndarray:
    """Return the uniforms of a minibatch: float32[rows, columns], between 0 and 1."""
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


def _numbers(
    name: str, function: Callable[[np.ndarray, np.ndarray, np.float32, np.float32], np.ndarray]
) -> Operation:
    """Describe the operation that makes an element of itself, a uniform, a rate and a scale."""

    def reference(
        x: np.ndarray,
        out: np.ndarray,
        rng_state: np.ndarray,
        columns: int,
        stream_id: int,
        rate: float,
        scale: float,
    ) -> None:
        given = x.reshape(-1, columns)
        u = uniforms(rng_state, *given.shape, stream_id).astype(x.dtype)
        with np.errstate(all="ignore"):
            found = function(given, u, np.float32(rate), x.dtype.type(scale))
        out.reshape(-1)[...] = found.reshape(-1)

    types = (np.uint32, np.uint32, np.float32, np.float32)
    return Operation(name, "random.cl", 3, types, reference)


def _drop(x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    kept: np.ndarray = x * np.where(u < rate, x.dtype.type(0), scale)
    return kept


def _decide(p: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    found: np.ndarray = (u < p) + (p - p)
    return found


_NEAR = (
    2.81022636e-08, 3.43273939e-07, -3.5233877e-06, -4.39150654e-06, 0.00021858087,
    -0.00125372503, -0.00417768164, 0.246640727, 1.50140941,
)  # fmt: skip
_FAR = (
    -0.000200214257, 0.000100950558, 0.00134934322, -0.00367342844, 0.00573950773,
    -0.0076224613, 0.00943887047, 1.00167406, 2.83297682,
)  # fmt: skip


def _quantiles(u: np.ndarray) -> np.ndarray:
    """Return the standard normals below which the shares u lie; see random.cl."""
    w = -np.log(4 * u * (1 - u))
    near, far = np.polyval(_NEAR, w - 2.5), np.polyval(_FAR, np.sqrt(w) - 3)
    found: np.ndarray = np.where(w < 5, near, far) * (2 * u - 1) * np.sqrt(2)
    return found


def _disturb(x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    found: np.ndarray = x + _quantiles(u) * scale
    return found


def _rectify(x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    found: np.ndarray = np.maximum(x + np.sqrt(1 / (1 + np.exp(-x))) * _quantiles(u), 0)
    return found


def _bend(x: np.ndarray, u: np.ndarray, rate: np.float32, scale: np.float32) -> np.ndarray:
    slope, share = -np.abs(x), np.where(x > 0, 1 - u, u)
    near = share + share * (1 - share) * slope / 2
    exact = np.minimum(np.log1p(share * np.expm1(slope)) / slope, 1)
    v = np.where(slope > -1e-3, near, exact)
    found: np.ndarray = np.where(x > 0, 1 - v, v)
    return found


def sample_class_reference(
    p: np.ndarray, out: np.ndarray, rng_state: np.ndarray, columns: int, stream_id: int
) -> None:
    """Find the first column whose sum of probabilities is above a uniform share of all."""
    sums = np.add.accumulate(p, axis=1)
    total = sums[:, -1:]
    above = sums > uniforms(rng_state, len(p), 1, stream_id) * total
    above[:, 1:] &= ~above[:, :-1]
    out[...] = above + (total - total)


def truncated_exponential_mean_reference(x: np.ndarray, out: np.ndarray) -> None:
    """Compute the mean, and by its series near 0."""
    a = x.reshape(-1)
    with np.errstate(all="ignore"):
        near = a / 12 - a**3 / 720 + a**5 / 30240
        exact = 0.5 / np.tanh(a / 2) - 1 / a
    out.reshape(-1)[...] = 0.5 + np.where(np.abs(a) < 0.5, near, exact)


DROPOUT = _numbers("dropout", _drop)
SAMPLE = _numbers("sample", _decide)
GAUSSIAN = _numbers("gaussian", _disturb)
RECTIFIED = _numbers("rectified", _rectify)
TRUNCATED_EXPONENTIAL = _numbers("truncated_exponential", _bend)
SAMPLE_CLASS = Operation(
    "sample_class", "random.cl", 3, (np.uint32, np.uint32), sample_class_reference
)
TRUNCATED_EXPONENTIAL_MEAN = Operation(
    "truncated_exponential_mean", "random.cl", 2, (), truncated_exponential_mean_reference
)
