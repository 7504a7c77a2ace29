"""The arguments of a pretraining step, and the code that RBMs and autoencoders share."""

from __future__ import annotations

from dataclasses import dataclass

from nodes.builtin.models.pretraining.plan import PretrainingStage
from nodes.builtin.models.pretraining.units import mean
from paramserver.base import Span
from paramserver.training import MicrobatchInfo
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops import losses
from paramserver_kernels.ops.merge import transpose

FIRST_STREAM_ID = 1 << 20
"""The first random stream id of pretraining. A model's layers use lower ids."""


def chain_rows(stage: PretrainingStage, share: MicrobatchInfo) -> Span:
    """Return which of an RBM's persistent Gibbs chains this microbatch advances, as a range of rows.

    The range is empty unless persistent contrastive divergence (Tieleman 2008) is enabled.
    """
    count = stage.chains.shape[0] if stage.chains is not None else 0
    return Span(0, count).split(share.microbatches)[share.microbatch]


@dataclass(frozen=True, slots=True)
class PretrainingContext:
    """The device arrays of one pretraining minibatch.

    Attributes:
        x: The input of the layer being pretrained, [rows, inputs].
        weights: The model's flat weight vector.
        gradient: The flat gradient, zeroed before the step.
        stats: [2]; receives the sums over the rows of the reconstruction error and of the negative
            log pseudo-likelihood, which is 0 except for binary RBMs.
        rng_state: The random state for the minibatch's examples.
        chain_rng_state: The random state for the persistent chains.
        share: Identifies which microbatch of its step this is.
    """

    x: Array
    weights: Array
    gradient: Array
    stats: Array
    rng_state: Array
    chain_rng_state: Array
    share: MicrobatchInfo


class ReconstructionLoss:
    """The loss between a layer's input and its reconstruction."""

    def __init__(self, engine: Engine, stage: PretrainingStage, rows: int) -> None:
        self._engine = engine
        self._inputs = stage.inputs
        self._units = stage.visible
        self._work = losses.workspace(engine, rows)

    def enqueue(self, preactivation: Array, x: Array, grad: Array, stats: Array) -> None:
        """Enqueue the summed loss into `stats`, and its gradient into `grad`.

        Binary units use cross-entropy, and all others use the squared error of their mean, which
        overwrites `preactivation`. Both are summed over the features.
        """
        loss = losses.binary_cross_entropy
        if self._units != "binary":
            loss = losses.mean_squared_error
            mean(self._engine, self._units, preactivation, preactivation)
        loss(self._engine, preactivation, x, grad, stats, self._work, weight=float(self._inputs))


def copy_decoder_gradient(engine: Engine, stage: PretrainingStage, gradient: Array) -> None:
    """Set the gradient of the decoder's weight to the transposed gradient of the encoder's weight.

    This keeps the two weights tied during pretraining. The function does nothing unless the model is an
    unrolled autoencoder.
    """
    if stage.decoder_weight is None:
        return
    inputs, units = stage.weight.shape
    decoder_weight = stage.decoder_weight
    grad = gradient.view(stage.weight.offset, (1, inputs, units))
    transpose(engine, grad, gradient.view(decoder_weight.offset, (1, units, inputs)))


def split_rows(matrix: Array, rows: int) -> tuple[Array, Array]:
    """Return views of the first `rows` rows of a matrix and of the remaining rows."""
    count, columns = matrix.shape
    return matrix.view(0, (rows, columns)), matrix.view(rows * columns, (count - rows, columns))
