"""Dispatch each convolution to the kernels best suited to the device and shape."""

from functools import cached_property

from paramserver_kernels.device.device import BufferRef, DeviceContext
from paramserver_kernels.engine.convolution import Convolution, ConvolutionPass
from paramserver_kernels.opencl.convolution_cpu import CpuConvolution
from paramserver_kernels.opencl.convolution_few_channels import FewChannelsConvolution
from paramserver_kernels.opencl.convolution_gpu import GpuConvolution
from paramserver_kernels.opencl.convolution_layout import ConvolutionKernels
from paramserver_kernels.opencl.convolution_nhwc import NhwcConvolution, prefers_nhwc


class ConvolutionDispatcher:
    """Enqueues each convolution with the family of kernels that suits the device and the shape.

    None of the families builds an im2col matrix. Kernels are compiled on first use. Workspaces grow to
    fit the largest shape and are reused.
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

    def enqueue(self, kind: ConvolutionPass, call: Convolution[BufferRef]) -> None:
        """Enqueue one pass of a convolution.

        The kernels are chosen by the numbers of channels that the pass reads and writes.
        """
        shape = call.shape
        if kind == "forward":
            self._select(shape.channels, shape.filters, shape.output_size[1]).forward(call)
        elif kind == "backward_data":
            self._select(shape.filters, shape.channels).backward_data(call)
        else:
            self._select(shape.channels, shape.filters).backward_filter(call)

    def _select(self, read: int, written: int, out_width: int = 0) -> ConvolutionKernels:
        use_nhwc = self._device.has_avx512 and prefers_nhwc(read, written, out_width)
        return self._nhwc if use_nhwc else self._default
