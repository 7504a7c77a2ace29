"""The signature that every family of convolution kernels has."""

from __future__ import annotations

from typing import Protocol

from paramserver_kernels.device.device import Located
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape


class ConvolutionKernels(Protocol):
    """The three products of a convolution; arguments as in `Engine`, already checked."""

    def forward(
        self,
        shape: ConvolutionShape,
        x: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the output, with the epilogue's bias and activation."""

    def input_gradient(
        self,
        shape: ConvolutionShape,
        delta: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the gradient by the input, with the epilogue's derivative."""

    def weights_gradient(
        self,
        shape: ConvolutionShape,
        x: Located,
        delta: Located,
        out: Located,
        sums: Located | None,
    ) -> None:
        """Enqueue the gradient by the weights, and delta's sums by filter if they are wanted."""
