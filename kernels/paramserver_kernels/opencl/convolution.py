"""Dispatch each convolution to the kernels best suited to the device and shape."""

from functools import cached_property

from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.opencl.convolution_cpu import CpuConvolution
from paramserver_kernels.opencl.convolution_few_channels import FewChannelsConvolution
from paramserver_kernels.opencl.convolution_gpu import GpuConvolution
from paramserver_kernels.opencl.convolution_kernels import ConvolutionKernels
from paramserver_kernels.opencl.convolution_nhwc import NhwcConvolution, prefers_nhwc


class ConvolutionDispatcher:
    """Holds a device's families of convolution kernels, none of which builds an im2col matrix.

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

    def select(self, in_channels: int, out_channels: int, out_width: int = 0) -> ConvolutionKernels:
        """Return the best kernel family for these channel counts and this output width."""
        return (
            self._nhwc
            if self._device.has_avx512 and prefers_nhwc(in_channels, out_channels, out_width)
            else self._default
        )
