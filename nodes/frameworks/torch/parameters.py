"""Connects a model's trainable parameters and their gradients to the table's transfer buffers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, NoReturn

import torch

from nodes.frameworks.description import Slot, overlapping
from paramserver.base import Floats
from paramserver.errors import UserError

MAX_CACHED_BUFFERS = 24
"""The maximum number of transfer buffers whose tensor views are cached.

A worker has two buffers for weights, and one buffer for gradients per level of the reduction tree.
"""


class _HiddenGradient(torch.Tensor):
    """A placeholder for ``parameter.grad`` that raises `UserError` on any use.

    It keeps a script from treating one microbatch's gradient as the gradient of the whole step.
    """

    @classmethod
    def __torch_function__(cls, *_: object, **__: object) -> NoReturn:
        raise UserError(
            "parameter.grad is not available: the loop sees only one microbatch of a step. To clip "
            "the whole step's gradient, pass clip_norm= or clip_value= to prepare(). Use bfloat16 "
            "instead of a GradScaler"
        )

    def __repr__(self) -> str:
        return "<the gradient of a microbatch>"


class TorchParameters:
    """A model's trainable parameters, in table order.

    A contiguous float32 parameter on the CPU becomes a view of the array into which the worker pulls
    the weights. Its gradient is moved into the array that the worker pushes as soon as autograd has
    computed it. Any other parameter is copied from and to those arrays, and the table holds its float32
    master weights.

    Args:
        parameters: The script's parameters.
        slots: Their places in the table.
        aliased: The parameters that must keep their own memory, because other tensors are views of it.

    Attributes:
        used: Whether each parameter got a gradient in the last `backward`.
    """

    def __init__(
        self,
        parameters: Sequence[Any],
        slots: Sequence[Slot],
        aliased: Collection[Any] = frozenset(),
    ) -> None:
        self._parameters, self._slots = parameters, slots
        self._shared = [
            p.device.type == "cpu"
            and p.dtype == torch.float32
            and p.is_contiguous()
            and p not in aliased
            for p in parameters
        ]
        self._hidden = [
            p.new_zeros(()).expand(p.shape).as_subclass(_HiddenGradient) for p in parameters
        ]
        self._views: dict[int, list[Any]] = {}
        self.used = [False] * len(parameters)
        self._gradients: list[Any] | None = None  # their destinations, only during `backward`
        self._padding = [index for slot in slots for index in range(slot.elements.stop, slot.stop)]
        self._hooks = [
            p.register_post_accumulate_grad_hook(partial(self._take_gradient, index))
            for index, p in enumerate(parameters)
        ]
        self.clear_gradients()

    def _take_gradient(self, index: int, parameter: Any) -> None:
        """Move a gradient that autograd has just computed into its slot of the array to push.

        Autograd could accumulate directly in the slot, but the slot would then have to be zeroed first.
        """
        self.used[index], view = True, self._require_backward()[index]
        if self._shared[index] and parameter.grad is not None and parameter.grad is not view:
            _copy_gradient(parameter.grad, view)
            parameter.grad = view

    def _require_backward(self) -> list[Any]:
        if self._gradients is None:
            raise UserError("call run.backward(loss) instead of loss.backward()")
        return self._gradients

    def _backward(self, loss: Any, gradients: list[Any]) -> None:
        self._gradients = gradients
        try:
            loss.backward()
        finally:
            self._gradients = None

    def _views_of(self, table: Floats) -> list[Any]:
        # The views keep an array alive, so its address cannot be reused while it is a key.
        if (views := self._views.get(table.ctypes.data)) is None:
            if len(self._views) >= MAX_CACHED_BUFFERS:
                self._views.clear()
            views = self._views[table.ctypes.data] = [
                torch.from_numpy(table[slot.elements]).view(slot.tensor.shape)
                for slot in self._slots
            ]
        return views

    def release(self) -> None:
        """Drop the cached tensor views of the arrays through which weights and gradients travel.

        Parameters that are currently views of such an array stay valid.
        """
        self._views.clear()

    def read(self, table: Floats) -> None:
        """Copy the parameters into a table, float32 [size]."""
        for parameter, slot in zip(self._parameters, self._slots, strict=True):
            torch.from_numpy(table[slot.elements]).view(parameter.shape).copy_(parameter.detach())

    def use(self, weights: Floats, span: slice | None = None) -> None:
        """Set all parameters, or those that overlap ``span``, to their values in ``weights``.

        A parameter becomes a view of ``weights`` where that is possible, and gets a copy otherwise.
        """
        views = self._views_of(weights)
        for index in range(len(views)) if span is None else overlapping(self._slots, span):
            if self._shared[index]:
                self._parameters[index].data = views[index]
            else:
                self._parameters[index].data.copy_(views[index])
        torch.clear_autocast_cache()  # in case the whole loop is inside one autocast block

    def backward(self, loss: Any | None, out: Floats | None) -> None:
        """Write the gradient of ``loss`` into the parameters' slots of ``out``.

        If ``loss`` is None, the slots are filled with zeros.
        """
        assert out is not None
        out[self._padding] = 0
        self.used = [False] * len(self.used)
        views = self._views_of(out)
        if loss is not None:
            self.clear_gradients()
            self._backward(loss, views)
        for parameter, view, used, hidden in zip(
            self._parameters, views, self.used, self._hidden, strict=True
        ):
            if not used or parameter.grad is None:
                view.zero_()
            elif parameter.grad is not view:
                _copy_gradient(parameter.grad, view)
            parameter.grad = hidden

    def check_gradients(self) -> None:
        """Raise `UserError` if the script has replaced or cleared a gradient since `backward`."""
        for index, parameter in enumerate(self._parameters):
            if self.used[index] and parameter.grad is not self._hidden[index]:
                raise UserError(
                    f"the loop replaced the gradient of {self._slots[index].tensor.names[0]} between "
                    "run.backward() and optimizer.step(): to skip a parameter, call "
                    "requires_grad_(False) before the forward pass, and to skip a batch, pass weight=0"
                )

    def unused_ranges(self) -> tuple[tuple[int, int], ...]:
        """Return the ranges of table elements whose parameters got no gradient in `backward`.

        Adjacent ranges are merged.
        """
        ranges: list[tuple[int, int]] = []
        for slot, used in zip(self._slots, self.used, strict=True):
            if not used and slot.start < slot.stop:
                start = ranges.pop()[0] if ranges and ranges[-1][1] == slot.start else slot.start
                ranges.append((start, slot.stop))
        return tuple(ranges)

    def clear_gradients(self) -> None:
        """Set each parameter's ``grad`` to None."""
        for parameter in self._parameters:
            parameter.grad = None

    def detach(self, weights: Floats | None) -> None:
        """Disconnect the model from the run, by removing the gradient hooks from its parameters.

        If ``weights`` is given, each parameter gets its own copy of its values in that array.
        """
        self.release()
        self.clear_gradients()
        for hook in self._hooks:
            hook.remove()
        if weights is not None:
            members = zip(self._parameters, self._slots, self._shared, strict=True)
            for parameter, slot, shared in members:
                if shared:
                    parameter.data = torch.empty_like(parameter)
                values = torch.from_numpy(weights[slot.elements].copy()).view(parameter.shape)
                parameter.data.copy_(values)


def _copy_gradient(gradient: Any, out: Any) -> None:
    if gradient.is_sparse and (gradient.device, gradient.dtype) == (out.device, out.dtype):
        out.zero_().add_(gradient)  # without a dense copy of an embedding table
    else:
        out.copy_(gradient.to_dense())
