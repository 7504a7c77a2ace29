"""Channels-last (NHWC) convolution for AVX-512 CPUs, vectorized over filters."""

from dataclasses import replace
from typing import Any

import numpy as np

from paramserver_kernels.device.device import BufferRef, DeviceContext, define, source
from paramserver_kernels.device.kernel import ITEMS, VIEW, build_kernels
from paramserver_kernels.engine.convolution import Convolution, ConvolutionShape
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.opencl.convolution_layout import ConvolutionKernels, ScratchBuffer, warm_up

TILE_ROWS_BY_WIDTH = {8: 12, 16: 12, 24: 12, 32: 12, 40: 8, 48: 8, 56: 6, 64: 6}
"""The number of rows in the register tile, for each tile width.

Most of these tiles use 24 vector registers as accumulators.
"""
CHUNK = 24
"""The number of weights per chunk in the weight gradient. A work-item computes whole chunks."""
MIN_CHANNELS = 8
"""Minimum input channels (filters, for the input gradient) for which these kernels are used."""
MIN_LANE_UTILIZATION = 0.75
"""Minimum fraction of vector lanes that a shape must fill for these kernels to be used."""
MAX_INPUT_TO_OUTPUT_RATIO = 1.2
"""The largest ratio of input to output area for which `use_forward_kernel` can return True."""
STRIP_ELEMENTS = 40 << 10
"""Approximate input elements converted to NHWC at a time (one strip of rows), sized for L2 cache."""
BLOCK_POSITIONS = 64
"""Approximate positions of grad_output per block, sized to stay in L1 cache across all weights."""
MAX_SPLITS = 16
"""The maximum number of parts into which the weight gradient splits a minibatch.

The parts are computed in parallel, and a final kernel adds their partial sums in order. Their number
must not depend on the number of cores, because it determines the order of the sum.
"""
MAX_PARTIAL_ELEMENTS = 2 << 20
"""The approximate limit on the number of elements in the weight gradient's partial sums.

To stay within it, a large layer splits its minibatch into fewer parts, down to four.
"""
WORK_ITEMS_PER_UNIT = 8
"""The maximum number of work-items per compute unit, which is enough to balance the load."""


