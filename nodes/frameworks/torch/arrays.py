"""`TorchArrays`, with which a run computes on a PyTorch device."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy.typing as npt
import torch

from nodes.frameworks.loop import DeviceArrays
from nodes.frameworks.torch.transfers import HostTransfers
from paramserver.base import Span


class TorchArrays(DeviceArrays):
    """The `DeviceArrays` of PyTorch, on ``device``."""

    xp = torch

    def __init__(self, device: Any) -> None:
        self._device = device
        self._transfers = HostTransfers()

    def read(self, tensor: Any, span: Span) -> Any:
        """See `DeviceArrays.read`."""
        return tensor.detach().reshape(-1)[span.start : span.stop].to(self._device, torch.float32)

    def write(self, tensor: Any, span: Span, values: Any) -> Any:
        """See `DeviceArrays.write`."""
        target = tensor.detach()
        dense = target.contiguous()
        dense.view(-1)[span.start : span.stop].copy_(values)
        if dense is not target:
            target.copy_(dense)
        return tensor

    def square_sum(self, array: Any) -> Any:
        """See `DeviceArrays.square_sum`."""
        if array.dtype == torch.float32:
            return torch.dot(array, array).to(self._device)
        return torch.linalg.vector_norm(array, dtype=torch.float32).square().to(self._device)

    def upload(self, array: npt.NDArray[Any]) -> Any:
        """See `DeviceArrays.upload`."""
        return HostTransfers().upload(array, self._device)

    def download(self, array: Any) -> Callable[[], npt.NDArray[Any]]:
        """See `DeviceArrays.download`."""
        arrived: list[Any] = []
        self._transfers.download(array, arrived.append)

        def fetch() -> Any:
            self._transfers.finish()
            return arrived[0]

        return fetch
