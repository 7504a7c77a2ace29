"""The interface that every family of convolution kernels implements."""

from typing import Protocol

from paramserver_kernels.device.device import BufferRef
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape


class ConvolutionKernels(Protocol):
    """The three passes of a convolution; arguments are as in `Engine` and already validated."""

    def forward(
        self,
        shape: ConvolutionShape,
        x: BufferRef,
        w: BufferRef,
        out: BufferRef,
        epilogue: Epilogue[BufferRef],
    ) -> None:
        """Enqueue the forward pass, fused with the epilogue's bias and activation."""

    def backward_data(
        self,
        shape: ConvolutionShape,
        grad_output: BufferRef,
        w: BufferRef,
        out: BufferRef,
        epilogue: Epilogue[BufferRef],
    ) -> None:
        """Enqueue the input gradient, fused with the epilogue's derivative."""

    def backward_filter(
        self,
        shape: ConvolutionShape,
        x: BufferRef,
        grad_output: BufferRef,
        out: BufferRef,
        grad_bias: BufferRef | None,
    ) -> None:
        """Enqueue the weight gradient, and the bias gradient unless `grad_bias` is None."""
