"""Combines the changes that a step's microbatches make to a model's buffers.

Every microbatch starts from the buffers as they were at the start of the step, and all workers then
learn what each microbatch made of them:

- The running statistics of normalization layers end up as if one process had run the microbatches in
  order. An exponential average is linear, so that result follows from the separate ones.
- The changes of an integer scalar, which is a counter, add up.
- Any other buffer must get the same value from every microbatch, as that of spectral normalization
  does. Otherwise no combination would be right, and the script is refused.

Buffers that are not persistent, such as caches, are left to each worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from nodes.frameworks.torch.state import TORCH
from paramserver.errors import UserError

MAX_CHANGING_ELEMENTS = 1 << 22
"""A larger buffer is not copied, so it must not change in the loop over microbatches."""
STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def is_normalization(module: Any) -> bool:
    """Return True for PyTorch's batch and instance normalization layers."""
    return isinstance(module, torch.nn.modules.batchnorm._NormBase)


class _Known(NamedTuple):
    """A buffer's tensor at the start of the step, its version counter, and a copy of its values."""

    tensor: Any
    version: int
    values: Any


def _differs(known: _Known) -> Any:
    """Tell whether a buffer has other bits than its copy. Unlike numbers, bits make NaN equal NaN."""
    now, before = known.tensor, known.values
    if not TORCH.is_tensor(before) or before.itemsize not in _INTEGERS:
        return False
    if (now.shape, now.dtype, now.device) != (before.shape, before.dtype, before.device):
        return True
    now, before = (one.detach().view(_INTEGERS[one.itemsize]) for one in (now, before))
    return not np.array_equal(now.numpy(), before.numpy()) if now.is_cpu else (now != before).any()


