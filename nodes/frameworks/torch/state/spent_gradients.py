"""Learns which gradients a saved state can leave out.

Most scripts call ``zero_grad()`` at the start of a step, so at a boundary each ``.grad`` still holds
what the optimizer has applied. Other scripts add to that gradient, or read it. To tell them apart, such
a gradient is *watched* from the boundary on: it has a subclass that notices any use of its values. Once
some boundaries have passed without a use, watched gradients count as *spent*. After a single use, that
optimizer's gradients are always saved.

A worker loads a placeholder for a spent gradient. If its script then uses one after all, it gets an
error. A few functions, such as ``torch.tensor``, ignore subclasses. They get NaN, never a wrong number.
"""

from __future__ import annotations

import weakref
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.utils.weak import WeakIdKeyDictionary

from nodes.frameworks.torch import internals
from paramserver.errors import UserError

TRIAL_STEPS = 2
"""The number of initial boundaries within a loop over steps at which gradients are always saved."""
TRIAL_EPOCHS = 1
"""The number of initial boundaries outside a loop over steps at which gradients are always saved."""
_CONVERSIONS = frozenset({"to", "cpu", "cuda", "float", "half", "bfloat16", "double"})
"""What moving a model does to its gradients. The results are watched too."""


@dataclass
class GradientHistory:
    """What a script has done with the gradients of one optimizer.

    Attributes:
        has_stepped: True if the optimizer has applied them since the last boundary.
        is_reused: True if the script has ever used a watched gradient.
        was_misjudged: True from the first use of a spent gradient until the next boundary.
        boundaries: How often they were watched within a loop over steps (True), and outside one.
    """

    has_stepped: bool = False
    is_reused: bool = False
    was_misjudged: bool = False
    boundaries: Counter[bool] = field(default_factory=Counter)


class _Watch(NamedTuple):
    history: GradientHistory
    is_on_trial: bool
    is_missing: bool


_histories = weakref.WeakKeyDictionary[Any, GradientHistory]()
_placeholders = WeakIdKeyDictionary()
"""The zeros that were loaded for spent gradients, until the worker has caught up."""


class WatchedGradient(torch.Tensor):
    """The class of a gradient until the script clears it or uses it."""

    watch: _Watch

    @classmethod
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Call a function as for plain tensors, and record what it does to watched gradients."""
        kwargs = kwargs or {}
        name = getattr(function, "__name__", "")
        if name == "__get__":
            name = getattr(function.__self__, "__name__", "")
        if name in _CONVERSIONS or name in internals.WITHOUT_VALUES:
            result = internals.call_plainly(function, *args, **kwargs)
            if name in _CONVERSIONS and type(args[0]) is cls:
                _watch(result, args[0].watch)
            return result
        for grad in internals.leaves_of((args, kwargs)):
            if type(grad) is cls:
                _end_watch(grad, is_used=name not in internals.ZEROING)
        return function(*args, **kwargs)


def _watch(grad: Any, watch: _Watch) -> None:
    if type(grad) is torch.Tensor and not (grad.is_sparse or grad.requires_grad):
        vars(grad)["watch"] = watch
        grad.__class__ = WatchedGradient


def _end_watch(grad: Any, *, is_used: bool) -> None:
    if is_used and grad.watch.is_missing:
        raise UserError(
            "the script uses a gradient of an earlier step for the first time, so the state lacks "
            "it: use .grad in the step that computes it, and keep what you need in run.state"
        )
    history = grad.watch.history
    if is_used and not history.is_reused:
        history.is_reused = True
        history.was_misjudged = not grad.watch.is_on_trial
    grad.__class__ = torch.Tensor
    del grad.watch


def history_of(optimizer: Any) -> GradientHistory:
    """Return the record of an optimizer's gradients."""
    if optimizer not in _histories:
        _histories[optimizer] = GradientHistory()
    return _histories[optimizer]


def watch_gradients(optimizer: Any, *, in_steps: bool) -> bool:
    """Watch the gradients that an optimizer has applied; see `Framework.watch_gradients`."""
    history = history_of(optimizer)
    while _placeholders:
        placeholder = _placeholders.popitem()[0]
        if type(placeholder) is torch.Tensor and not placeholder.is_sparse:
            placeholder.detach().fill_(torch.nan)
        _watch(placeholder, _Watch(history, is_on_trial=False, is_missing=True))
    if history.has_stepped and not history.is_reused:
        history.boundaries[in_steps] += 1
        trials = TRIAL_STEPS if in_steps else TRIAL_EPOCHS
        watch = _Watch(history, history.boundaries[in_steps] <= trials, is_missing=False)
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                _watch(parameter.grad, watch)
    history.has_stepped = False
    was_misjudged = history.was_misjudged
    history.was_misjudged = False
    return was_misjudged


def capture_gradient(grad: Any) -> Any:
    """Return a gradient as a plain tensor, which does not count as a use, or else "spent"."""
    if type(grad) is not WatchedGradient:
        return grad
    watch = grad.watch
    if watch.is_missing or not (watch.is_on_trial or watch.history.is_reused):
        return "spent"
    return internals.plain_view(grad)


def restore_gradient(parameter: Any, saved: Any) -> None:
    """Set a parameter's gradient to None, or from the result of `capture_gradient`."""
    if type(parameter.grad) is WatchedGradient:  # this worker has taken the same step
        return
    if isinstance(saved, str):
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
        _placeholders[parameter.grad] = True
        return
    parameter.grad = saved
    if saved is not None:
        _placeholders.pop(saved, None)