class NhwcConvolution(ConvolutionKernels):
    """Computes convolutions on an AVX-512 CPU, vectorized over filters; see convolution_nhwc.cl."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._packed = ScratchBuffer(device)
        self._sums = ScratchBuffer(device)
        self._workspace = ScratchBuffer(device)
        ints = (np.int32,)
        types: dict[str, tuple[Any, ...]] = {
            "pack_weights": (*VIEW, None, *ints * 7, *ITEMS),
            "pack_runs": (*VIEW, None, None, np.int32, *ITEMS),
            "convolve_nhwc": (None,) * 8,
            "backward_data_nhwc": (None,) * 8,
            "backward_filter_nhwc": (None,) * 6,
            "reduce_splits": (None, *VIEW * 2, *ints * 5, *ITEMS),
        }
        text = _source()
        with device.build_lock([text]):
            self._kernels = build_kernels(device, text, **types)
            warm_up(device, self.forward, self._backward_data_by_rows, self.backward_filter)

    def _launch(self, name: str, items: int, *args: Any) -> None:
        """Launch the kernel `name`, dividing `items` units of work evenly among its work-items."""
        per_thread = -(-items // (4 * self._device.info.compute_units))
        self._kernels[name]((-(-items // per_thread),), (1,), *args, items, per_thread)

    def forward(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the forward pass."""
        self._convolve(call, weight_strides=(call.shape.k, call.shape.window.taps, 0))

    def backward_data(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the gradient with respect to the input."""
        shape, out, w, grad_output, epilogue = call
        if not use_forward_kernel(shape):
            self._backward_data_by_rows(call)
            return
        window = shape.window
        sides = zip(window.span, window.padding, strict=True)
        pad_y, pad_x = (span - 1 - pad for span, pad in sides)
        full = replace(window, padding=(pad_y, pad_x))
        transposed = ConvolutionShape(
            shape.batch, shape.filters, shape.output_size, shape.channels, full
        )
        weight_strides = (window.taps, shape.k, 1)
        self._convolve(Convolution(transposed, grad_output, w, out, epilogue), weight_strides)

    def _backward_data_by_rows(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the input gradient as a scatter-add, one filter row at a time."""
        shape, out, w, grad_output, epilogue = call
        y = epilogue.y or out
        window = shape.window
        h, width = shape.plane
        oh, ow = shape.output_size
        panel = panel_width(shape.channels)
        groups = -(-shape.channels // panel)
        run = _contiguous_taps(window) * min(panel, shape.channels)
        lanes = panel_width(run)
        runs = window.taps // _contiguous_taps(window)
        vector = _pack_shape(shape, min(panel, shape.channels))
        steps = groups * runs * shape.filters
        packed = self._packed.get(steps * _round_up_16(run))
        self._launch("pack_runs", steps, *w, packed, vector, lanes)
        grad_size = _round_up_16(shape.filters * oh * ow)
        padded = (h + 2 * window.padding[0]) * (width + 2 * window.padding[1])
        size = grad_size + _round_up_16(padded * min(panel, shape.channels))
        per_thread = -(-shape.batch // (WORK_ITEMS_PER_UNIT * self._device.info.compute_units))
        grid = (-(-shape.batch // per_thread), groups)
        workspace = self._workspace.get(grid[0] * groups * size)
        args = np.zeros(16, np.int64)
        args[:6] = grad_output[1], out[1], 0, y[1], size, grad_size
        args[7:12] = epilogue.codes[1], shape.batch, lanes, 0, per_thread
        buffers = (grad_output[0], packed, out[0], y[0], workspace)
        pointwise = ConvolutionShape(
            shape.batch, shape.filters, (oh, ow), run, SlidingWindow((1, 1))
        )
        vectors = (vector, _pack_shape(pointwise, lanes))
        self._kernels["backward_data_nhwc"](grid, (1, 1), *buffers, args, *vectors)

    def _convolve(self, call: Convolution[BufferRef], weight_strides: tuple[int, int, int]) -> None:
        """Pack the weights and enqueue the forward kernel.

        `weight_strides` is (stride between filters, stride between channels, 1 to flip the filters).
        """
        shape, x, w, out, epilogue = call
        bias = epilogue.bias or out
        y = epilogue.y or out
        panel = panel_width(shape.filters)
        taps = shape.window.taps
        packed = self._packed.get(shape.k * _round_up_16(shape.filters))
        scalars = (shape.filters, panel, shape.channels, taps, *weight_strides)
        self._launch("pack_weights", shape.k, *w, packed, *scalars)
        rows, strips, size = strip_layout(shape)
        units = shape.batch * strips
        per_thread = -(-units // (WORK_ITEMS_PER_UNIT * self._device.info.compute_units))
        items = -(-units // per_thread)
        workspace = self._workspace.get(items * size)
        args = np.zeros(16, np.int64)
        refs = (x, out, bias, y)
        args[:4] = [offset for _, offset in refs]
        args[4:8] = size, epilogue.bias is not None, *epilogue.codes
        args[8:12] = shape.batch, strips, rows, per_thread
        buffers = (x[0], packed, out[0], bias[0], y[0], workspace)
        self._kernels["convolve_nhwc"]((items,), (1,), *buffers, args, _pack_shape(shape, panel))

    def backward_filter(self, call: Convolution[BufferRef]) -> None:
        """Enqueue the gradient with respect to the weights and bias."""
        shape, x, out, grad_output, (grad_bias, _, _) = call
        panel = panel_width(shape.filters)
        filters = _round_up_16(shape.filters)
        oh, ow = shape.output_size
        splits = min(MAX_SPLITS, max(4, MAX_PARTIAL_ELEMENTS // (shape.k * filters)))
        images = -(-shape.batch // splits)
        splits = -(-shape.batch // images)
        rows, strips, size = strip_layout(shape)
        images_per_block = max(1, min(images, BLOCK_POSITIONS // (oh * ow))) if strips == 1 else 1
        grad_size = images_per_block * rows * ow * filters
        size = images_per_block * size
        run = _contiguous_taps(shape.window) * shape.channels
        chunks = shape.k // run * -(-run // CHUNK)
        units = self._device.info.compute_units
        per_thread = -(-chunks // min(chunks, -(-2 * units // splits)))
        chunk_groups = -(-chunks // per_thread)
        workspace = self._workspace.get(splits * chunk_groups * (size + grad_size))
        partial = self._sums.get(splits * (shape.k + 1) * filters)
        args = np.zeros(16, np.int64)
        args[:5] = x[1], grad_output[1], 0, grad_size, size + grad_size
        args[5:8] = images, grad_bias is not None, max(1, BLOCK_POSITIONS // ow)
        args[8:13] = shape.batch, strips, rows, per_thread, images_per_block
        buffers = (x[0], grad_output[0], partial, workspace)
        grid = (chunk_groups, splits)
        self._kernels["backward_filter_nhwc"](
            grid, (1, 1), *buffers, args, _pack_shape(shape, panel)
        )
        scalars = (splits, shape.filters, shape.channels, shape.window.taps, panel)
        steps = shape.k if grad_bias is None else shape.k + 1
        self._launch("reduce_splits", steps, partial, *out, *(grad_bias or out), *scalars)


def prefers_nhwc(in_channels: int, lanes: int, row: int = 0) -> bool:
    """Return True if the NHWC kernels are the best choice for these channel counts.

    The NHWC kernels vectorize over `lanes` output channels in multiples of 8, and need enough input
    channels to keep their inner loop long. The other kernels vectorize over an output row of width
    `row`, which may use the vector lanes better.
    """
    return in_channels >= MIN_CHANNELS and _lane_utilization(lanes) >= max(
        MIN_LANE_UTILIZATION, _lane_utilization(row)
    )


def _lane_utilization(count: int) -> float:
    """Return the fraction of lanes in use when `count` is padded to a multiple of 8."""
    return count / (-(-count // 8) * 8) if count else 0.0


def use_forward_kernel(shape: ConvolutionShape) -> bool:
    """Return True if the input gradient should be computed with the forward convolution kernel.

    With stride 1 and padding of at most dilation * (kernel - 1), the input gradient is itself a
    convolution with flipped filters. The forward kernel applies the whole filter even where it mostly
    covers padding, so it is used only if the input is not much larger than the output.
    """
    window = shape.window
    h, w = shape.plane
    oh, ow = shape.output_size
    sides = zip(window.span, window.padding, strict=True)
    fits = all(span > pad for span, pad in sides)
    return fits and window.stride == (1, 1) and h * w <= MAX_INPUT_TO_OUTPUT_RATIO * oh * ow


def panel_width(filters: int) -> int:
    """Return how many filters are packed together into one panel of weights.

    The result is a multiple of 16 and at most 64. It is chosen so that the panels are about equally
    full.
    """
    sixteens = -(-filters // 16)
    panels = -(-sixteens // 4)
    return -(-sixteens // panels) * 16


def strip_layout(shape: ConvolutionShape) -> tuple[int, int, int]:
    """Divide an image into horizontal strips that the kernel processes one at a time.

    Returns the number of output rows per strip, the number of strips per image, and the number of input
    elements that one strip needs.
    """
    window = shape.window
    _, w = shape.plane
    oh = shape.output_size[0]
    span = window.span[0]
    row = (w + 2 * window.padding[1]) * shape.channels
    max_rows = max(1, (STRIP_ELEMENTS // row - span) // window.stride[0] + 1)
    strips = -(-oh // max_rows)
    rows = -(-oh // strips)
    return rows, -(-oh // rows), _round_up_16(((rows - 1) * window.stride[0] + span) * row + 16)


def _contiguous_taps(window: SlidingWindow) -> int:
    """Return how many adjacent positions of a filter row read contiguous memory in the NHWC layout."""
    return window.size[1] if window.dilation[1] == 1 else 1


def _round_up_16(count: int) -> int:
    return -(-count // 16) * 16


def _pack_shape(shape: ConvolutionShape, panel: int) -> np.ndarray:
    """Pack a shape into the int16 vector that UNPACK_SHAPE in convolution_nhwc_common.cl reads."""
    window = shape.window
    vector = np.zeros(16, np.int32)
    vector[:9] = shape.channels, *shape.plane, *window.padding, *window.stride, *window.dilation
    vector[9:15] = *window.size, shape.filters, *shape.output_size, panel
    return vector


def _source() -> str:
    """Return the program source: the tile functions for every width, followed by the kernels."""
    head = source("common.cl", "convolution_nhwc_common.cl")
    for name in ("FORWARD_TILE", "FILTER_TILE"):
        head += f"#define {name}_(width) {name.lower()}_##width\n"
        head += f"#define {name}(width) {name}_(width)\n"
    for width, rows in TILE_ROWS_BY_WIDTH.items():
        each_row = " ".join(f"X({row})" for row in range(rows))
        head += define({"TILE_WIDTH": width, "TILE_ROWS": rows})
        head += f"#undef EACH_ROW\n#define EACH_ROW(X) {each_row}\n" + source(
            "convolution_nhwc_tile.cl"
        )
    each = " ".join(f"X({width // 8}, {width})" for width in TILE_ROWS_BY_WIDTH)
    files = (f"convolution_nhwc{name}.cl" for name in ("", "_backward_data", "_backward_filter"))
    return head + f"#define EACH_WIDTH(X) {each}\n" + source(*files)
