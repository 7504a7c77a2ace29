"""DiLoCo's local steps in PyTorch, where the script's own optimizer updates the model on its device."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Sequence
from typing import Any

import torch

from nodes.frameworks.description import Slot, overlapping
from nodes.frameworks.torch.parameters import TorchParameters
from nodes.frameworks.torch.schedule import is_required
from nodes.frameworks.torch.surroundings import is_copy
from paramserver.base import Floats
from paramserver.errors import UserError

CHECKED_STEP = 10
"""The local step after which the optimizer's state is searched for a copy of the weights.

After this many updates, a state tensor cannot equal the weights by coincidence.
"""


class LocalParameters(TorchParameters):
    """A model's parameters in DiLoCo, where their gradients stay on the device instead of being pushed.

    The arguments are those of `TorchParameters`.

    Attributes:
        gradients: Each parameter's gradient from the last `backward`, or None if it was unused.
    """

    def __init__(
        self, parameters: Sequence[Any], slots: Sequence[Slot], aliased: Collection[Any]
    ) -> None:
        super().__init__(parameters, slots, aliased)
        self.gradients: list[Any] = []

    def _take_gradient(self, index: int, parameter: Any) -> None:
        self._require_backward()
        self.used[index] = True

    def backward(self, loss: Any | None, out: Floats | None = None) -> None:
        """Backpropagate ``loss``, and store each parameter's gradient in the list `gradients`.

        If ``loss`` is None, every entry of the list is None.
        """
        self.used, self.gradients = [False] * len(self.used), []
        self.clear_gradients()
        if loss is not None:
            self._backward(loss, self.gradients)
        self.gradients = [parameter.grad for parameter in self._parameters]
        for parameter, hidden in zip(self._parameters, self._hidden, strict=True):
            parameter.grad = hidden

    def download(self, table: Floats, span: slice) -> None:
        """Copy the parameters that overlap ``span`` into the table, unless they are views of it."""
        views = self._views_of(table)
        for index in overlapping(self._slots, span):
            values, view = self._parameters[index].data, views[index]
            if values.dtype != torch.float32:
                # The rounding of an upload must not count as a change.
                view += values.to(view) - view.to(values.dtype)
                values.copy_(view)
            elif values.data_ptr() != view.data_ptr():  # also if the optimizer assigns to `data`
                view.copy_(values)


class InnerOptimizer:
    """Accumulates the gradients of a step's microbatches, clips their mean, and takes the step.

    Args:
        optimizer: The script's optimizer, before the run replaces its ``step``.
        parameters: The trained parameters.
        clip_norm: The maximum L2 norm of a step's gradient, or None.
        clip_value: The maximum magnitude of each element of that gradient, or None.
    """

    def __init__(
        self,
        optimizer: Any,
        parameters: Sequence[Any],
        clip_norm: float | None,
        clip_value: float | None,
    ) -> None:
        self._optimizer, self._step, self._parameters = optimizer, optimizer.step, parameters
        self._clip_norm, self._clip_value = clip_norm, clip_value
        # The sums are relative to the first microbatch's weight, so a single gradient is never rounded.
        self._sums: list[Any] = []
        self._unit = self._weight = 0.0
        self._steps = 0

    def add(self, gradients: list[Any], weight: float) -> None:
        """Add one microbatch's mean gradients to the step with the given weight.

        The method may modify the tensors, and it empties the list ``gradients`` so that they can be
        freed.
        """
        if weight and not self._weight:
            self._sums, self._unit = [*gradients], weight
        elif weight:
            for index, (total, new) in enumerate(zip(self._sums, gradients, strict=True)):
                if new is not None and total is not None:
                    total.add_(new, alpha=weight / self._unit)
                elif new is not None:
                    self._sums[index] = new.mul_(weight / self._unit)
        self._weight += weight
        gradients.clear()

    def step(self) -> None:
        """Apply the weighted mean of the gradients since the last step, unless there are none."""
        if not self._weight:
            return
        used = [(p, g) for p, g in zip(self._parameters, self._sums, strict=True) if g is not None]
        parameters, scale = [parameter for parameter, _ in used], self._unit / self._weight
        for parameter, total in used:
            parameter.grad = total if scale == 1 else total.mul_(scale)
        self._sums, self._weight = [], 0.0
        if parameters and self._clip_value is not None:
            torch.nn.utils.clip_grad_value_(parameters, self._clip_value)
        if parameters and self._clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(parameters, self._clip_norm)
        self._step()
        for parameter in parameters:
            parameter.grad = None
        torch.clear_autocast_cache()  # in case the whole loop is inside one autocast block
        self._steps += 1
        if self._steps == CHECKED_STEP:
            self._check_no_copy(parameters)

    def _check_no_copy(self, parameters: Sequence[Any]) -> None:
        """Raise `UserError` if the optimizer keeps its own copy of the weights (master weights).

        Such an optimizer would overwrite the result of each round with its copy. PyTorch's ASGD is
        allowed, because it never writes its copy back to the parameters.
        """

        def has_copy(parameter: Any) -> bool:
            state = self._optimizer.state.get(parameter, {}).values()
            tensors = [one for one in state if getattr(one, "shape", None) == parameter.shape]
            return any(is_copy(one, parameter) for one in tensors if isinstance(one, torch.Tensor))

        kind, largest = type(self._optimizer), max(parameters, key=torch.numel, default=None)
        if kind is not torch.optim.ASGD and largest is not None and has_copy(largest):
            raise UserError(
                f"{kind.__name__} keeps its own copy of the weights, which would undo each round: "
                "use float32 parameters, and an optimizer that updates them directly"
            )


def check_inner_optimizer(optimizer: Any) -> None:
    """Raise `UserError` unless this is a PyTorch optimizer whose ``step`` needs no argument."""
    kind = type(optimizer)
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UserError(f"the optimizer must be a torch.optim.Optimizer, not {kind.__name__}")
    if any(map(is_required, [*inspect.signature(kind.step).parameters.values()][1:])):
        raise UserError(f"{kind.__name__}.step() needs an argument, which is not supported")
