"""Collects the gradients of a step's microbatches, and turns their total into each ``.grad``.

A microbatch's backward pass writes into fresh tensors, which a `SubtreeAccumulator` adds on their
device. A hook hands each tensor on as soon as autograd has finished it, so the transfer
overlaps with the rest of the backward pass, as in DistributedDataParallel (Li et al. 2020). Meanwhile,
``.grad`` keeps the value that it had before the loop, and the total is then added to that.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from nodes.frameworks.group import Collective, Total
from nodes.frameworks.loop import Microbatch, SubtreeAccumulator
from nodes.frameworks.torch import internals
from nodes.frameworks.torch.buffers.combining import Buffers
from nodes.frameworks.torch.buffers.statistics import RunningStatistics
from nodes.frameworks.torch.state import applied_gradients
from nodes.frameworks.torch.transfers import SLICE_SIZE, HostTransfers
from paramserver.errors import UserError
from paramserver.shard.reducer.messages import FloatType

UNUSED, DENSE, SPARSE = range(3)
"""The kinds of gradient that a microbatch can give a parameter."""
_NARROW_TYPES: dict[Any, FloatType] = {torch.bfloat16: "bfloat16", torch.float16: "float16"}
_ZERO = torch.zeros((), device="cpu")


class TorchGradients:
    """Sums the PyTorch gradients of one loop over a step's microbatches; implements `Gradients`.

    Args:
        names: The name of each registered parameter, frozen or not, in the order of the forward pass.
        buffers: The registered modules' buffers.
        expects_overflow: True if the script has an enabled GradScaler.
        stays_on_device: True if there are no other workers, so that nothing needs to reach the host.
    """

    def __init__(
        self,
        names: dict[Any, str],
        buffers: Buffers,
        *,
        expects_overflow: bool,
        stays_on_device: bool,
    ) -> None:
        self._names = names
        self._buffers = buffers
        self._stays_on_device = stays_on_device
        self._flags = self._read_flags()
        self._parameters = [parameter for parameter in reversed(names) if parameter.requires_grad]
        self.sizes: Sequence[int] = [parameter.numel() for parameter in self._parameters]
        self.dtypes: Sequence[FloatType] = [
            _NARROW_TYPES.get(parameter.dtype, "float32") for parameter in self._parameters
        ]
        self._running = RunningStatistics(buffers.norms)
        self.statistics = int(self._running.size > 0)
        self.statistics_checksum = 0 if stays_on_device else self._running.checksum()
        if self.statistics:
            self.sizes = [*self.sizes, self._running.size]
            self.dtypes = [*self.dtypes, "float32"]
        self.expects_overflow = expects_overflow
        self._earlier = [parameter.grad for parameter in self._parameters]
        self._versions = [
            None if grad is None else internals.version_of(grad) for grad in self._earlier
        ]
        self._sent: list[Any] = [None] * len(self.sizes)
        self._transfers = HostTransfers()
        self._microbatch: Microbatch | None = None
        self._sums: SubtreeAccumulator | None = None
        buffers.begin()

    def _read_flags(self) -> list[tuple[bool, int]]:
        return [
            (parameter.requires_grad, internals.version_of(parameter)) for parameter in self._names
        ]

    def start(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> None:
        """Begin to collect the gradient of a microbatch, just before the script computes it."""
        self._microbatch = microbatch
        self._sums = sums
        self._fresh: list[Any] = [None] * len(self._parameters)
        self._kinds = bytearray(len(self._parameters))

    def backward(self, loss: Any, options: dict[str, Any]) -> None:
        """Add the gradient of a scaled loss to the current microbatch's."""
        assert self._microbatch is not None
        self._check_untouched()
        is_last = self._microbatch.calls == self._microbatch.expected_calls
        hooks = []
        for index, parameter in enumerate(self._parameters):
            parameter.grad = self._fresh[index]
            self._fresh[index] = None
            if is_last and not self._stays_on_device and parameter.requires_grad:
                hooks.append(
                    parameter.register_post_accumulate_grad_hook(partial(self._take, index))
                )
        try:
            loss.backward(**options)
        finally:
            for hook in hooks:
                hook.remove()
            for index, parameter in enumerate(self._parameters):
                self._fresh[index] = parameter.grad
                parameter.grad = self._earlier[index]
        for index, grad in enumerate(self._fresh):
            self._fresh[index] = _outside_cuda_graphs(grad)

    def _take(self, index: int, parameter: Any) -> None:
        grad = _outside_cuda_graphs(parameter.grad)
        parameter.grad = None
        self._add(index, grad)

    def _add(self, index: int, grad: Any) -> None:
        assert self._microbatch is not None
        assert self._sums is not None
        if grad is None:
            return
        if self._kinds[index]:  # as when checkpointed segments share a parameter
            self._microbatch.is_invalid = True
            return
        self._kinds[index] = SPARSE if grad.is_sparse else DENSE
        # Sums and totals overwrite this memory. But for `x + bias.view(1, -1)`, autograd may give the
        # bias a view of the gradient of x, which another parameter has, or which is still to be read.
        if grad.layout == torch.strided and internals.shares_memory(grad):
            grad = grad.clone()
        array = grad.detach().to_dense().reshape(-1)
        if _NARROW_TYPES.get(array.dtype) != self.dtypes[index]:
            array = array.float()
        weight = self._microbatch.weights[0]
        if isinstance(weight, torch.Tensor) and not self._microbatch.weight:
            # The weight is still unread, or zero. The gradient of a mean over nothing may be NaN.
            array.masked_fill_(weight.to(array.device) == 0, 0)
        self._sums.add(index, array)

    def _check_untouched(self) -> None:
        """Raise `UserError` if the script has changed a ``.grad`` since the loop began."""
        for parameter, earlier, version in zip(
            self._parameters, self._earlier, self._versions, strict=True
        ):
            if parameter.grad is not earlier or (
                earlier is not None and internals.version_of(earlier) != version
            ):
                raise UserError(
                    f"the gradient of {self._names[parameter]} was changed within a microbatch: leave "
                    "the backward pass to run.backward(), accelerator.backward() or the trainer, and "
                    "clear or clip gradients outside the loop over the microbatches, or in a callback"
                )

    def stop(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> Any:
        """End a microbatch, and add the rest of its gradient to ``sums``.

        The result, for `apply`, says which parameters got a gradient of which kind, and how the
        buffers have changed.
        """
        self._check_untouched()
        flags = self._read_flags()
        if flags != self._flags:
            changed = zip(self._names.values(), flags, self._flags, strict=True)
            raise UserError(
                f"{next(name for name, new, old in changed if new != old)} was written to, frozen or "
                "unfrozen within a microbatch, but not every worker computes one: do that outside the "
                "loop over the microbatches, or in a trainer's callback"
            )
        for index, grad in enumerate(self._fresh):
            self._fresh[index] = None
            self._add(index, grad)
            if not self._kinds[index]:
                sums.add(index, None)
        self._fresh = []
        term, statistics = self._running.take_changes(microbatch)
        if self.statistics:
            sums.add(len(self._parameters), term)
        self._transfers.finish()
        kinds = bytes(self._kinds) if microbatch.weight else bytes(len(self._kinds))
        # One host sends every microbatch's tree to every worker, so a byte for each tensor is too much.
        return zlib.compress(kinds), statistics, self._buffers.take_changes()

    def widen(self, array: Any) -> Any:
        """See `Gradients.widen`."""
        return array.float()

    def round(self, index: int, array: Any, factor: float | None) -> Any:
        """See `Gradients.round`."""
        if factor is not None:
            array.add_(0.0)  # see `apply`
        if factor not in (None, 1):
            # A device might round the factor to 16 bits, if the tensor had that type.
            for piece in array.split(SLICE_SIZE):
                piece.copy_(piece.float().mul_(factor))
        return array.to(self._parameters[index].dtype)

    def offload(self, array: Any) -> Callable[[], Any]:
        """See `Gradients.offload`."""
        return self._transfers.offload(array)

    def send(self, collective: Collective, index: int, array: Any) -> None:
        """Pass a finished sum to the collective, which leaves it on its device if no other needs it."""
        if array is None or self._stays_on_device:
            collective.send(index, array)
            return
        if array.is_cpu and self.dtypes[index] == "float32":
            self._sent[index] = array  # for `apply`
        self._transfers.download(array, partial(collective.send, index))

    def can_apply(self, trees: Sequence[Any]) -> bool:
        """See `Gradients.can_apply`."""
        return self._running.can_apply([statistics for _, statistics, _ in trees])

    def apply(self, total: Total, scale: float, loss_scale: float, trees: Sequence[Any]) -> None:
        """Add the step's gradient to ``.grad`` of each parameter that some microbatch has used."""
        used, statistics, changes = zip(*trees, strict=True)
        summed = None
        if self.statistics and total.arrays[-1] is not None:
            summed = torch.as_tensor(total.arrays[-1], device="cpu")
        self._running.apply(summed, statistics)
        self._buffers.apply(changes)
        kinds = np.array([np.frombuffer(zlib.decompress(one), np.uint8) for one in used])
        indices = np.flatnonzero(kinds.any(axis=0)).tolist()
        is_dense = (kinds == DENSE).any(axis=0).tolist()
        applied_gradients.note_loop(self._names, {self._parameters[index] for index in indices})
        for index in indices:
            parameter = self._parameters[index]
            array = total.arrays[index] if self.sizes[index] else torch.zeros(0)
            grad = self._transfers.upload(array, parameter.device)
            is_borrowed = total.is_borrowed and grad.is_cpu
            if self.dtypes[index] == "float32":
                # The tensor that was sent is free again. Adding zero turns -0.0 into 0.0, whose sign
                # would otherwise depend on where the zeros of an unused parameter were added.
                out = self._sent[index] if is_borrowed else grad
                grad = torch.add(_ZERO, grad, alpha=scale / loss_scale, out=out)
            elif is_borrowed:
                grad = grad / loss_scale
            elif loss_scale != 1:
                grad /= loss_scale
            grad = grad.view(parameter.shape)
            if not is_dense[index]:
                grad = grad.to(parameter.dtype).to_sparse(1)
            elif grad.dtype != parameter.dtype or not parameter.is_contiguous():
                grad = torch.empty_like(parameter).copy_(grad)
            if self._earlier[index] is None:
                parameter.grad = grad
            else:
                parameter.grad = self._earlier[index].add_(grad)

    def close(self) -> None:
        """Drop the partial sums."""
        self._sent = []
        self._fresh = []
        self._earlier = []
        self._microbatch = None
        self._sums = None


def _outside_cuda_graphs(grad: Any) -> Any:
    """Return a gradient or None, as a copy if it may be the output of a CUDA graph.

    With ``torch.compile(mode="reduce-overhead")``, the next forward pass reuses that output's memory.
    """
    if grad is None or grad.is_cpu or not internals.may_use_cuda_graphs():
        return grad
    return grad.clone()
