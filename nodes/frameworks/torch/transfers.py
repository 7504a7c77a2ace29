"""Moves gradients between a device and the host, with a bounded amount of pinned memory.

A copy from a GPU overlaps with computation only if its target is pinned. But pinned memory cannot be
swapped, and PyTorch rounds each block up to a power of two and keeps it for reuse. So a gradient passes
through pinned memory in slices, on its way to ordinary memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from paramserver.shard import Elements

MAX_PINNED_BYTES = 128 << 20
"""The most pinned bytes for each purpose: downloads, uploads, and partial sums that wait."""
SLICE_SIZE = 1 << 22
"""The most elements that are copied or widened at once."""
_ASYNCHRONOUS = ("cuda", "xpu")
"""The devices whose copies are not waited for. Such copies have corrupted data on MPS."""


class _Copy(NamedTuple):
    """An unfinished copy of a slice from the device, through ``pinned`` memory, to ``target``.

    ``on_arrival`` is set for a tensor's last slice, and is called once that has been copied.
    """

    event: Any
    pinned: Any
    target: Any
    on_arrival: Callable[[], None] | None


class HostTransfers:
    """The copies to and from the host of one loop over microbatches."""

    def __init__(self) -> None:
        self._copies: deque[_Copy] = deque()
        self._copying_bytes = 0
        self._offloaded_bytes = 0
        self._uploading_bytes = 0

    def download(self, tensor: Any, deliver: Callable[[Elements], None]) -> None:
        """Pass a flat tensor's elements to ``deliver`` once they are on the host; see `finish`."""
        if tensor.device.type not in _ASYNCHRONOUS or not tensor.numel():
            deliver(_to_elements(tensor.cpu()))
            return
        on_host = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        for start in range(0, len(tensor), SLICE_SIZE):
            stop = start + SLICE_SIZE
            target = on_host[start:stop]
            self.finish(leaving=MAX_PINNED_BYTES - target.nbytes)
            pinned = torch.empty_like(target, pin_memory=True)
            pinned.copy_(tensor[start:stop], non_blocking=True)
            event = torch.accelerator.current_stream(tensor.device).record_event()
            on_arrival = partial(deliver, _to_elements(on_host)) if stop >= len(tensor) else None
            self._copies.append(_Copy(event, pinned, target, on_arrival))
            self._copying_bytes += target.nbytes

    def finish(self, leaving: int = 0) -> None:
        """Complete the finished downloads, and wait until at most ``leaving`` bytes are in flight."""
        while self._copies and (self._copying_bytes > leaving or self._copies[0].event.query()):
            copy = self._copies.popleft()
            self._copying_bytes -= copy.target.nbytes
            copy.event.synchronize()
            copy.target.copy_(copy.pinned)
            if copy.on_arrival is not None:
                copy.on_arrival()

    def upload(self, array: Any, device: Any) -> Any:
        """Copy an array or a tensor to ``device``, asynchronously if enough pinned memory is left."""
        tensor = torch.from_numpy(array) if isinstance(array, np.ndarray) else array
        if tensor.dtype == torch.uint16:
            tensor = tensor.view(torch.bfloat16)
        if tensor.is_cpu and device.type in _ASYNCHRONOUS:
            self._uploading_bytes += tensor.nbytes
            if self._uploading_bytes <= MAX_PINNED_BYTES:
                return tensor.pin_memory().to(device, non_blocking=True)
            self._uploading_bytes = 0  # the blocking copy below waits for the earlier ones too
        return tensor.to(device)

    def offload(self, tensor: Any) -> Callable[[], Any]:
        """Copy a tensor to the host, and return a function that brings it back to its device."""
        device = tensor.device
        has_room = self._offloaded_bytes + tensor.nbytes <= MAX_PINNED_BYTES
        if device.type not in _ASYNCHRONOUS or not has_room:
            return partial(tensor.cpu().to, device)
        pinned = tensor.to("cpu", non_blocking=True)  # the stream keeps the copies in order
        self._offloaded_bytes += pinned.nbytes

        def bring_back() -> Any:
            self._offloaded_bytes -= pinned.nbytes
            return pinned.to(device, non_blocking=True)

        return bring_back


def _to_elements(tensor: Any) -> Elements:
    if tensor.dtype == torch.bfloat16:
        tensor = tensor.view(torch.uint16)
    return np.asarray(tensor.numpy())
