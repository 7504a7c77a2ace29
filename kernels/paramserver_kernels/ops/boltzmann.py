"""What restricted Boltzmann machines need besides products and samples."""

from __future__ import annotations

import numpy as np

from paramserver_kernels.engine.checks import check_same, check_type, check_whole
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation

GRAIN = 4096
"""Elements that are worth a work-item."""


def binarize(engine: Engine, x: Array, out: Array) -> None:
    """Compute 1 for each element above 1/2, else 0; `out` may be x."""
    size = check_whole("binarize", x, out)
    engine.run(BINARISE, (x, out), items=size, grain=GRAIN)


def pseudo_likelihood(
    engine: Engine,
    x: Array,
    before: Array,
    weights: Array,
    bias: Array,
    rng_state: Array,
    out: Array,
) -> None:
    """Estimate the logarithm of each row's pseudo-likelihood, times -1, by one bit that is flipped.

    It is `inputs * log(1 + exp(F(x) - F(x with the bit flipped)))` with the free energy F of a machine
    whose units are binary, as in the Theano tutorials; the bit goes round with the row's place in its
    epoch. In the mean over all bits it is the sum of -log P(bit | the others).

    Args:
        x: [rows, inputs], zeros and ones.
        before: [rows, units], what the hidden units are given: x times the weights, and their bias.
        weights: [inputs, units].
        bias: [inputs], the visible units'.
        stream: as `paramserver_kernels.ops.random` has it.
        out: [rows].
    """
    (rows, inputs), units = x.shape, before.shape[1]
    check_same(
        "pseudo_likelihood",
        (before, (rows, units)),
        (weights, (inputs, units)),
        (bias, (inputs,)),
        (rng_state, (4,)),
        (out, (rows,)),
    )
    for array in (x, before, weights, bias, out):
        check_type("pseudo_likelihood", array, np.float32)
    check_type("pseudo_likelihood's stream", rng_state, np.int32)
    arrays = (x, before, weights, bias, rng_state, out)
    grain = max(1, GRAIN // (8 * units))
    engine.run(PSEUDO_LIKELIHOOD, arrays, (inputs, units), items=rows, grain=grain)


def binarize_reference(x: np.ndarray, out: np.ndarray) -> None:
    """Round to 0 or 1, and keep what is not finite from vanishing."""
    flat = x.reshape(-1)
    with np.errstate(invalid="ignore"):
        out.reshape(-1)[...] = (flat > 0.5) + (flat - flat)


def pseudo_likelihood_reference(
    x: np.ndarray,
    before: np.ndarray,
    weights: np.ndarray,
    bias: np.ndarray,
    rng_state: np.ndarray,
    out: np.ndarray,
    inputs: int,
    units: int,
) -> None:
    """Flip one bit of each row, and compare the free energies."""
    epoch, place = (int(word) for word in rng_state.view(np.uint32)[2:])
    rows = np.arange(len(x))
    bits = ((place + rows + epoch) & 0xFFFFFFFF) % inputs
    flip = 1 - 2 * x[rows, bits]
    after = before + flip[:, None] * weights[bits]
    change = flip * bias[bits] + (np.logaddexp(0, after) - np.logaddexp(0, before)).sum(axis=1)
    out[...] = inputs * np.logaddexp(0, change)


BINARISE = Operation("binarize", "boltzmann.cl", 2, (), binarize_reference)
PSEUDO_LIKELIHOOD = Operation(
    "pseudo_likelihood", "boltzmann.cl", 6, (np.uint32, np.uint32), pseudo_likelihood_reference
)
