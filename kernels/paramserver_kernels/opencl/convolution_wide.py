"""Convolution on CPU devices with 32 registers of 16 floats (AVX-512): vectors over filters."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from paramserver_kernels.device.device import DeviceContext, Located, define, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.window import Window
from paramserver_kernels.opencl.convolution_kernels import ConvolutionKernels
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape, Workspace

WIDTHS = {8: 12, 16: 12, 24: 12, 32: 12, 40: 8, 48: 8, 56: 6, 64: 6}
"""The rows of a tile for each width: 24 sums in registers for most widths."""
CHUNK = 24
"""Weights of a chunk in the gradient by the weights; a work-item takes one or more."""
LEAST = 8
"""Least channels (filters in the gradient by the input) for which these kernels are used."""
FILLED = 0.75
"""Least share of its vectors' lanes that a shape fills."""
WASTE = 1.2
"""Most elements of x for each of the output, if the gradient by the input is a forward convolution."""
PART = 40 << 10
"""Elements of x that are laid out at a time, about: they fit a core's second-level cache."""
BLOCK = 64
"""Places of the output's gradient in a block, about: they stay in the first-level cache for all
weights."""
PIECES = 16
"""Most parts of the minibatch whose sums are added up at the end."""
SUMS = 2 << 20
"""Most elements of those sums, about: large layers have fewer parts, but at least 4."""
ITEMS_A_UNIT = 8
"""Most work-items for each compute unit: enough for an even load."""


