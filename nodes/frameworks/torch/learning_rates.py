"""Lengthens the steps of Adam and its relatives, without the script or its scheduler seeing that.

`paramserver.shard.dense.deltas` says why workers with a share of the batch need this.
"""

from __future__ import annotations

import weakref
from typing import Any

from torch import optim

SCALED_OPTIMIZERS = (optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam, optim.RMSprop)
"""The optimizers that divide a step by the gradient's noise. Their subclasses count too."""

_originals = weakref.WeakKeyDictionary[Any, list[dict[str, Any]]]()
"""The script's values in each parameter group of an optimizer that is taking a step."""


def scale_step(optimizer: Any, factor: float) -> None:
    """Multiply the learning rate of a recognized optimizer until `restore_rates` is called.

    A decoupled weight decay is multiplied by the rate, but is not divided by the noise. It is
    therefore divided by the factor, so that its effect in a step stays as it was.
    """
    # A subclass that calls its parent's step comes here twice.
    if factor == 1 or not isinstance(optimizer, SCALED_OPTIMIZERS) or optimizer in _originals:
        return
    _originals[optimizer] = []
    for group in optimizer.param_groups:
        scaled = {"lr": group["lr"] * factor}
        if group.get("decoupled_weight_decay", isinstance(optimizer, optim.AdamW)):
            scaled["weight_decay"] = group["weight_decay"] / factor
        _originals[optimizer].append({key: group[key] for key in scaled})
        group.update(scaled)


def restore_rates(optimizer: Any, *_: object) -> None:
    """Undo `scale_step`, after the optimizer's step."""
    for group, values in zip(optimizer.param_groups, _originals.pop(optimizer, ()), strict=False):
        group.update(values)
