"""GEMM for the OpenCL engine: program generation, tiling and launch.

On a CPU each work-item packs the panels of B that it needs, block by block, in its core's cache.
Prepacking B in memory would cost an extra write and read, and a training step uses each version of
the weights only once per layout. So GEMM needs no workspace. Other devices use `gemm_gpu`.
"""

import os
from collections.abc import Mapping
from typing import Any

import numpy as np
from pyopencl import cltypes

from paramserver_kernels.device.device import BufferRef, DeviceContext, define, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.arrays import GemmLayout
from paramserver_kernels.engine.device_info import INTEL, POCL
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.opencl.gemm_gpu import GpuGemm
from paramserver_kernels.opencl.tiling import (
    AVX2_TILE,
    AVX512_TILE,
    BLOCK_K,
    BLOCK_M,
    LAYOUTS,
    ShapeClass,
    Tile,
    Tiling,
    TuningConfig,
    best_tiling,
    shape_class,
)

FMAS_PER_NS = 50
"""Approximate multiply-adds per core per nanosecond."""

PREFETCH_PLATFORMS = (POCL, INTEL)
"""The OpenCL platforms that support clang's `__builtin_prefetch`.

Oclgrind is not among them, because it compiles the builtin but cannot run it.
"""

_NULL: tuple[Any, int] = (None, 0)


class Gemm:
    """Compiles and launches the matrix multiplication kernels of all three layouts.

    On a CPU, a shape's tiling comes from the autotuned `configs` if they have an entry for it, and
    otherwise from the cost model.
    """

    def __init__(self, device: DeviceContext) -> None:
        self.configs: Mapping[ShapeClass, TuningConfig] = {}
        self._device = device
        self._units = device.info.compute_units
        self._gpu = None if device.info.type == "cpu" else GpuGemm(device)
        self._tile = register_tile(device)
        self._kernels: dict[GemmLayout, Kernel] = {}
        if self._gpu is None:
            self._compile(device)

    def _compile(self, device: DeviceContext) -> None:
        sources = gemm_sources(device)
        types = (*(None,) * 5, cltypes.long16)
        # Processes on a host start with different layouts, so they compile them in parallel.
        first = os.getpid() % len(LAYOUTS)
        for layout in (*LAYOUTS[first:], *LAYOUTS[:first]):
            with device.build_lock([sources[layout]]):
                program = device.build(sources[layout])
                self._kernels[layout] = Kernel(device, program, "gemm", types)
                self._warm_up(device, layout)

    def _warm_up(self, device: DeviceContext, layout: GemmLayout) -> None:
        """Run a kernel once, since many drivers compile on the first launch."""
        a, b, out = ((device.buffer(4), 0) for _ in range(3))
        for buffer, _ in (a, b):
            device.copy_in(buffer, 0, np.ones(1, np.float32))
        device.warm_up(lambda: self(a, b, out, layout=layout, m=1, n=1, k=1))

    def __call__(
        self,
        a: BufferRef,
        b: BufferRef,
        out: BufferRef,
        epilogue: Epilogue[BufferRef] = NO_EPILOGUE,
        *,
        layout: GemmLayout,
        m: int,
        n: int,
        k: int,
        column_sums: BufferRef | None = None,
    ) -> None:
        """Enqueue one GEMM. The arguments are as in `Engine.matmul`, and are already validated."""
        bias = epilogue.bias
        arrays = (a, b, out, bias or column_sums or _NULL, epilogue.y or _NULL)
        scalars = np.zeros(16, np.int64)
        scalars[:5] = [offset for _, offset in arrays]
        scalars[5] = (bias is not None) | (column_sums is not None) << 1
        scalars[6:8] = epilogue.codes
        scalars[8:11] = m, n, k
        buffers = [buffer for buffer, _ in arrays]
        if self._gpu is not None:
            self._gpu(layout, buffers, scalars)
            return
        config = self.configs.get(shape_class(layout, m, n, k)) if self.configs else None
        tiling = self.tiling_for(config, layout, m, n, k)
        scalars[11:14] = tiling.columns, tiling.rows, k_block_size(k)
        work = m * n * k / FMAS_PER_NS
        self._kernels[layout](tiling.grid(m, n), (1, 1), *buffers, scalars, work=work)

    def tiling_for(
        self, config: TuningConfig | None, layout: GemmLayout, m: int, n: int, k: int
    ) -> Tiling:
        """Return the tiling of a shape according to `config`.

        If `config` is None, the cost model chooses the tiling.
        """
        if config:
            return config.tiling(m, n, self._units, self._tile)
        # One thread runs all work-items of a small product, and each would pack its inputs again.
        units = 1 if self._device.should_run_inline(m * n * k / FMAS_PER_NS) else self._units
        return best_tiling(layout, m, n, k, units, self._tile)


def register_tile(device: DeviceContext) -> Tile:
    """Return the largest register tile that fits the device's vector registers."""
    return AVX512_TILE if device.has_avx512 else AVX2_TILE


def gemm_sources(device: DeviceContext) -> dict[GemmLayout, str]:
    """Return the source of the GEMM program of a CPU for each layout."""
    tile = register_tile(device)
    prefetch = device.info.platform in PREFETCH_PLATFORMS
    return {layout: _source(layout, tile, prefetch) for layout in LAYOUTS}


def _source(layout: GemmLayout, tile: Tile, prefetch: bool) -> str:
    transposed = {"A_TRANSPOSED": int(layout == "tn"), "B_TRANSPOSED": int(layout == "nt")}
    packed = layout == "tn"
    head = {
        **transposed,
        "A_PACKED": int(packed),
        "TILE_A": "" if packed else "__global",
        "TILE_OUT": "__global",
        "BLOCK_K": BLOCK_K,
        "BLOCK_M": BLOCK_M,
        "PANEL": tile.panel,
        "BLOCK_N": tile.group,
        "PREFETCH": int(prefetch),
        "PREFETCH_TILES": tile.prefetch_tiles,
        "UNROLL": tile.unroll,
    }
    tails = _tiles("tails_##lanes", 4, tile.panel)
    ahead = _tiles("prefetching_##lanes", tile.rows, tile.panel, ahead=True)
    tiles = _tiles("tiles_##lanes", tile.rows, tile.panel)
    before = define(head) + source("common.cl", "gemm_prefetch.cl")
    return before + tails + ahead + tiles + source("gemm_arguments.cl", "gemm.cl")


def _tiles(name: str, rows: int, panel: int, *, ahead: bool = False) -> str:
    """Return the source of the microkernels with `rows` rows, one per width up to the panel width."""
    each_row = " ".join(f"X({row})" for row in range(rows))
    head = define({"TILE_ROWS": rows, "TILE_PREFETCH": int(ahead)})
    head += f"#undef EACH_ROW\n#define EACH_ROW(X) {each_row}\n"
    head += f"#undef TILE_NAME\n#define TILE_NAME(lanes) {name}\n"
    widths = range(1, panel // 16 + 1)
    return head + "".join(define({"TILE_LANES": w}) + source("gemm_tile.cl") for w in widths)


def k_block_size(k: int) -> int:
    """Return the size of the blocks into which the inner dimension K is divided.

    The result is a multiple of 16 and at most `BLOCK_K`. It is chosen so that the blocks are about
    equally full.
    """
    blocks = max(1, -(-k // BLOCK_K))
    return max(1, -(-k // (blocks * 16))) * 16
