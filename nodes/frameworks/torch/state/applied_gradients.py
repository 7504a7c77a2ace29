"""Decides which gradients a saved state leaves out.

Most scripts call ``zero_grad()`` at the start of a step, so at a boundary each ``.grad`` still holds
what the optimizer has applied. Such a gradient is left out if the script has always cleared it before
the next loop over microbatches, and has done so at least once. All other gradients are saved.

A worker that loads such a state gets NaN in place of the gradient, which ``zero_grad()`` clears like
any other value. If a loop is about to add to it instead, the script is stopped.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from paramserver.errors import UserError

LEFT_OUT = "left out"
"""What a state has in place of such a gradient."""
REMEDY = (
    "call zero_grad() on every model that the loss reaches before the loop over the batch, use .grad "
    "only in the step that computes it, and keep in run.state what later steps need"
)


@dataclass
class _History:
    """What has happened to the gradients of one parameter.

    Attributes:
        is_applied: True if an optimizer has stepped since the last loop over microbatches.
        is_always_cleared: True if no loop has begun with an applied gradient, or None until the first
            loop that could have.
        is_own: True once this process has been through a loop, so that the gradient is not loaded.
    """

    is_applied: bool = False
    is_always_cleared: bool | None = None
    is_own: bool = False

    @property
    def is_spent(self) -> bool:
        """True if the script is expected to clear the present gradient."""
        return self.is_applied and bool(self.is_always_cleared)


_histories: dict[int, _History] = {}
"""The history of each live parameter, by its id. A weak dictionary's lookups would slow a step down."""


def _history_of(parameter: Any) -> _History:
    key = id(parameter)
    if key not in _histories:
        _histories[key] = _History()
        weakref.finalize(parameter, _histories.pop, key)
    return _histories[key]


def _after_step(optimizer: Any, *_: object) -> None:
    """Note that an optimizer has applied its dense gradients."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            grad = parameter.grad
            if grad is not None and not grad.is_sparse:
                history = _history_of(parameter)
                # A gradient of zero, as LoRA's first one is, cannot show whether the script clears it.
                history.is_applied = history.is_always_cleared is not None or bool(grad.any())


register_optimizer_step_post_hook(torch.compiler.disable(_after_step))


def note_loop(names: Mapping[Any, str], used: Collection[Any]) -> None:
    """Note which applied gradients the script has cleared, just before a loop adds to ``.grad``.

    Args:
        names: The name of each registered parameter.
        used: The parameters for which the loop has computed a gradient.

    Raises:
        UserError: The loop would add to a gradient that this worker's state has left out.
    """
    histories = {one: _histories[id(one)] for one in names if id(one) in _histories}
    # All tests are queued before the first is read, so that a GPU is waited for only once.
    has_values = {
        parameter: parameter.grad.any()
        for parameter, history in histories.items()
        if history.is_applied and parameter.grad is not None
    }
    for parameter, history in histories.items():
        is_kept = bool(has_values.get(parameter))
        if is_kept and history.is_spent and not history.is_own:
            if parameter in used:
                raise UserError(
                    f"the script adds to a gradient of {names[parameter]} from an earlier step, which "
                    f"it had always cleared, so the saved state lacks it: {REMEDY}"
                )
            continue  # it stays missing, which is harmless for a layer that is no longer trained
        if history.is_applied and history.is_always_cleared is not False:
            history.is_always_cleared = not is_kept
        history.is_applied = False
        history.is_own = True


def capture_gradient(parameter: Any) -> tuple[Any, bool, bool | None]:
    """Return a parameter's gradient or `LEFT_OUT`, and the part of its history that is saved."""
    history = _histories.get(id(parameter), _History())
    grad = parameter.grad
    # Zeros are saved, because the script has already cleared them, and will not do so again.
    if history.is_spent and grad is not None and grad.any():
        grad = LEFT_OUT
    return grad, history.is_applied, history.is_always_cleared


def restore_gradient(
    parameter: Any, grad: Any, *, is_applied: bool, is_always_cleared: bool | None
) -> None:
    """Give a parameter the gradient and the history that `capture_gradient` has returned."""
    history = _history_of(parameter)
    history.is_applied = is_applied
    history.is_always_cleared = is_always_cleared
    if not isinstance(grad, str):
        parameter.grad = grad
    elif not history.is_own:  # a worker that is only resynchronized has taken the same step
        parameter.grad = None  # which frees the placeholder of an earlier load
        parameter.grad = torch.full_like(parameter, torch.nan)
