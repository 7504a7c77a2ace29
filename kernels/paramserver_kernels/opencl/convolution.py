"""Dispatch each convolution to the kernels best suited to the device and shape."""

from __future__ import annotations

from functools import cached_property

from paramserver_kernels.device.device import BufferRef, DeviceContext
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl.convolution_cpu import CpuConvolution
from paramserver_kernels.opencl.convolution_few_channels import FewChannelsConvolution
from paramserver_kernels.opencl.convolution_gpu import GpuConvolution
from paramserver_kernels.opencl.convolution_kernels import ConvolutionKernels
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape
from paramserver_kernels.opencl.convolution_nhwc import NhwcConvolution, prefers_nhwc


class Convolution(ConvolutionKernels):
    """Forward and backward convolution without an im2col matrix.

    Kernels are compiled on first use. Workspaces grow to fit the largest shape and are reused.
    """

    def __init__(self, device: DeviceContext) -> None:
        self._device = device

    @cached_property
    def _default(self) -> ConvolutionKernels:
        if self._device.info.type != "cpu":
            return GpuConvolution(self._device)
        return (FewChannelsConvolution if self._device.has_avx512 else CpuConvolution)(self._device)

    @cached_property
    def _nhwc(self) -> NhwcConvolution:
        return NhwcConvolution(self._device)

    def _kernels(
        self, in_channels: int, out_channels: int, out_width: int = 0
    ) -> ConvolutionKernels:
        """Return the best kernel family for these channel counts and this output width."""
        return (
            self._nhwc
            if self._device.has_avx512 and prefers_nhwc(in_channels, out_channels, out_width)
            else self._default
        )

    def forward(
        self,
        shape: ConvolutionShape,
        x: BufferRef,
        w: BufferRef,
        out: BufferRef,
        epilogue: Epilogue[BufferRef],
    ) -> None:
        """Enqueue the forward pass."""
        kernels = self._kernels(shape.channels, shape.filters, shape.output_size[1])
        kernels.forward(shape, x, w, out, epilogue)

    def backward_data(
        self,
        shape: ConvolutionShape,
        grad_output: BufferRef,
        w: BufferRef,
        out: BufferRef,
        epilogue: Epilogue[BufferRef],
    ) -> None:
        """Enqueue the gradient with respect to the input."""
        kernels = self._kernels(shape.filters, shape.channels)
        kernels.backward_data(shape, grad_output, w, out, epilogue)

    def backward_filter(
        self,
        shape: ConvolutionShape,
        x: BufferRef,
        grad_output: BufferRef,
        out: BufferRef,
        grad_bias: BufferRef | None,
    ) -> None:
        """Enqueue the gradient with respect to the weights and bias."""
        kernels = self._kernels(shape.channels, shape.filters)
        kernels.backward_filter(shape, x, grad_output, out, grad_bias)
