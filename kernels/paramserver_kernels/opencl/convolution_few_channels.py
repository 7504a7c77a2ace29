"""Direct convolution for AVX-512 CPUs when there are few input or output channels."""

from typing import Any

import numpy as np

from paramserver_kernels.device.device import BufferRef, DeviceContext, source
from paramserver_kernels.device.kernel import ITEMS, VIEW, build_kernels
from paramserver_kernels.engine.convolution import Convolution
from paramserver_kernels.opencl.convolution_cpu import CpuConvolution
from paramserver_kernels.opencl.convolution_layout import ScratchBuffer

MAX_SPLITS = 16
"""The maximum number of parts into which the weight gradient splits a minibatch.

The parts are computed in parallel, and a final kernel adds their partial sums in order. Their number
must not depend on the number of cores, because it determines the order of the sum.
"""
CACHED_ELEMENTS = 96 << 10
"""Approximate elements of grad_output per block, sized to stay in L2 cache across all filter taps."""


class FewChannelsConvolution(CpuConvolution):
    """Computes convolutions with few channels on an AVX-512 CPU; see convolution_few_channels.cl.

    The input gradient is inherited from `CpuConvolution`, and uses the kernels of convolution.cl.
    """

    FORWARD_KERNEL = "convolve_few_channels"
    GROUPS_PER_TILE = 8

    def __init__(self, device: DeviceContext) -> None:
        self._sums = ScratchBuffer(device)
        super().__init__(device)

    def _build(self) -> None:
        super()._build()
        ints = (np.int32,)
        types: dict[str, tuple[Any, ...]] = {
            self.FORWARD_KERNEL: (*VIEW * 4, None, None, *ints * 8),
            "backward_filter_few_channels": (*VIEW * 2, None, None, None, *ints * 9),
            "reduce_splits": (None, *VIEW * 2, *ints * 3, *ITEMS),
        }
        text = source("common.cl", "convolution_few_channels.cl")
        self._kernels |= build_kernels(self._device, text, **types)

    def backward_filter(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the gradient with respect to the weights and bias."""
        shape, x, out, grad_output, (grad_bias, _, _) = call
        layout, taps, bases = self._layouts.get(shape)
        x = self._padded_input(shape, layout, x)
        grad_output = self._padded_grad_output(shape, layout, grad_output)
        images = -(-shape.batch // MAX_SPLITS)
        splits = -(-shape.batch // images)
        tiles = -(-shape.filters // 4) * -(-shape.k // 5)
        per_thread = -(-tiles // min(tiles, -(-2 * self._device.info.compute_units // splits)))
        partial = self._sums.get(splits * shape.filters * (shape.k + 1))
        grid = (-(-tiles // per_thread), splits)
        arrays = (*x, *grad_output, partial, taps, bases)
        sizes = (shape.channels * layout.plane, shape.filters, shape.k, layout.groups, shape.batch)
        block = max(1, CACHED_ELEMENTS // (shape.filters * layout.groups * 8))
        args = (*arrays, int(grad_bias is not None), *sizes, images, block, per_thread)
        self._kernels["backward_filter_few_channels"](grid, (1, 1), *args)
        per_filter = shape.k if grad_bias is None else shape.k + 1
        items = shape.filters * per_filter
        scalars = (splits, shape.filters, shape.k)
        self._launch("reduce_splits", items, splits, partial, *out, *(grad_bias or out), *scalars)
