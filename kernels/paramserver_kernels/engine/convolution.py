"""The arguments of a convolution, as the engines pass them to their kernels."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.window import Pair, SlidingWindow

ConvolutionPass = Literal["forward", "backward_data", "backward_filter"]


@dataclass(frozen=True, slots=True)
class ConvolutionShape:
    """The dimensions of a convolution. `plane` is the height and width of the input."""

    batch: int
    channels: int
    plane: Pair
    filters: int
    window: SlidingWindow

    @property
    def output_size(self) -> Pair:
        """The output's (OH, OW)."""
        return self.window.output_size(self.plane)

    @property
    def k(self) -> int:
        """The number of weights per filter, which is K of the equivalent GEMM."""
        return self.channels * self.window.taps


class Convolution[A](NamedTuple):
    """The validated arguments of one pass of a convolution.

    All passes name their arrays by the role that they have in the forward pass, as cuDNN does.

    Attributes:
        shape: The dimensions.
        x: [B,C,H,W]. The pass "backward_data" writes the gradient of the input to it.
        weights: [F,C,h,w]. The pass "backward_filter" writes the gradient of the weights to it.
        y: [B,F,OH,OW]. The forward pass writes it, and the others read the output's gradient from it.
        epilogue: The elementwise operations that are fused into the pass. In "backward_filter",
            `epilogue.bias` is an output, which receives the gradient of the bias.
    """

    shape: ConvolutionShape
    x: A
    weights: A
    y: A
    epilogue: Epilogue[A]
