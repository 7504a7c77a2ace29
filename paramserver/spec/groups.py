"""Parameter groups: the hyperparameters that workers send with each BSP step.

A worker that runs a user's training loop knows its optimizer and schedule, and the shards do not. So
the hyperparameters travel with the pushes, and a step that is repeated after a failover gets the same
ones again. The table's spec supplies only the optimizer's name, its L1 penalty and the clipping.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.spec.rates import MAX_SAFE_INTEGER
from paramserver.spec.table import Fraction, Offset

Coefficient = Annotated[float, Field(ge=0, le=1e30)]
Retention = Annotated[float, Field(ge=0, le=1)]


class ParameterGroup(NamedTuple):
    """The hyperparameters of a range of a table in one step, like a group of ``torch.optim``.

    A step's groups are ascending, disjoint, and cover the trainable part of the table. Values that
    the table's optimizer does not use are ignored; see `paramserver.spec.table.Optimizer`.

    Attributes:
        start: The first element.
        stop: The end, exclusive.
        step: The number of updates of these elements including this one, for Adam's bias
            correction. It lags behind the run's step for elements that were unused in some steps.
        learning_rate: The learning rate; may be 0.
        momentum: The momentum of "momentum" and "nesterov".
        beta1: Adam's decay rate for the first moment.
        beta2: Adam's decay rate for the second moment.
        decay: RMSProp's decay rate for the running average of squared gradients.
        epsilon: Added to the denominator of adaptive optimizers.
        weight_decay: The coefficient of the L2 penalty; in AdamW, of decoupled weight decay.
    """

    start: Offset
    stop: Offset
    step: Annotated[int, Field(ge=1, le=MAX_SAFE_INTEGER)]
    learning_rate: Coefficient
    momentum: Retention
    beta1: Fraction
    beta2: Fraction
    decay: Retention
    epsilon: Coefficient
    weight_decay: Coefficient