class WideConvolution(ConvolutionKernels):
    """The kernels of convolution_wide.cl, convolution_wide_input.cl and convolution_wide_weights.cl."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._packed, self._sums = Workspace(device), Workspace(device)
        self._workspace = Workspace(device)
        words = (np.int32,)
        at = (None, np.uint64)
        shared = (np.uint64, np.int32)
        types: dict[str, tuple[Any, ...]] = {
            "pack_weights": (*at, None, *words * 7, *shared),
            "pack_runs": (*at, None, None, np.int32, *shared),
            "convolve_wide": (None,) * 8,
            "input_wide": (None,) * 8,
            "weights_wide": (None,) * 6,
            "add_pieces": (None, *at * 2, *words * 5, *shared),
        }
        text = _source()
        with device.building([text]):
            program = device.build(text, {})
            self._kernels = {name: Kernel(device, program, name, of) for name, of in types.items()}
            with device.unrecorded():
                self._warm()

    def _warm(self) -> None:
        """Run every kernel once: many devices compile at the first launch."""
        shape = ConvolutionShape(1, 1, (1, 1), 1, Window((1, 1)))
        x, w, out = ((self._device.buffer(64), 0) for _ in range(3))
        self.forward(shape, x, w, out, NO_EPILOGUE)
        self._by_rows(shape, x, w, out, NO_EPILOGUE)
        self.weights_gradient(shape, x, w, out, None)
        self._device.finish()

    def _items(self, name: str, items: int, *args: Any) -> None:
        """Run a kernel over items that are divided evenly."""
        share = -(-items // (4 * self._device.info.compute_units))
        self._kernels[name]((-(-items // share),), (1,), *args, items, share)

    def forward(
        self,
        shape: ConvolutionShape,
        x: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the output."""
        taps = shape.window.taps
        far = (shape.k, taps, 0)
        self._convolve(shape, x, w, far, out, epilogue)

    def input_gradient(
        self,
        shape: ConvolutionShape,
        delta: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the gradient by the input."""
        if not slides(shape):
            self._by_rows(shape, delta, w, out, epilogue)
            return
        window = shape.window
        sides = zip(window.size, window.dilation, window.padding, strict=True)
        pad_y, pad_x = ((size - 1) * far - pad for size, far, pad in sides)
        back = ConvolutionShape(
            shape.batch,
            shape.filters,
            shape.places,
            shape.channels,
            replace(window, padding=(pad_y, pad_x)),
        )
        far = (window.taps, shape.k, 1)
        self._convolve(back, delta, w, far, out, epilogue)

    def _by_rows(
        self,
        shape: ConvolutionShape,
        delta: Located,
        w: Located,
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue the gradient by the input, one row of the window after another."""
        y = epilogue.y or out
        window, (h, width), (oh, ow) = shape.window, shape.plane, shape.places
        panel = panel_of(shape.channels)
        groups = -(-shape.channels // panel)
        run = _taps_of_a_run(window) * min(panel, shape.channels)
        lanes, runs = panel_of(run), window.taps // _taps_of_a_run(window)
        vector = _vector_of(shape, min(panel, shape.channels))
        steps = groups * runs * shape.filters
        packed = self._packed.of(steps * _whole(run))
        self._items("pack_runs", steps, *w, packed, vector, lanes)
        own = _whole(shape.filters * oh * ow)
        padded = (h + 2 * window.padding[0]) * (width + 2 * window.padding[1])
        size = own + _whole(padded * min(panel, shape.channels))
        share = -(-shape.batch // (ITEMS_A_UNIT * self._device.info.compute_units))
        grid = (-(-shape.batch // share), groups)
        workspace = self._workspace.of(grid[0] * groups * size)
        given = np.zeros(16, np.int64)
        given[:6] = delta[1], out[1], 0, y[1], size, own
        given[7:12] = epilogue.codes[1], shape.batch, lanes, 0, share
        buffers = (delta[0], packed, out[0], y[0], workspace)
        by_place = ConvolutionShape(shape.batch, shape.filters, (oh, ow), run, Window((1, 1)))
        vectors = (vector, _vector_of(by_place, lanes))
        self._kernels["input_wide"](grid, (1, 1), *buffers, given, *vectors)

    def _convolve(
        self,
        shape: ConvolutionShape,
        x: Located,
        w: Located,
        far: tuple[int, int, int],
        out: Located,
        epilogue: Epilogue[Located],
    ) -> None:
        """Enqueue a convolution by weights that are `far` apart.

        `far` is the distance of neighboring filters, the distance of neighboring channels, and 1 if
        the taps are reversed.
        """
        bias, y = epilogue.bias or out, epilogue.y or out
        panel, taps = panel_of(shape.filters), shape.window.taps
        packed = self._packed.of(shape.k * _whole(shape.filters))
        numbers = (shape.filters, panel, shape.channels, taps, *far)
        self._items("pack_weights", shape.k, *w, packed, *numbers)
        rows, parts, size = parts_of(shape)
        units = shape.batch * parts
        share = -(-units // (ITEMS_A_UNIT * self._device.info.compute_units))
        items = -(-units // share)
        workspace = self._workspace.of(items * size)
        given = np.zeros(16, np.int64)
        located = (x, out, bias, y)
        given[:4] = [offset for _, offset in located]
        given[4:8] = size, epilogue.bias is not None, *epilogue.codes
        given[8:12] = shape.batch, parts, rows, share
        buffers = (x[0], packed, out[0], bias[0], y[0], workspace)
        self._kernels["convolve_wide"]((items,), (1,), *buffers, given, _vector_of(shape, panel))

    def weights_gradient(
        self,
        shape: ConvolutionShape,
        x: Located,
        delta: Located,
        out: Located,
        sums: Located | None,
    ) -> None:
        """Enqueue the gradient by the weights."""
        panel = panel_of(shape.filters)
        filters, (oh, ow) = _whole(shape.filters), shape.places
        pieces = min(PIECES, max(4, SUMS // (shape.k * filters)))
        images = -(-shape.batch // pieces)
        pieces = -(-shape.batch // images)
        rows, parts, size = parts_of(shape)
        several = max(1, min(images, BLOCK // (oh * ow))) if parts == 1 else 1
        own, size = several * rows * ow * filters, several * size
        run = _taps_of_a_run(shape.window) * shape.channels
        chunks = shape.k // run * -(-run // CHUNK)
        units = self._device.info.compute_units
        share = -(-chunks // min(chunks, -(-2 * units // pieces)))
        splits = -(-chunks // share)
        workspace = self._workspace.of(pieces * splits * (size + own))
        partial = self._sums.of(pieces * (shape.k + 1) * filters)
        given = np.zeros(16, np.int64)
        given[:5] = x[1], delta[1], 0, own, size + own
        given[5:8] = images, sums is not None, max(1, BLOCK // ow)
        given[8:13] = shape.batch, parts, rows, share, several
        buffers = (x[0], delta[0], partial, workspace)
        grid = (splits, pieces)
        self._kernels["weights_wide"](grid, (1, 1), *buffers, given, _vector_of(shape, panel))
        numbers = (pieces, shape.filters, shape.channels, shape.window.taps, panel)
        steps = shape.k + (sums is not None)
        self._items("add_pieces", steps, partial, *out, *(sums or out), *numbers)


def suits(inner: int, lanes: int, row: int = 0) -> bool:
    """Return True if these kernels are the best for a convolution from `inner` to `lanes` planes.

    Their vectors go over `lanes`, by eights, and few inner planes make short loops. The other kernels'
    vectors go over a row of `row` places, by eights, and may be filled better.
    """
    return inner >= LEAST and _filled(lanes) >= max(FILLED, _filled(row))


def _filled(count: int) -> float:
    """Return the share of its eights that a count fills."""
    return count / (-(-count // 8) * 8) if count else 0.0


def slides(shape: ConvolutionShape) -> bool:
    """Return True if the gradient by the input is worth a forward convolution of delta.

    That computes every element of x from the whole window, even if little of it lies inside delta.
    """
    window, (h, w), (oh, ow) = shape.window, shape.plane, shape.places
    sides = zip(window.size, window.dilation, window.padding, strict=True)
    fits = all((size - 1) * far >= pad for size, far, pad in sides)
    return fits and window.stride == (1, 1) and h * w <= WASTE * oh * ow


def panel_of(filters: int) -> int:
    """Return the filters of a panel: 64 at most, divided evenly among the panels."""
    sixteens = -(-filters // 16)
    panels = -(-sixteens // 4)
    return -(-sixteens // panels) * 16


def parts_of(shape: ConvolutionShape) -> tuple[int, int, int]:
    """Return a part's output rows, the number of parts of an image, and a part's elements of x."""
    window, (_, w) = shape.window, shape.plane
    oh = shape.places[0]
    span = (window.size[0] - 1) * window.dilation[0] + 1
    row = (w + 2 * window.padding[1]) * shape.channels
    most = max(1, (PART // row - span) // window.stride[0] + 1)
    parts = -(-oh // most)
    rows = -(-oh // parts)
    return rows, -(-oh // rows), _whole(((rows - 1) * window.stride[0] + span) * row + 16)


def _taps_of_a_run(window: Window) -> int:
    """Return the taps of a window that are contiguous in a part's memory."""
    return window.size[1] if window.dilation[1] == 1 else 1


def _whole(count: int) -> int:
    return -(-count // 16) * 16


def _vector_of(shape: ConvolutionShape, panel: int) -> np.ndarray:
    """Return a shape's numbers in the order of UNPACK_SHAPE in convolution_wide_head.cl."""
    window = shape.window
    vector = np.zeros(16, np.int32)
    vector[:9] = shape.channels, *shape.plane, *window.padding, *window.stride, *window.dilation
    vector[9:15] = *window.size, shape.filters, *shape.places, panel
    return vector


def _source() -> str:
    """Return the program: the tiles for every width, then the kernels."""
    head = source("common.cl", "convolution_wide_head.cl")
    head += "#define PLACES_BY_(width) places_##width\n#define PLACES_BY(width) PLACES_BY_(width)\n"
    head += "#define WEIGHTS_BY_(width) weights_##width\n"
    head += "#define WEIGHTS_BY(width) WEIGHTS_BY_(width)\n"
    for width, rows in WIDTHS.items():
        each_row = " ".join(f"X({row})" for row in range(rows))
        head += define({"TILE_WIDTH": width, "TILE_ROWS": rows})
        head += f"#undef EACH_ROW\n#define EACH_ROW(X) {each_row}\n" + source(
            "convolution_wide_tile.cl"
        )
    each = " ".join(f"X({width // 8}, {width})" for width in WIDTHS)
    return (
        head
        + f"#define EACH_WIDTH(X) {each}\n"
        + source("convolution_wide.cl", "convolution_wide_input.cl", "convolution_wide_weights.cl")
    )
