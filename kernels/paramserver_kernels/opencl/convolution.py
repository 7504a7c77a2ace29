"""Convolution on an OpenCL device: chooses the kernels for each shape."""

from __future__ import annotations

from functools import cached_property

from paramserver_kernels.device.device import DeviceContext, Located
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl.convolution_cpu import CpuConvolution
from paramserver_kernels.opencl.convolution_few import FewConvolution
from paramserver_kernels.opencl.convolution_gpu import GpuConvolution
from paramserver_kernels.opencl.convolution_kernels import ConvolutionKernels
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape
from paramserver_kernels.opencl.convolution_wide import WideConvolution, suits


class Convolution(ConvolutionKernels):
    """The three products of a convolution, computed without a matrix of patches.

    Kernels are built when the first shape needs them. Workspaces grow to what the largest shape needs,
    and are then reused.
    """

    def __init__(self, device: DeviceContext) -> None:
        self._device = device

    @cached_property
    def _usual(self) -> ConvolutionKernels:
        if self._device.info.type != "cpu":
            return GpuConvolution(self._device)
        return (FewConvolution if self._device.wide else CpuConvolution)(self._device)

    @cached_property
    def _wide(self) -> WideConvolution:
        return WideConvolution(self._device)

    def _kernels(self, inner: int, lanes: int, row: int = 0) -> ConvolutionKernels:
        """Return the kernels for a convolution from `inner` to `lanes` planes, with rows of `row`."""
        return self._wide if self._device.wide and suits(inner, lanes, row) else self._usual

    def forward(
        self,
        shape: ConvolutionShape,
        x: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the output."""
        kernels = self._kernels(shape.channels, shape.filters, shape.places[1])
        kernels.forward(shape, x, w, out, epilogue)

    def input_gradient(
        self,
        shape: ConvolutionShape,
        delta: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the gradient by the input."""
        kernels = self._kernels(shape.filters, shape.channels)
        kernels.input_gradient(shape, delta, w, out, epilogue)

    def weights_gradient(
        self,
        shape: ConvolutionShape,
        x: Located,
        delta: Located,
        out: Located,
        sums: Located | None,
    ) -> None:
        """Enqueue the gradient by the weights."""
        kernels = self._kernels(shape.channels, shape.filters)
        kernels.weights_gradient(shape, x, delta, out, sums)
