"""Convolution for GPUs as an implicit GEMM, tiled in local memory."""

from typing import Any

import numpy as np

from paramserver_kernels.device.device import BufferRef, DeviceContext, define, source
from paramserver_kernels.device.kernel import VIEW, Kernel
from paramserver_kernels.engine.convolution import Convolution, ConvolutionShape
from paramserver_kernels.engine.operation import ITEM_PER_THREAD
from paramserver_kernels.opencl.convolution_layout import (
    ConvolutionKernels,
    ConvolutionLayout,
    LayoutCache,
    ScratchBuffer,
)

GROUP_TILE = 64
"""Rows and columns of a work-group's tile. It must equal GROUP_TILE in convolution_local.cl."""
MAX_SPLITS = 64
"""Maximum number of work-groups that split the weight gradient's sum over the minibatch (split-K)."""


class GpuConvolution(ConvolutionKernels):
    """Computes convolutions on a GPU as implicit matrix products; see convolution_local.cl."""

    def __init__(self, device: DeviceContext) -> None:
        self._layouts = LayoutCache(device, 1)
        self._x = ScratchBuffer(device)
        self._partials = ScratchBuffer(device)
        types = (*VIEW * 4, None, None, *(np.int32,) * 23)
        texts = [
            define({"PASS": index}) + source("common.cl", "convolution_local.cl")
            for index in range(3)
        ]
        with device.build_lock(texts):
            programs = [device.build(text) for text in texts]
            self._passes = [Kernel(device, program, "implicit_gemm", types) for program in programs]
            reduce_types = (None, *VIEW * 2, np.int32, np.int32, np.uint64, np.uint64)
            self._reduce = Kernel(device, programs[2], "reduce_splits", reduce_types)
            pad_types = (*VIEW, None, *(np.int32,) * 4, np.uint64)
            self._pad = Kernel(device, programs[0], "pad", pad_types)

    def _padded_input(
        self, shape: ConvolutionShape, layout: ConvolutionLayout, x: BufferRef
    ) -> BufferRef:
        if not layout.padded:
            return x
        items = shape.batch * shape.channels * layout.plane
        destination = self._x.get(items)
        sizes = ITEM_PER_THREAD.launch_sizes(items)
        self._pad(*sizes, *x, destination, *shape.plane, *shape.window.padding, items)
        return destination, 0

    def _run(
        self, kernel: Kernel, shape: ConvolutionShape, sums: tuple[int, int, int], *args: Any
    ) -> None:
        m, n, total = sums
        *arrays, split_size = args
        layout, _, _ = self._layouts.get(shape)
        oh, ow = shape.output_size
        window = shape.window
        grid = (-(-n // GROUP_TILE) * 16, -(-m // GROUP_TILE) * 16, -(-total // split_size))
        counts = (shape.batch, shape.channels, shape.filters, window.taps, oh * ow)
        sizes = (shape.channels * layout.plane, *shape.plane, oh, ow)
        geometry = (window.size[1], *window.stride, *window.padding, *window.dilation)
        kernel(grid, (16, 16, 1), *arrays, split_size, m, n, total, *counts, *sizes, *geometry)

    def forward(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the forward pass."""
        shape, x, w, out, epilogue = call
        bias = epilogue.bias
        layout, taps, bases = self._layouts.get(shape)
        x = self._padded_input(shape, layout, x)
        sums = (shape.filters, shape.batch * layout.groups, shape.k)
        arrays = (*w, *x, *out, *(bias or out), taps, bases)
        scalars = (int(bias is not None), epilogue.codes[0])
        self._run(self._passes[0], shape, sums, *arrays, *scalars, shape.k)

    def backward_data(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the gradient with respect to the input."""
        shape, out, w, grad_output, epilogue = call
        _, taps, bases = self._layouts.get(shape)
        total = shape.filters * shape.window.taps
        sums = (shape.channels, shape.batch * shape.plane[0] * shape.plane[1], total)
        arrays = (*w, *grad_output, *out, *(epilogue.y or out), taps, bases, 0, epilogue.codes[1])
        self._run(self._passes[1], shape, sums, *arrays, total)

    def backward_filter(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the gradient with respect to the weights and bias."""
        shape, x, out, grad_output, (grad_bias, _, _) = call
        layout, taps, bases = self._layouts.get(shape)
        x = self._padded_input(shape, layout, x)
        size = shape.filters * shape.k
        tiles = -(-shape.filters // GROUP_TILE) * -(-shape.k // GROUP_TILE)
        images = -(-shape.batch // max(1, min(shape.batch, MAX_SPLITS // tiles)))
        count = -(-shape.batch // images)
        items = size if grad_bias is None else size + shape.filters
        partials = self._partials.get(count * items)
        extents = (shape.filters, shape.k, shape.batch * layout.groups)
        arrays = (*grad_output, *x, partials, 0, *out, taps, bases, int(grad_bias is not None), 0)
        self._run(self._passes[2], shape, extents, *arrays, images * layout.groups)
        scalars = (count, shape.filters, size, items)
        sizes = ITEM_PER_THREAD.launch_sizes(items)
        self._reduce(*sizes, partials, *out, *(grad_bias or out), *scalars)
