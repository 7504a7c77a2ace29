"""Operations specific to restricted Boltzmann machines (RBMs)."""

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_arrays,
    check_dtype,
    check_same_size,
    check_shapes,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""


def binarize(engine: Engine, x: Array, out: Array) -> None:
    """Write 1 to `out` where `x` exceeds 0.5, NaN where `x` is not finite, and 0 elsewhere.

    `out` may alias `x`.
    """
    size = check_same_size("binarize", x, out)
    engine.run(BINARIZE, (x, out), items=size, grain=GRAIN)


def pseudo_likelihood(
    engine: Engine,
    x: Array,
    preactivation: Array,
    weights: Array,
    bias: Array,
    rng_state: Array,
    out: Array,
) -> None:
    """Estimate each row's negative log-pseudo-likelihood under a binary RBM by flipping one bit.

    The estimate is `inputs * log(1 + exp(F(x) - F(x with the bit flipped)))`, where F is the free
    energy, as in the Theano tutorials. The flipped bit rotates with the epoch and the row's position
    in it. Averaged over all bits, this is the sum of -log P(bit | other bits).

    Args:
        engine: The engine to run on.
        x: [rows, inputs] of zeros and ones.
        preactivation: [rows, units], `x @ weights` plus the hidden bias.
        weights: [inputs, units].
        bias: [inputs], the visible bias.
        rng_state: int32[4], from `paramserver_kernels.ops.random.rng_state`.
        out: [rows]; receives the estimates.
    """
    rows, inputs = x.shape
    units = preactivation.shape[1]
    check_arrays(
        "pseudo_likelihood",
        (x, x.shape),
        (preactivation, (rows, units)),
        (weights, (inputs, units)),
        (bias, (inputs,)),
        (out, (rows,)),
    )
    check_shapes("pseudo_likelihood", (rng_state, (4,)))
    check_dtype("pseudo_likelihood's rng_state", rng_state, np.int32)
    arrays = (x, preactivation, weights, bias, rng_state, out)
    grain = max(1, GRAIN // (8 * units))
    engine.run(PSEUDO_LIKELIHOOD, arrays, (inputs, units), items=rows, grain=grain)


def binarize_reference(x: np.ndarray, out: np.ndarray) -> None:
    """Write 1 where `x` exceeds 0.5, NaN where it is not finite, and 0 elsewhere."""
    flat = x.reshape(-1)
    with np.errstate(invalid="ignore"):
        out.reshape(-1)[...] = (flat > 0.5) + (flat - flat)


def pseudo_likelihood_reference(
    x: np.ndarray,
    preactivation: np.ndarray,
    weights: np.ndarray,
    bias: np.ndarray,
    rng_state: np.ndarray,
    out: np.ndarray,
    inputs: int,
    units: int,
) -> None:
    """Estimate each row's negative log-pseudo-likelihood by flipping one of its bits."""
    epoch, position = (int(word) for word in rng_state.view(np.uint32)[2:])
    rows = np.arange(len(x))
    bits = ((position + rows + epoch) & 0xFFFFFFFF) % inputs
    flip = 1 - 2 * x[rows, bits]
    flipped = preactivation + flip[:, None] * weights[bits]
    change = flip * bias[bits] + (np.logaddexp(0, flipped) - np.logaddexp(0, preactivation)).sum(
        axis=1
    )
    out[...] = inputs * np.logaddexp(0, change)


BINARIZE = Operation.of(binarize_reference, "boltzmann.cl")
PSEUDO_LIKELIHOOD = Operation.of(
    pseudo_likelihood_reference, "boltzmann.cl", np.uint32, np.uint32, group=TEAM_PER_ROW
)
