"""The shapes of convolutions, the layout of their images in memory, and their workspaces."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.engine.window import Pair, Window
from paramserver_kernels.errors import KernelError


@dataclass(frozen=True, slots=True)
class ConvolutionShape:
    """The shapes of one convolution."""

    batch: int
    channels: int
    plane: Pair
    filters: int
    window: Window

    @property
    def places(self) -> Pair:
        """The plane of its output."""
        return self.window.output_size(self.plane)

    @property
    def k(self) -> int:
        """The number of a filter's weights."""
        return self.channels * self.window.taps


class ConvolutionLayout:
    """The layout of an image of x in memory, and the offsets of its groups and taps."""

    def __init__(self, shape: ConvolutionShape, group: int) -> None:
        (h, w), window = shape.plane, shape.window
        oh, ow = shape.places
        (pad_y, pad_x), (stride_y, stride_x) = window.padding, window.stride
        (far_y, far_x), (window_y, window_x) = window.dilation, window.size
        self.across = -(-ow // group)
        self.groups = oh * self.across
        width = self.across * group
        self.unfolded = bool(pad_y or pad_x or (group > 1 and (stride_x > 1 or width != ow)))
        self.phases = stride_x if self.unfolded and group > 1 else 1
        self.height, self.run = h, w
        if self.unfolded:
            self.height = h + 2 * pad_y
            reach = width + (window_x - 1) * far_x // self.phases
            self.run = max(reach if group > 1 else 0, -(-(w + 2 * pad_x) // self.phases))
        self.row = self.run * self.phases
        self.plane = self.height * self.row
        step = 1 if group > 1 else stride_x
        lines = np.arange(oh)[:, None] * stride_y * self.row
        self.bases = (lines + np.arange(self.across) * group * step).reshape(-1)
        columns = np.arange(window_x) * far_x
        in_row = columns % self.phases * self.run + columns // self.phases
        in_plane = np.arange(window_y)[:, None] * far_y * self.row + in_row
        planes = np.arange(shape.channels)[:, None, None] * self.plane
        self.taps = (planes + in_plane).reshape(-1)
        self.folding = (h, w, self.height, self.row, self.run, self.phases, pad_y, pad_x)


class Tables:
    """The layouts of recent shapes, with their tables on the device."""

    MOST = 64

    def __init__(self, device: DeviceContext, group: int) -> None:
        self._device = device
        self._group = group
        self._known: dict[tuple[Any, ...], tuple[ConvolutionLayout, Any, Any]] = {}

    def of(self, shape: ConvolutionShape) -> tuple[ConvolutionLayout, Any, Any]:
        """Return a shape's layout and its tables on the device: taps and bases."""
        key = (shape.channels, shape.plane, shape.window)
        found = self._known.get(key)
        if found is None:
            if len(self._known) >= self.MOST:
                self._known.clear()
            layout = ConvolutionLayout(shape, self._group)
            found = (layout, self._put(layout.taps), self._put(layout.bases))
            self._known[key] = found
        return found

    def _put(self, table: np.ndarray) -> Any:
        if table.max(initial=0) >= 1 << 31:
            raise KernelError(
                "a convolution takes images of up to 2^31 - 1 elements with their padding: "
                "use a smaller layer"
            )
        host = np.ascontiguousarray(table, np.int32)
        buffer = self._device.buffer(host.nbytes)
        with self._device.unrecorded():
            self._device.copy_in(buffer, 0, host)
            self._device.finish()
        return buffer


class Workspace:
    """A buffer that grows to the largest size needed so far."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._buffer: Any = None
        self._bytes = 0

    def of(self, elements: int) -> Any:
        """Return a buffer of at least `elements` float32."""
        if elements * 4 > self._bytes:
            self._buffer = self._device.buffer(elements * 4)
            self._bytes = elements * 4
        return self._buffer
