"""Finds out what kind of steps an optimizer takes, by trying its class on a few numbers.

Names would not do, because every library has its own. The step of SGD grows tenfold with a gradient
that is ten times as large. That of Adam, Muon or Lion stays as it is: they *normalize* their steps.
"""

from __future__ import annotations

import contextlib
import inspect
import math
import warnings
from typing import Any, NamedTuple

import torch

TRIAL_STEPS = 8
"""RAdam begins with five steps of SGD."""


class OptimizerKind(NamedTuple):
    """How an optimizer's steps depend on its inputs.

    Attributes:
        normalizes: True if a step does not grow with the gradient.
        decouples_decay: True if the weight decay is spared from that, as in AdamW.
    """

    normalizes: bool
    decouples_decay: bool


def kind_of(optimizer: Any) -> OptimizerKind | None:
    """Return an optimizer's kind, or None if it has no learning rate, or cannot be tried.

    A class that cannot be made from its hyperparameters alone is judged by its base class.
    """
    groups = [group for group in optimizer.param_groups if group["params"]]
    if not groups or any(group.get("lr") is None for group in groups):
        return None
    for kind in type(optimizer).__mro__:
        # The class is the script's own code, which may fail in any way.
        with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):
            steps = [_last_step(kind, groups[0], gradient, 0.0) for gradient in (0.01, 0.1)]
            if _grows(*steps):
                return OptimizerKind(normalizes=False, decouples_decay=False)
            if all(0 < step < math.inf for step in steps):
                decays = [_last_step(kind, groups[0], 0.0, decay) for decay in (0.1, 1.0)]
                return OptimizerKind(normalizes=True, decouples_decay=_grows(*decays))
    return None


def _grows(step: float, with_tenfold_input: float) -> bool:
    """Return True if the ratio of two steps is nearer to 10 than to 1."""
    return with_tenfold_input > math.sqrt(10) * step


def _last_step(kind: Any, group: dict[str, Any], gradient: float, decay: float) -> float:
    """Return the length of the last trial step of a new optimizer with the settings of ``group``."""
    like = group["params"][0]
    numbers = torch.arange(4 ** like.dim(), dtype=torch.float32, device=like.device)
    values = (numbers.square() + 1).sin().reshape((4,) * like.dim())
    weights = torch.nn.Parameter(values.clone())
    settings = {key: group[key] for key in group.keys() - {"params", "param_names", "initial_lr"}}
    settings |= {"lr": 0.01} | ({"weight_decay": decay} if "weight_decay" in group else {})
    arguments = {
        key: settings[key] for key in inspect.signature(kind).parameters if key in settings
    }
    optimizer = kind([{"params": [weights], **settings}], **arguments)
    for _ in range(TRIAL_STEPS):
        before = weights.detach().clone()
        weights.grad = gradient * values
        optimizer.step()
    return float(torch.dist(weights.detach(), before))
