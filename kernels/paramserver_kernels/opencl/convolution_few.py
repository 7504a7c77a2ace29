"""Convolution on CPU devices with 32 registers of 16 floats, from few planes or to few."""

from __future__ import annotations

import numpy as np

from paramserver_kernels.device.device import DeviceContext, Located, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl.convolution_cpu import CpuConvolution
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape, Workspace

PIECES = 16
"""Most parts of the minibatch whose sums are added up at the end."""
CACHED = 96 << 10
"""Elements of the output's gradient, about, that stay in a core's second-level cache for all taps."""

_AT = (None, np.uint64)


class FewConvolution(CpuConvolution):
    """The kernels of convolution_few.cl, and of convolution.cl for the gradient by the input."""

    def __init__(self, device: DeviceContext) -> None:
        self._sums = Workspace(device)
        super().__init__(device)

    def _build(self) -> None:
        super()._build()
        words = (np.int32,)
        program = self._device.build(source("common.cl", "convolution_few.cl"), {})
        self._kernels |= {
            name: Kernel(self._device, program, name, types)
            for name, types in (
                ("convolve_few", (*_AT * 4, None, None, *words * 8)),
                ("weights_few", (*_AT * 2, None, None, None, *words * 9)),
                ("add_few", (None, *_AT * 2, *words * 3, np.uint64, np.int32)),
            )
        }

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
        blocks = -(-layout.groups // 8)
        chunks = max(1, min(blocks, -(-4 * self._device.info.compute_units // shape.batch)))
        share = -(-blocks // chunks)
        self._kernels["convolve_few"](
            (-(-blocks // share), shape.batch),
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
        images = -(-shape.batch // PIECES)
        pieces = -(-shape.batch // images)
        tiles = -(-shape.filters // 4) * -(-shape.k // 5)
        share = -(-tiles // min(tiles, -(-2 * self._device.info.compute_units // pieces)))
        partial = self._sums.of(pieces * shape.filters * (shape.k + 1))
        self._kernels["weights_few"](
            (-(-tiles // share), pieces),
            (1, 1),
            *x,
            *delta,
            partial,
            taps,
            bases,
            int(sums is not None),
            shape.channels * layout.plane,
            shape.filters,
            shape.k,
            layout.groups,
            shape.batch,
            images,
            max(1, CACHED // (shape.filters * layout.groups * 8)),
            share,
        )
        items = shape.filters * (shape.k + (sums is not None))
        numbers = (pieces, shape.filters, shape.k)
        self._items("add_few", items, pieces, partial, *out, *(sums or out), *numbers)