class Buffers:
    """Merges the changes that microbatches make to modules' buffers, such as batch statistics.

    Call `begin` before a loop over microbatches, `take_changes` after each microbatch, and `apply`
    after the loop.
    """

    def __init__(self, modules: dict[str, Any]) -> None:
        self._norms = [m for m in modules.values() if is_normalization(m) and m.track_running_stats]
        self._others = {
            f"{prefix}.{name}": (module, name)
            for prefix, module in modules.items()
            for name in module._buffers.keys()  # noqa: SIM118 (TorchScript's is not a dict)
            if name not in getattr(module, "_non_persistent_buffers_set", ())
            and not (is_normalization(module) and name in STATISTICS)
        }
        self._known: dict[str, _Known] = {}
        self._training: list[Any] = []
        self._before: list[Any] = []

    def _statistics(self, kind: str) -> list[Any]:
        return [module._buffers[kind] for module in self._training]

    def _gather(self) -> list[Any]:
        """Return all running means, variances and counts, as three vectors."""
        kinds = STATISTICS if self._training else ()
        return [torch.cat([t.reshape(-1) for t in self._statistics(kind)]) for kind in kinds]

    def _scatter(self, vectors: Sequence[Any]) -> None:
        for kind, vector in zip(STATISTICS, vectors, strict=False):
            tensors = [tensor.data.view(-1) for tensor in self._statistics(kind)]
            torch._foreach_copy_(tensors, vector.split([len(tensor) for tensor in tensors]))

    def begin(self) -> None:
        """Remember the buffers' values at the start of a loop over microbatches."""
        lazy = torch.nn.parameter.is_lazy
        self._training = [module for module in self._norms if not lazy(module.running_mean)]
        self._before = self._gather()
        for key in self._changed():
            module, name = self._others[key]
            tensor = module._buffers[name]
            fits = tensor is not None and tensor.numel() <= MAX_CHANGING_ELEMENTS
            version = tensor._version if tensor is not None else 0
            self._known[key] = _Known(tensor, version, tensor.detach().clone() if fits else None)

    def _changed(self) -> list[str]:
        """Return the buffers that differ from what is known about them.

        No version counter notices a write through ``.data``, so the values are compared too. All
        comparisons are queued before the first is read, so that a GPU is waited for only once.
        """
        flags = {key: self._has_changed(key) or _differs(self._known[key]) for key in self._others}
        return [key for key, flag in flags.items() if flag]

    def _has_changed(self, key: str) -> bool:
        module, name = self._others[key]
        tensor, known = module._buffers[name], self._known.get(key)
        if known is None or tensor is not known.tensor:
            return True
        return tensor is not None and tensor._version != known.version

    def take_changes(self) -> Any:
        """Return the buffers' values after a microbatch, for `apply`, and restore those at `begin`."""
        statistics, changed = self._gather(), {}
        self._scatter(self._before)
        for key in self._changed():
            (module, name), (tensor, _, values) = self._others[key], self._known[key]
            if values is None and tensor is not None:
                raise UserError(
                    f"the microbatches change the buffer {key}, which is too large for that"
                )
            changed[key] = module._buffers[name].detach().clone()
            if tensor is not None:
                if tensor.shape != values.shape:
                    tensor.data = torch.empty_like(values)
                tensor.detach().copy_(values)
                self._known[key] = _Known(tensor, tensor._version, values)
            module._buffers[name] = tensor
        return statistics, changed

    def apply(self, trees: Sequence[Any]) -> None:
        """Update the buffers from the results of `take_changes` for all microbatches, in order."""
        if self._before:
            self._scatter(self._combined([statistics for statistics, _ in trees]))
        for key in dict.fromkeys(key for _, changed in trees for key in changed):
            (module, name), old = self._others[key], self._known[key].values
            values = [changed.get(key, old) for _, changed in trees]
            if old is not None:  # other workers may have other kinds of device
                values = [value.to(old.device) for value in values]
            if old is not None and not old.dim() and old.dtype in (torch.int32, torch.int64):
                values = [old + sum(value - old for value in values)]
            if any(value is None or not torch.equal(value, values[0]) for value in values[1:]):
                raise UserError(
                    f"the microbatches give the buffer {key} different values, as the observers of "
                    "quantization-aware training and queues of examples do, and no combination of "
                    "them is right: update it after the loop over the batch, or pass microbatches=1"
                )
            if old is not None and old.shape == values[0].shape:
                module._buffers[name].detach().copy_(values[0])
            else:
                module._buffers[name] = values[0]

    def _combined(self, results: Sequence[Sequence[Any]]) -> list[Any]:
        """Return the statistics of one process that has run the microbatches in order.

        A microbatch that called a layer ``k`` times has turned its statistic ``r`` into
        ``(1 - momentum) ** k * r + s``. Starting from ``r + d`` adds ``(1 - momentum) ** k * d``.
        Without a momentum, the statistic is a mean over all calls, which gives other factors.
        """
        *before, counts = (vector.cpu() for vector in self._before)
        on_host = partial(torch.tensor, device="cpu")  # the script may have another default device
        sizes = on_host([len(tensor) for tensor in self._statistics("running_mean")])
        momenta = on_host([torch.nan if m.momentum is None else m.momentum for m in self._training])
        uncounted = [
            not isinstance(m, torch.nn.modules.batchnorm._BatchNorm) for m in self._training
        ]
        current, seen = before, counts
        for *after, new_counts in ([vector.cpu() for vector in result] for result in results):
            calls = new_counts - counts
            decay = (1 - momenta) ** (calls + on_host(uncounted))  # InstanceNorm does not count
            total = (seen + calls).clamp(min=1)
            kept = torch.where(momenta.isnan(), seen / total, decay).repeat_interleave(sizes)
            added = torch.where(momenta.isnan(), new_counts / total, 1).repeat_interleave(sizes)
            current = [
                start + kept * (now - start) + added * (new - start)
                for start, now, new in zip(before, current, after, strict=True)
            ]
            seen = seen + calls
        return [*current, seen]
