"""Applies the rule of `paramserver.client.deltas.drift` to a step, unseen by the script."""

from __future__ import annotations

import math
import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.utils import get_total_norm

from nodes.frameworks.torch.optimizer_kinds import OptimizerKind, kind_of
from paramserver.client import DriftControl
from paramserver_kernels.engine.magnitude import clip_factors

_originals: list[tuple[Any, dict[str, Any], dict[str, Any]]] = []
"""Each optimizer that is taking a step, with one of its groups and the script's values in that."""


class StepScaler:
    """Changes the hyperparameters of a script's optimizers for the time of a step.

    Attributes:
        kinds: The kind of each optimizer that has taken a step beside other workers.
        is_trying: True while a stand-in for an optimizer takes its steps.
    """

    def __init__(self) -> None:
        self.kinds = weakref.WeakKeyDictionary[Any, OptimizerKind | None]()
        self.is_trying = False
        # What the clip has deferred, by optimizer and parameter.
        self._excess = weakref.WeakKeyDictionary[Any, dict[Any, Any]]()

    def scale(
        self, optimizer: Any, control: DriftControl, *, is_compiled: bool, has_gradient: bool
    ) -> None:
        """Multiply an optimizer's learning rate until `restore_rates` is called, and clip for SGD."""
        if optimizer not in self.kinds:
            self.is_trying = True
            self.kinds[optimizer] = kind_of(optimizer)
            self.is_trying = False
        kind = self.kinds[optimizer]
        # A step that calls that of its base class, or of a wrapped optimizer, comes here twice.
        is_scaled = any(group is optimizer.param_groups[0] for _, group, _ in _originals)
        if kind is None or is_scaled:
            return
        factor = control.factor
        if not kind.normalizes:
            factor /= control.ceiling  # which another optimizer of the script may have raised
            if has_gradient:
                self._clip(optimizer, control)
        for group in optimizer.param_groups:
            rate = group["lr"] * factor
            # A compiled step would be compiled again for each new float.
            scaled = {"lr": torch.as_tensor(rate) if is_compiled else rate}
            if kind.decouples_decay:
                scaled["weight_decay"] = group["weight_decay"] / control.ceiling
            _originals.append((optimizer, group, {key: group[key] for key in scaled}))
            group.update(scaled)

    def _clip(self, optimizer: Any, control: DriftControl) -> None:
        """Clip the gradients of SGD, or add some of the excess of earlier ones to them."""
        clip = control.clip(1 / control.ceiling)  # the groups' own rates are in the norms
        if clip is None:
            return
        parameters = (one for group in optimizer.param_groups for one in group["params"])
        gradients = {one: one.grad.detach() for one in parameters if one.grad is not None}
        gradients = {one: grad for one, grad in gradients.items() if not grad.is_sparse}
        # A GradScaler leaves it to a fused optimizer to unscale its gradients.
        loss_scale = float(getattr(optimizer, "grad_scale", None) or 1)
        excess = self._excess.setdefault(optimizer, {})
        norm = _distance(optimizer, gradients, control) / loss_scale
        if not math.isfinite(norm):
            return
        kept, released, retained = clip_factors(norm, _distance(optimizer, excess, control), *clip)
        for parameter, gradient in gradients.items():
            earlier = excess.pop(parameter, None)
            if kept < 1:
                excess[parameter] = gradient.float() * ((1 - kept) / loss_scale)
                gradient.mul_(kept)
            if earlier is not None:
                gradient.add_(earlier, alpha=released * loss_scale)
                if retained:
                    excess[parameter] = earlier.mul_(retained).add_(excess.get(parameter, 0))


def restore_rates(optimizer: Any, *_: object) -> None:
    """Undo `StepScaler.scale`, after the optimizer's step."""
    while _originals and _originals[-1][0] is optimizer:
        group, values = _originals.pop()[1:]
        group.update(values)


def _distance(optimizer: Any, gradients: Mapping[Any, Any], control: DriftControl) -> float:
    """Return how far the ``gradients`` of some parameters carry them; see `DriftControl.reach`."""
    distances = []
    for group in optimizer.param_groups:
        if own := [gradients[one] for one in group["params"] if one in gradients]:
            reach = control.reach(float(group["lr"]), group.get("momentum", 0.0))
            distances.append(reach * float(get_total_norm(own)))
    return math.hypot(*distances)
