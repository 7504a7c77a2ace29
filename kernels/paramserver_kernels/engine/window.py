"""Sliding-window geometry for convolution and pooling."""

from dataclasses import dataclass, replace

from paramserver_kernels.errors import KernelError

Pair = tuple[int, int]


@dataclass(frozen=True, slots=True)
class SlidingWindow:
    """A 2-D sliding window. Each attribute is a pair (vertical, horizontal), in elements.

    Attributes:
        size: Kernel size.
        stride: Distance between adjacent window positions.
        padding: Padding added to each side of the input.
        dilation: Spacing between kernel elements.
    """

    size: Pair
    stride: Pair = (1, 1)
    padding: Pair = (0, 0)
    dilation: Pair = (1, 1)

    def __post_init__(self) -> None:
        if min(*self.size, *self.stride, *self.dilation) < 1 or min(self.padding) < 0:
            raise KernelError(f"{self}: size, stride, dilation must be >= 1 and padding >= 0")

    @property
    def taps(self) -> int:
        """The number of kernel elements (filter taps): height times width."""
        return self.size[0] * self.size[1]

    @property
    def span(self) -> Pair:
        """The height and width that the window covers, including the gaps of its dilation."""
        height, width = self.size
        return (height - 1) * self.dilation[0] + 1, (width - 1) * self.dilation[1] + 1

    def same(self, plane: Pair) -> tuple[SlidingWindow, Pair]:
        """Return this window with TensorFlow's "same" padding for an input of size `plane`.

        With that padding, the output has the size `ceil(plane / stride)`.

        Returns:
            The window with its padding on both sides, and the numbers of extra rows and columns (0 or
            1) that must be added only at the bottom and on the right.
        """
        rows, columns = (
            max((side - 1) // stride * stride + span - side, 0)
            for side, stride, span in zip(plane, self.stride, self.span, strict=True)
        )
        return replace(self, padding=(rows // 2, columns // 2)), (rows % 2, columns % 2)

    def output_size(self, plane: Pair) -> Pair:
        """Return the output size (OH, OW) for an input of size (H, W).

        Raises:
            KernelError: The window is larger than the padded input.
        """
        spans = self.span
        slack = [
            side + 2 * padding - span
            for side, padding, span in zip(plane, self.padding, spans, strict=True)
        ]
        if min(slack) < 0:
            raise KernelError(
                f"a window of {spans[0]} x {spans[1]} is larger than the input of "
                f"{plane[0]} x {plane[1]} with padding {self.padding[0]} x {self.padding[1]}"
            )
        return slack[0] // self.stride[0] + 1, slack[1] // self.stride[1] + 1
