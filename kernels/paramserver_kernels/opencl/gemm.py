"""The matrix product of the OpenCL engine: programs, panels and the tiling into work-items.

On a CPU each work-item packs the panels of B that it needs, block by block, in the core's own cache.
A packed copy in memory would have to be written and read once more, and a training step uses each
version of the weights once in each form. So nothing is packed in advance, and a product needs no
workspace.
"""

import os
from collections.abc import Mapping
from typing import Any

import numpy as np
from pyopencl import cltypes

from paramserver_kernels.device.device import DeviceContext, Located, define, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.device_info import INTEL, POCL
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.interface import GemmLayout
from paramserver_kernels.opencl.tiling import (
    DEPTH,
    FORMS,
    HEIGHT,
    NARROW,
    SPAN,
    WIDE,
    Choice,
    ShapeClass,
    Tile,
    Tiling,
    best_tiling,
    shape_class,
)

AHEAD = 2
"""Tiles of each panel during which the next block of B is prefetched; fewer prefetch too fast."""
PRODUCTS = 50
"""Multiply-adds of a core in a nanosecond, about."""

PREFETCHING = (POCL, INTEL)
"""Platforms whose compiler has clang's prefetch builtin; Oclgrind compiles it and cannot run it."""

_NOTHING: tuple[Any, int] = (None, 0)


class Gemm:
    """Products in the three forms; a measured choice gives their tiling, or else the model."""

    def __init__(self, device: DeviceContext) -> None:
        self.choices: Mapping[ShapeClass, Choice] = {}
        self._units = device.info.compute_units
        self._tiled = device.info.type == "cpu"
        self._tile = tile_of(device)
        self._products: dict[GemmLayout, Kernel] = {}
        sources = gemm_sources(device)
        # Processes of a host begin with different forms, so each finds the others' forms built.
        first = os.getpid() % len(FORMS)
        for layout in (*FORMS[first:], *FORMS[:first]):
            with device.building([sources[layout]]):
                program = device.build(sources[layout], {})
                self._products[layout] = Kernel(
                    device, program, "product", (*(None,) * 5, cltypes.long16)
                )
                self._warm(device, layout)

    def _warm(self, device: DeviceContext, layout: GemmLayout) -> None:
        """Run a product once: many devices compile at the first launch."""
        a, b, out = ((device.buffer(4), 0) for _ in range(3))
        for buffer, _ in (a, b):
            device.copy_in(buffer, 0, np.ones(1, np.float32))
        with device.on_each_queue() as rounds:
            for _ in rounds:
                self(a, b, out, layout=layout, m=1, n=1, k=1)

    def __call__(
        self,
        a: Located,
        b: Located,
        out: Located,
        epilogue: Epilogue[Located] = NO_EPILOGUE,
        *,
        layout: GemmLayout,
        m: int,
        n: int,
        k: int,
        column_sums: Located | None = None,
    ) -> None:
        """Enqueue one product; arguments as in `Engine.matmul`, already checked."""
        bias = epilogue.bias
        arrays = (a, b, out, bias or column_sums or _NOTHING, epilogue.y or _NOTHING)
        numbers = np.zeros(16, np.int64)
        numbers[:5] = [offset for _, offset in arrays]
        numbers[5] = (bias is not None) | (column_sums is not None) << 1
        numbers[6:8] = epilogue.codes
        numbers[8:11] = m, n, k
        if self._tiled:
            choice = self.choices.get(shape_class(layout, m, n, k)) if self.choices else None
            tiling = self.tiling_by(choice, layout, m, n, k)
            numbers[11:14] = tiling.columns, tiling.rows, block_of(k)
            grid, group = tiling.grid(m, n), (1, 1)
        else:
            grid, group = (-(-n // SPAN) * 16, -(-m // SPAN) * 16), (16, 16)
        work = m * n * k / PRODUCTS
        self._products[layout](grid, group, *(buffer for buffer, _ in arrays), numbers, work=work)

    def tiling_by(
        self, choice: Choice | None, layout: GemmLayout, m: int, n: int, k: int
    ) -> Tiling:
        """Return the tiling of a product by a choice, or by the model if there is none."""
        if choice:
            return choice.tiling(m, n, self._units, self._tile)
        return best_tiling(layout, m, n, k, self._units, self._tile)


def tile_of(device: DeviceContext) -> Tile:
    """Choose the register tile that the device's registers hold."""
    return WIDE if device.wide else NARROW


def gemm_sources(device: DeviceContext) -> dict[GemmLayout, str]:
    """Return each form's program: register tiles on a CPU, else tiles in local memory."""
    tile = tile_of(device) if device.info.type == "cpu" else None
    prefetch = device.info.platform in PREFETCHING
    return {layout: _source(layout, tile, prefetch) for layout in FORMS}


def _source(layout: GemmLayout, tile: Tile | None, prefetch: bool) -> str:
    transposed = {"A_TRANSPOSED": int(layout == "tn"), "B_TRANSPOSED": int(layout == "nt")}
    if tile is None:
        return define(transposed) + source("common.cl", "gemm_head.cl", "gemm_local.cl")
    packed = layout == "tn"
    head = {
        **transposed,
        "A_PACKED": int(packed),
        "TILE_A": "" if packed else "__global",
        "TILE_OUT": "__global",
        "DEPTH": DEPTH,
        "HEIGHT": HEIGHT,
        "PANEL": tile.panel,
        "GROUP": tile.group,
        "PREFETCH": int(prefetch),
        "AHEAD": AHEAD,
    }
    tails = _tiles("tails_##lanes", 4, tile.panel)
    ahead = _tiles("ahead_##lanes", tile.rows, tile.panel, ahead=True)
    tiles = _tiles("tiles_##lanes", tile.rows, tile.panel)
    before = define(head) + source("common.cl", "gemm_ahead.cl")
    return before + tails + ahead + tiles + source("gemm_head.cl", "gemm.cl")


def _tiles(name: str, rows: int, panel: int, *, ahead: bool = False) -> str:
    """Return the functions for tiles of `rows` rows, one for each width up to a panel's."""
    each_row = " ".join(f"X({row})" for row in range(rows))
    head = define({"TILE_ROWS": rows, "TILE_AHEAD": int(ahead)})
    head += f"#undef EACH_ROW\n#define EACH_ROW(X) {each_row}\n"
    head += f"#undef TILE_NAME\n#define TILE_NAME(lanes) {name}\n"
    widths = range(1, panel // 16 + 1)
    return head + "".join(define({"TILE_LANES": w}) + source("gemm_tile.cl") for w in widths)


def block_of(k: int) -> int:
    """Return the steps over K packed at a time: DEPTH at most, in blocks of equal size."""
    blocks = max(1, -(-k // DEPTH))
    return max(1, -(-k // (blocks * 16))) * 16
