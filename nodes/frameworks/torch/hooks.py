"""Checks that a parameter's gradient hooks still work if a step is split into microbatches."""

from __future__ import annotations

from typing import Any

import torch

from paramserver.errors import UserError

SCALES = (2.0**-8, 2.0**10)
"""The magnitudes of the two test gradients. They are powers of two, so they cause no rounding."""


def check_hooks(parameter: Any, name: str) -> None:
    """Raise `UserError` unless a parameter's gradient hooks are linear, like a mask or a factor.

    A hook sees only one microbatch's gradient, multiplied by the microbatch's weight. A hook that clips
    that gradient, or adds noise to it, would not have the same effect as on the whole step's gradient.
    """
    if not (parameter._backward_hooks or parameter._post_accumulate_grad_hooks):
        return
    values = torch.rand(parameter.shape, generator=torch.Generator().manual_seed(0)).to(parameter)
    values = (values + 1) * (values - 0.5).sign()
    small, large = (_apply(parameter, values * scale) for scale in SCALES)
    if small is None or large is None or not _is_close(small / SCALES[0], large / SCALES[1]):
        raise UserError(
            f"{name} has a gradient hook that is not linear, but it would see only one microbatch of "
            "a step: to clip the step's gradient, pass clip_value= or clip_norm= to prepare()"
        )


def _apply(parameter: Any, gradient: Any) -> Any:
    parameter.grad = None
    with torch.enable_grad():
        parameter.backward(gradient)
    result, parameter.grad = parameter.grad, None
    return result


def _is_close(one: Any, other: Any) -> bool:
    return bool((one - other).abs().le(0.01 * other.abs().max()).all())
