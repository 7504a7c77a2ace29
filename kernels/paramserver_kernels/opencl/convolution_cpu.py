"""Direct convolution for AVX2 CPUs (16 registers of 8 floats), vectorized over output positions."""

from typing import Any

import numpy as np

from paramserver_kernels.device.device import BufferRef, DeviceContext, source
from paramserver_kernels.device.kernel import ITEMS, VIEW, build_kernels
from paramserver_kernels.engine.convolution import Convolution, ConvolutionShape
from paramserver_kernels.opencl.convolution_layout import (
    ConvolutionKernels,
    ConvolutionLayout,
    LayoutCache,
    ScratchBuffer,
    warm_up,
)

GROUP_SIZE = 8
"""Adjacent output positions per vector."""
TILE_ROWS = 6
"""Filters or channels per register tile."""
POSITIONS_PER_BLOCK = 1200
"""The output positions that the weight gradient accumulates before it sums its vector lanes."""
CACHED_ELEMENTS = 4096
"""Elements of grad_output per block, sized to stay in a core's cache across all filter taps."""


class CpuConvolution(ConvolutionKernels):
    """Computes convolutions on a CPU, vectorized over output positions; see convolution.cl."""

    FORWARD_KERNEL = "convolve"
    GROUPS_PER_TILE = 2

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._layouts = LayoutCache(device, GROUP_SIZE)
        self._x, self._grad_output, self._transposed = (ScratchBuffer(device) for _ in range(3))
        with device.build_lock([source("common.cl", "pad.cl", "convolution.cl")]):
            self._build()
            warm_up(device, self.forward, self.backward_data, self.backward_filter)

    def _build(self) -> None:
        ints = (np.int32,)
        types: dict[str, tuple[Any, ...]] = {
            "pad": (*VIEW, None, *ints * 8, *ITEMS),
            "unpad": (None, *VIEW * 2, *ints * 9, *ITEMS),
            "transpose_weights": (*VIEW, None, *ints * 2, *ITEMS),
            "convolve": (*VIEW * 4, None, None, *ints * 8),
            "convolve_backward_data": (*VIEW, None, *VIEW * 2, None, None, *ints * 8),
            "convolve_backward_filter": (*VIEW * 4, None, None, *ints * 8),
        }
        text = source("common.cl", "pad.cl", "convolution.cl")
        self._kernels = build_kernels(self._device, text, **types)

    def _launch(self, name: str, items: int, work: int, *args: Any) -> None:
        """Launch a kernel over `items` items, each of which processes about `work` elements."""
        units = self._device.info.compute_units
        per_thread = max(1, 4096 // max(1, work), -(-items // (4 * units)))
        self._kernels[name]((-(-items // per_thread),), (1,), *args, items, per_thread)

    def _padded_input(
        self, shape: ConvolutionShape, layout: ConvolutionLayout, x: BufferRef
    ) -> BufferRef:
        if not layout.padded:
            return x
        planes = shape.batch * shape.channels
        destination = self._x.get(planes * layout.plane)
        self._launch("pad", planes, layout.plane, *x, destination, *layout.geometry)
        return destination, 0

    def _padded_grad_output(
        self, shape: ConvolutionShape, layout: ConvolutionLayout, grad_output: BufferRef
    ) -> BufferRef:
        """Return grad_output with its rows zero-padded to a multiple of `GROUP_SIZE`."""
        oh, ow = shape.output_size
        width = layout.groups_per_row * GROUP_SIZE
        if width == ow:
            return grad_output
        planes = shape.batch * shape.filters
        destination = self._grad_output.get(planes * oh * width)
        self._launch(
            "pad", planes, oh * width, *grad_output, destination, oh, ow, oh, width, width, 1, 0, 0
        )
        return destination, 0

    def forward(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the forward pass."""
        shape, x, w, out, epilogue = call
        bias = epilogue.bias
        layout, taps, bases = self._layouts.get(shape)
        x = self._padded_input(shape, layout, x)
        tiles = -(-layout.groups // self.GROUPS_PER_TILE)
        chunks = max(1, min(tiles, -(-4 * self._device.info.compute_units // shape.batch)))
        per_thread = -(-tiles // chunks)
        grid = (-(-tiles // per_thread), shape.batch)
        arrays = (*x, *w, *out, *(bias or out), taps, bases)
        fused = (int(bias is not None), epilogue.codes[0])
        sizes = (shape.channels * layout.plane, shape.filters, shape.k, *shape.output_size)
        self._kernels[self.FORWARD_KERNEL](grid, (1, 1), *arrays, *fused, *sizes, per_thread)

    def backward_data(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the gradient with respect to the input."""
        shape, out, w, grad_output, epilogue = call
        y = epilogue.y
        derivative = epilogue.codes[1]
        layout, taps, bases = self._layouts.get(shape)
        grad_output = self._padded_grad_output(shape, layout, grad_output)
        transposed = self._transposed.get(shape.k * shape.filters)
        self._launch(
            "transpose_weights", shape.k, shape.filters, *w, transposed, shape.filters, shape.k
        )
        planes = shape.batch * shape.channels
        destination = (self._x.get(planes * layout.plane), 0) if layout.padded else out
        grid = (-(-shape.channels // TILE_ROWS), shape.batch)
        arrays = (*grad_output, transposed, *destination, *(y or out), taps, bases)
        fused = 0 if layout.padded else derivative
        sizes = (shape.channels, layout.plane, shape.filters, shape.window.taps, *shape.output_size)
        block = max(1, CACHED_ELEMENTS // (2 * GROUP_SIZE * shape.filters))
        self._kernels["convolve_backward_data"](grid, (1, 1), *arrays, fused, *sizes, block)
        if layout.padded:
            work = shape.plane[0] * shape.plane[1]
            geometry = (*layout.geometry, derivative)
            self._launch("unpad", planes, work, destination[0], *out, *(y or out), *geometry)

    def backward_filter(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the gradient with respect to the weights and bias."""
        shape, x, out, grad_output, (grad_bias, _, _) = call
        layout, taps, bases = self._layouts.get(shape)
        x = self._padded_input(shape, layout, x)
        grad_output = self._padded_grad_output(shape, layout, grad_output)
        filters = -(-shape.filters // 3)
        quads = -(-shape.k // 4)
        units = self._device.info.compute_units
        chunks = max(1, min(quads, -(-8 * units // filters)))
        per_thread = -(-quads // chunks)
        grid = (filters, -(-quads // per_thread))
        arrays = (*x, *grad_output, *out, *(grad_bias or out), taps, bases)
        sizes = (shape.channels * layout.plane, shape.filters, shape.k, layout.groups, shape.batch)
        block = max(1, POSITIONS_PER_BLOCK // (layout.groups * GROUP_SIZE))
        scalars = (int(grad_bias is not None), *sizes, block, per_thread)
        self._kernels["convolve_backward_filter"](grid, (1, 1), *arrays, *scalars)
