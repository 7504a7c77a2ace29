"""Notices and undoes a microbatch's change to one buffer, and lets a script declare a counter."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch

from nodes.frameworks.torch import internals
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError

MAX_COPIED_ELEMENTS = 1 << 22
"""A larger buffer is copied only if it is a counter. Otherwise no change to it can be undone."""
_COUNTERS = "paramserver_counters"
"""The attribute of a module with the names of its counters. A copy of the module has it too."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def counter(module: torch.nn.Module, name: str) -> None:
    """Declare that a buffer is a counter, so that what the microbatches add to it adds up.

    Call this before the training loop. It also works with the adapters for accelerate, Lightning and
    the ``Trainer`` of transformers, and has no effect outside a run.

    Args:
        module: The module that has the buffer, or a model that contains that module.
        name: The buffer's name in ``module``, such as "load" or "layers.0.router.load". The buffer may
            have any shape and type, need not be persistent, and may still be None.

    Raises:
        UserError: There is no such buffer.

    Example:
        ```python
        self.register_buffer("load", torch.zeros(experts), persistent=False)
        paramserver.torch.counter(self, "load")
        ```
    """
    path, _, own_name = name.rpartition(".")
    owner = dict(module.named_modules(remove_duplicate=False)).get(path)
    if owner is None or own_name not in internals.buffers_of(owner):
        raise UserError(
            f"{type(module).__name__} has no buffer {name}: call register_buffer() before counter()"
        )
    vars(owner)[_COUNTERS] = frozenset({own_name, *vars(owner).get(_COUNTERS, ())})


class _Known(NamedTuple):
    """A buffer's tensor at some time, its version counter, and a copy of its values if they fit."""

    tensor: Any
    version: int
    values: Any


class BufferWatch:
    """Watches the buffer ``name`` of a module, which messages call ``label``.

    A buffer that ``is_late`` was registered within the loop. Its initial values are unknown, and other
    workers may not have it, so it is treated as a cache.
    """

    def __init__(self, module: Any, name: str, label: str, *, is_late: bool = False) -> None:
        self._module = module
        self._name = name
        self._label = label
        self.is_late = is_late
        self._known = _Known(None, 0, None)

    @property
    def is_counter(self) -> bool:
        """True if the script has passed the buffer to `counter`."""
        return self._name in vars(self._module).get(_COUNTERS, ())

    @property
    def is_cache(self) -> bool:
        """True if each worker keeps its own changes. Those to other buffers are undone and combined."""
        is_shared = self.is_counter or internals.is_persistent(self._module, self._name)
        return self.is_late or not is_shared

    @property
    def declaration(self) -> str:
        """The advice to declare this buffer a counter. It is equal for all modules of one class."""
        return (
            f'call paramserver.torch.counter(module, "{self._name}") for each '
            f"{type(self._module).__name__} before the training loop"
        )

    @property
    def tensor(self) -> Any:
        """The buffer's current tensor, or None if the module has cleared or deleted it."""
        try:
            return internals.buffers_of(self._module)[self._name]
        except KeyError:
            return None

    @property
    def values(self) -> Any:
        """The buffer's values at the last `remember`, or None if it had none or too many."""
        return self._known.values

    def remember(self) -> None:
        """Copy the buffer, for `has_changed` and `undo`."""
        tensor = self.tensor
        fits = (
            tensor is not None
            and not torch.nn.parameter.is_lazy(tensor)
            and (tensor.numel() <= MAX_COPIED_ELEMENTS or self.is_counter)
        )
        self._known = _Known(tensor, _version(tensor), tensor.detach().clone() if fits else None)

    def has_changed(self) -> Any:
        """Tell whether the buffer was written since `remember`. On a GPU, the result may be a tensor.

        No version counter notices a write through ``.data``, so the values are compared too.
        """
        tensor = self.tensor
        if tensor is not self._known.tensor or _version(tensor) != self._known.version:
            return True
        return _differ(tensor, self.values)

    def has_other_values(self) -> Any:
        """Like `has_changed`, but ignore a write of the same values, if they were copied."""
        return self.has_changed() if self.values is None else _differ(self.tensor, self.values)

    def undo(self) -> None:
        """Give the buffer the tensor and the values that it had at `remember`."""
        tensor, _, values = self._known
        if tensor is not None and values is None:
            raise UserError(
                f"the microbatches change the buffer {self._label}, which is too large for that"
            )
        if tensor is not None and not tensor.is_inference():  # which can only have been replaced
            if tensor.shape != values.shape:
                tensor.data = torch.empty_like(values)
            tensor.detach().copy_(values)
        internals.buffers_of(self._module)[self._name] = tensor
        self._known = _Known(tensor, _version(tensor), values)

    def assign(self, values: Any) -> None:
        """Give the buffer new values, in place if they fit."""
        tensor = self.tensor
        if tensor is not None and tensor.shape == values.shape and not tensor.is_inference():
            tensor.detach().copy_(values)
        else:
            internals.buffers_of(self._module)[self._name] = values


def _version(tensor: Any) -> int:
    """Return the number of writes to a tensor. One that was created in inference mode has no count."""
    if tensor is None or torch.nn.parameter.is_lazy(tensor) or tensor.is_inference():
        return -1
    return internals.version_of(tensor)


def _differ(now: Any, before: Any) -> Any:
    """Tell whether a buffer has other bits than its copy. Unlike numbers, bits make NaN equal NaN."""
    if not TORCH.is_tensor(before) or before.itemsize not in _INTEGERS:
        return False
    if now is None or (now.shape, now.dtype, now.device) != (
        before.shape,
        before.dtype,
        before.device,
    ):
        return True
    now = now.detach().resolve_conj().view(_INTEGERS[now.itemsize])
    before = before.view(now.dtype)
    return not np.array_equal(now.numpy(), before.numpy()) if now.is_cpu else (now != before).any()
