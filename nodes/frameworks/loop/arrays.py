"""`DeviceArrays`, the few operations with which a run computes on a model's own device."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base import Span


class DeviceArrays:
    """Computes with flat arrays on one device. This base class uses NumPy.

    Each framework has a subclass. Only `read_norm` waits for the device.

    Attributes:
        xp: The framework's module, for the functions that it spells as NumPy does.
    """

    xp: Any = np

    def read(self, tensor: Any, span: Span) -> Any:
        """Return some of a tensor's elements, in row-major order, as float32 on this device.

        The result may share the tensor's memory.
        """
        return tensor.reshape(-1)[span.start : span.stop].astype(np.float32, copy=False)

    def write(self, tensor: Any, span: Span, values: Any) -> Any:
        """Set some of a tensor's elements, and return it. An immutable tensor is copied instead."""
        flat = tensor.reshape(-1) if tensor.flags.c_contiguous else tensor.flat
        flat[span.start : span.stop] = values
        return tensor

    def square_sum(self, array: Any) -> Any:
        """Return the sum of the squares of a flat array of any float type, as a float32 scalar."""
        return np.vdot(array, array)

    def read_norm(self, square_sums: Sequence[Any]) -> float:
        """Return the L2 norm of some arrays together, given the `square_sum` of each."""
        return math.sqrt(sum(self.xp.stack(square_sums).tolist())) if square_sums else 0.0

    def upload(self, array: npt.NDArray[Any]) -> Any:
        """Return a host's array on this device. The result may share its memory."""
        return array

    def download(self, array: Any) -> Callable[[], npt.NDArray[Any]]:
        """Start copying an array that no longer changes to the host.

        The result waits for the copy, and returns it. Another thread may call it, once this thread has
        started all its downloads.
        """
        return lambda: array

    def run(self, function: Callable[..., Any], codec: str, *arrays: Any) -> Any:
        """Return ``function(xp, codec, *arrays)``, which a framework may compile."""
        return function(self.xp, codec, *arrays)
