"""Convolution on GPUs: products through local memory, whose operands are gathered."""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver_kernels.device.device import DeviceContext, Located, define, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl.convolution_kernels import ConvolutionKernels
from paramserver_kernels.opencl.convolution_layout import (
    ConvolutionLayout,
    ConvolutionShape,
    Tables,
    Workspace,
)
from paramserver_kernels.opencl.tiling import SPAN

PIECES = 64
"""Most work-groups for the sum over a minibatch."""

_AT = (None, np.uint64)


class GpuConvolution(ConvolutionKernels):
    """The kernels of convolution_local.cl."""

    def __init__(self, device: DeviceContext) -> None:
        self._tables = Tables(device, 1)
        self._x, self._pieces = Workspace(device), Workspace(device)
        types = (*_AT * 4, None, None, *(np.int32,) * 23)
        texts = [
            define({"PART": part}) + source("common.cl", "convolution_local.cl")
            for part in range(3)
        ]
        with device.building(texts):
            programs = [device.build(text, {}) for text in texts]
            self._parts = [Kernel(device, program, "gathered", types) for program in programs]
            adding = (None, *_AT * 2, np.int32, np.int32, np.uint64, np.uint64)
            self._add = Kernel(device, programs[2], "add_pieces", adding)
            unfolding = (*_AT, None, *(np.int32,) * 8, np.uint64, np.int32)
            text = source("common.cl", "unfold.cl")
            self._unfold = Kernel(device, device.build(text, {}), "unfold", unfolding)

    def _laid_out(self, shape: ConvolutionShape, layout: ConvolutionLayout, x: Located) -> Located:
        if not layout.unfolded:
            return x
        planes = shape.batch * shape.channels
        to = self._x.of(planes * layout.plane)
        self._unfold((planes,), None, *x, to, *layout.folding, planes, 1)
        return to, 0

    def _run(
        self, kernel: Kernel, shape: ConvolutionShape, sums: tuple[int, int, int], *args: Any
    ) -> None:
        m, n, total = sums
        *arrays, piece = args
        layout, _, _ = self._tables.of(shape)
        (oh, ow), window = shape.places, shape.window
        grid = (-(-n // SPAN) * 16, -(-m // SPAN) * 16, -(-total // piece))
        kernel(
            grid,
            (16, 16, 1),
            *arrays,
            piece,
            m,
            n,
            total,
            shape.batch,
            shape.channels,
            shape.filters,
            window.taps,
            oh * ow,
            shape.channels * layout.plane,
            *shape.plane,
            oh,
            ow,
            window.size[1],
            *window.stride,
            *window.padding,
            *window.dilation,
        )

    def forward(
        self,
        shape: ConvolutionShape,
        x: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the output."""
        bias = epilogue.bias
        layout, taps, bases = self._tables.of(shape)
        x = self._laid_out(shape, layout, x)
        sums = (shape.filters, shape.batch * layout.groups, shape.k)
        arrays = (*w, *x, *out, *(bias or out), taps, bases)
        numbers = (int(bias is not None), epilogue.codes[0])
        self._run(self._parts[0], shape, sums, *arrays, *numbers, shape.k)

    def input_gradient(
        self,
        shape: ConvolutionShape,
        delta: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the gradient by the input."""
        _, taps, bases = self._tables.of(shape)
        total = shape.filters * shape.window.taps
        sums = (shape.channels, shape.batch * shape.plane[0] * shape.plane[1], total)
        arrays = (*w, *delta, *out, *(epilogue.y or out), taps, bases, 0, epilogue.codes[1])
        self._run(self._parts[1], shape, sums, *arrays, total)

    def weights_gradient(
        self,
        shape: ConvolutionShape,
        x: Located,
        delta: Located,
        out: Located,
        sums: Located | None,
    ) -> None:
        """Enqueue the gradient by the weights."""
        layout, taps, bases = self._tables.of(shape)
        x = self._laid_out(shape, layout, x)
        size = shape.filters * shape.k
        tiles = -(-shape.filters // SPAN) * -(-shape.k // SPAN)
        images = -(-shape.batch // max(1, min(shape.batch, PIECES // tiles)))
        count = -(-shape.batch // images)
        items = size if sums is None else size + shape.filters
        pieces = self._pieces.of(count * items)
        extents = (shape.filters, shape.k, shape.batch * layout.groups)
        arrays = (*delta, *x, pieces, 0, *out, taps, bases, int(sums is not None), 0)
        self._run(self._parts[2], shape, extents, *arrays, images * layout.groups)
        numbers = (count, shape.filters, size, items)
        self._add((items,), None, pieces, *out, *(sums or out), *numbers)
