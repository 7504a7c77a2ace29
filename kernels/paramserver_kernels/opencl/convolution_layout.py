"""The code that all families of convolution kernels share: interface, input layout and workspaces."""

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np

from paramserver_kernels.device.device import BufferRef, DeviceContext
from paramserver_kernels.engine.convolution import Convolution, ConvolutionShape
from paramserver_kernels.engine.epilogue import NO_EPILOGUE
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.errors import KernelError


class ConvolutionLayout:
    """The memory layout of one input image and its offset tables (see convolution.cl).

    `bases` holds the offset of each vector of `group` output positions, and `taps` the offset of each
    filter tap relative to it. `padded` is True if the input must be copied into this layout first.
    """

    def __init__(self, shape: ConvolutionShape, group: int) -> None:
        h, w = shape.plane
        window = shape.window
        oh, ow = shape.output_size
        pad_y, pad_x = window.padding
        stride_y, stride_x = window.stride
        dilation_y, dilation_x = window.dilation
        window_y, window_x = window.size
        self.groups_per_row = -(-ow // group)
        self.groups = oh * self.groups_per_row
        width = self.groups_per_row * group
        self.padded = bool(pad_y or pad_x or (group > 1 and (stride_x > 1 or width != ow)))
        self.phases = stride_x if self.padded and group > 1 else 1
        self.height = h
        self.run = w
        if self.padded:
            self.height = h + 2 * pad_y
            reach = width + (window_x - 1) * dilation_x // self.phases
            self.run = max(reach if group > 1 else 0, -(-(w + 2 * pad_x) // self.phases))
        self.row = self.run * self.phases
        self.plane = self.height * self.row
        step = 1 if group > 1 else stride_x
        lines = np.arange(oh)[:, None] * stride_y * self.row
        self.bases = (lines + np.arange(self.groups_per_row) * group * step).reshape(-1)
        columns = np.arange(window_x) * dilation_x
        in_row = columns % self.phases * self.run + columns // self.phases
        in_plane = np.arange(window_y)[:, None] * dilation_y * self.row + in_row
        planes = np.arange(shape.channels)[:, None, None] * self.plane
        self.taps = (planes + in_plane).reshape(-1)
        self.geometry = (h, w, self.height, self.row, self.run, self.phases, pad_y, pad_x)


class LayoutCache:
    """Caches the layouts of recently used shapes, with their offset tables in device memory."""

    MAX_ENTRIES = 64

    def __init__(self, device: DeviceContext, group: int) -> None:
        self._device = device
        self._group = group
        self._entries: dict[tuple[Any, ...], tuple[ConvolutionLayout, Any, Any]] = {}

    def get(self, shape: ConvolutionShape) -> tuple[ConvolutionLayout, Any, Any]:
        """Return the layout for `shape` and the device buffers of its `taps` and `bases` tables."""
        key = (shape.channels, shape.plane, shape.window)
        entry = self._entries.get(key)
        if entry is None:
            if len(self._entries) >= self.MAX_ENTRIES:
                self._entries.clear()
            layout = ConvolutionLayout(shape, self._group)
            entry = (layout, self._upload(layout.taps), self._upload(layout.bases))
            self._entries[key] = entry
        return entry

    def _upload(self, table: np.ndarray) -> Any:
        if table.max(initial=0) >= 1 << 31:
            raise KernelError(
                "convolution: a padded image must have fewer than 2^31 elements: "
                "use a smaller layer"
            )
        host = np.ascontiguousarray(table, np.int32)
        buffer = self._device.buffer(host.nbytes)
        with self._device.recording_paused():
            self._device.copy_in(buffer, 0, host)
            self._device.finish()
        return buffer


class ScratchBuffer:
    """A scratch buffer that grows to the largest size requested."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._buffer: Any = None
        self._bytes = 0

    def get(self, elements: int) -> Any:
        """Return a buffer with room for at least `elements` floats."""
        if elements * 4 > self._bytes:
            self._buffer = self._device.buffer(elements * 4)
            self._bytes = elements * 4
        return self._buffer


class ConvolutionKernels(Protocol):
    """The interface of a family of convolution kernels: a forward pass and two backward passes."""

    def forward(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the forward pass, fused with the epilogue's bias and activation."""

    def backward_data(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the input gradient, fused with the epilogue's derivative."""

    def backward_filter(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the weight gradient, and the bias gradient if the epilogue has a bias."""


def warm_up(device: DeviceContext, *passes: Callable[[Convolution[BufferRef]], None]) -> None:
    """Run each pass on a convolution of one element, since many drivers compile on the first launch."""
    shape = ConvolutionShape(1, 1, (1, 1), 1, SlidingWindow((1, 1)))
    x, weights, y = ((device.buffer(64), 0) for _ in range(3))
    with device.recording_paused():
        for enqueue in passes:
            enqueue(Convolution(shape, x, weights, y, NO_EPILOGUE))
        device.finish()
