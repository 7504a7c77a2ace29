"""Convolution on CPU devices with 16 registers of 8 floats (AVX2): vectors over places."""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver_kernels.device.device import DeviceContext, Located, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.window import Window
from paramserver_kernels.opencl.convolution_kernels import ConvolutionKernels
from paramserver_kernels.opencl.convolution_layout import (
    ConvolutionLayout,
    ConvolutionShape,
    Tables,
    Workspace,
)

GROUP = 8
"""Neighboring places in a vector."""
ROWS = 6
"""Filters or channels of a tile."""
LANES_A_BLOCK = 1200
"""Places that a tile of the weights' gradient sums before its lanes are added up."""
CACHED = 4096
"""Elements of the output's gradient that stay in a core's cache for all taps."""

_AT = (None, np.uint64)


class CpuConvolution(ConvolutionKernels):
    """The kernels of convolution.cl."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._tables = Tables(device, GROUP)
        self._x, self._delta, self._transposed = (
            Workspace(device),
            Workspace(device),
            Workspace(device),
        )
        with device.building([source("common.cl", "unfold.cl", "convolution.cl")]):
            self._build()
            with device.unrecorded():
                self._warm()

    def _build(self) -> None:
        words = (np.int32,)
        shared = (np.uint64, np.int32)
        types: dict[str, tuple[Any, ...]] = {
            "unfold": (*_AT, None, *words * 8, *shared),
            "fold": (None, *_AT * 2, *words * 9, *shared),
            "transpose_weights": (*_AT, None, *words * 2, *shared),
            "convolve": (*_AT * 4, None, None, *words * 8),
            "convolve_input": (*_AT, None, *_AT * 2, None, None, *words * 8),
            "convolve_weights": (*_AT * 4, None, None, *words * 8),
        }
        program = self._device.build(source("common.cl", "unfold.cl", "convolution.cl"), {})
        self._kernels = {
            name: Kernel(self._device, program, name, of) for name, of in types.items()
        }

    def _warm(self) -> None:
        """Run every kernel once: many devices compile at the first launch."""
        shape = ConvolutionShape(1, 1, (1, 1), 1, Window((1, 1)))
        x, w, out = ((self._device.buffer(64), 0) for _ in range(3))
        self.forward(shape, x, w, out, NO_EPILOGUE)
        self.input_gradient(shape, x, w, out, Epilogue(derivative=("relu", out)))
        self.weights_gradient(shape, x, w, out, None)
        self._device.finish()

    def _items(self, name: str, items: int, work: int, *args: Any) -> None:
        """Run a kernel over items that cost about `work` each."""
        units = self._device.info.compute_units
        share = max(1, 4096 // max(1, work), -(-items // (4 * units)))
        self._kernels[name]((-(-items // share),), (1,), *args, items, share)

    def _laid_out(self, shape: ConvolutionShape, layout: ConvolutionLayout, x: Located) -> Located:
        if not layout.unfolded:
            return x
        planes = shape.batch * shape.channels
        to = self._x.of(planes * layout.plane)
        self._items("unfold", planes, layout.plane, *x, to, *layout.folding)
        return to, 0

    def _in_groups(
        self, shape: ConvolutionShape, layout: ConvolutionLayout, delta: Located
    ) -> Located:
        """Return the output's gradient with rows of whole groups, zero past their end."""
        oh, ow = shape.places
        width = layout.across * GROUP
        if width == ow:
            return delta
        planes = shape.batch * shape.filters
        to = self._delta.of(planes * oh * width)
        self._items("unfold", planes, oh * width, *delta, to, oh, ow, oh, width, width, 1, 0, 0)
        return to, 0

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
        pairs = -(-layout.groups // 2)
        chunks = max(1, min(pairs, -(-4 * self._device.info.compute_units // shape.batch)))
        share = -(-pairs // chunks)
        self._kernels["convolve"](
            (-(-pairs // share), shape.batch),
            (1, 1),
            *x,
            *w,
            *out,
            *(bias or out),
            taps,
            bases,
            int(bias is not None),
            epilogue.codes[0],
            shape.channels * layout.plane,
            shape.filters,
            shape.k,
            *shape.places,
            share,
        )

    def input_gradient(
        self,
        shape: ConvolutionShape,
        delta: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the gradient by the input."""
        y, derivative = epilogue.y, epilogue.codes[1]
        layout, taps, bases = self._tables.of(shape)
        delta = self._in_groups(shape, layout, delta)
        transposed = self._transposed.of(shape.k * shape.filters)
        self._items(
            "transpose_weights", shape.k, shape.filters, *w, transposed, shape.filters, shape.k
        )
        planes = shape.batch * shape.channels
        to = (self._x.of(planes * layout.plane), 0) if layout.unfolded else out
        self._kernels["convolve_input"](
            (-(-shape.channels // ROWS), shape.batch),
            (1, 1),
            *delta,
            transposed,
            *to,
            *(y or out),
            taps,
            bases,
            0 if layout.unfolded else derivative,
            shape.channels,
            layout.plane,
            shape.filters,
            shape.window.taps,
            *shape.places,
            max(1, CACHED // (2 * GROUP * shape.filters)),
        )
        if layout.unfolded:
            work = shape.plane[0] * shape.plane[1]
            folding = (*layout.folding, derivative)
            self._items("fold", planes, work, to[0], *out, *(y or out), *folding)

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
        delta = self._in_groups(shape, layout, delta)
        filters, quads = -(-shape.filters // 3), -(-shape.k // 4)
        units = self._device.info.compute_units
        chunks = max(1, min(quads, -(-8 * units // filters)))
        share = -(-quads // chunks)
        self._kernels["convolve_weights"](
            (filters, -(-quads // share)),
            (1, 1),
            *x,
            *delta,
            *out,
            *(sums or out),
            taps,
            bases,
            int(sums is not None),
            shape.channels * layout.plane,
            shape.filters,
            shape.k,
            layout.groups,
            shape.batch,
            max(1, LANES_A_BLOCK // (layout.groups * GROUP)),
            share,
        )
