"""GEMM tile sizes, the partitioning of a GEMM into work-items on CPUs, and a cost model for it.

All tilings must give bit-identical results, because the choice of a tiling depends on the number of
cores and on timings, which differ between workers. A tiling therefore divides only the rows and columns
of the output among the work-items. It never divides the inner dimension K, over which each element is
summed from first to last.

For example, a layer with 784 inputs and 512 units multiplies [128, 784] by [784, 512]. One worker may
compute the output in 4 parts of 128 columns, and another in 16 parts of 32 columns. On both, a single
work-item computes element (5, 300) by adding the products for k = 0, 1, ..., 783 in that order. It
reads K in blocks that fit its cache, but each block continues the running sum of the previous block
instead of starting a new one.
"""

from dataclasses import dataclass
from functools import lru_cache

from paramserver_kernels.engine.arrays import GemmLayout

LAYOUTS: tuple[GemmLayout, ...] = ("nn", "tn", "nt")

FMAS_PER_CYCLE = 16
"""Multiply-adds per core per cycle."""
PACK_B_CYCLES = 0.3
"""Cycles to pack an element of B."""
PACK_A_CYCLES = 2.0
"""Cycles to pack an element of a transposed A, which is slow because the reads are strided."""
ROW_START_CYCLES = 16
"""Cycles to start packing a row of B, which is on a different memory page than the previous row."""
READ_A_CYCLES = 0.2
"""Cycles to read an element of A. A is read once per panel, so wider panels need fewer reads."""
WORK_ITEM_CYCLES = 500
"""Cycles of overhead for a work-item."""
THREAD_WAKE_CYCLES = 15000
"""Cycles by which each additional thread starts after the first, because it must be woken."""


@dataclass(frozen=True)
class Tile:
    """The block of a GEMM's output that is kept in registers: `rows` by `panel` columns.

    `panel` is a multiple of 16.
    """

    rows: int
    panel: int
    group: int
    """Maximum columns per work-item, in whole panels, so that its packed block of B fits in L2."""
    prefetch_tiles: int = 2
    """The number of tiles in each panel that share the prefetching of the next block of B.

    With fewer tiles, the prefetches would be issued in too short a burst.
    """
    unroll: int = 1
    """The steps along K per iteration of the inner loop. Each iteration issues one prefetch."""


AVX512_TILE = Tile(8, 48, group=288)
"""The register tile for AVX-512. It uses 24 of the 32 vector registers as accumulators."""
AVX2_TILE = Tile(6, 16, group=128, prefetch_tiles=4, unroll=4)
"""The register tile for AVX2. It uses 12 of the 16 vector registers as accumulators."""
BLOCK_M = 72
"""The number of rows of A in one cache block.

A block takes at most 76 KiB, and a work-item reuses it for each of its panels.
"""
BLOCK_K = 272
"""The maximum number of rows of B that are packed at a time.

An AVX2 panel with this many rows takes 17 KiB, so it fits in the L1 cache.
"""


@dataclass(frozen=True)
class Tiling:
    """The number of output columns and rows that one work-item computes."""

    columns: int
    rows: int

    def grid(self, m: int, n: int) -> tuple[int, int]:
        """Return the number of work-items along N and along M."""
        return -(-n // self.columns), -(-m // self.rows)


def tilings(m: int, n: int, units: int, tile: Tile) -> list[Tiling]:
    """Return the candidate tilings of an M x N output on `units` compute units."""
    candidates = []
    min_groups = -(-n // tile.group)
    for groups in range(min_groups, max(min_groups, min(8 * units, -(-n // 16))) + 1):
        columns = -(-n // groups)
        grain = tile.panel if columns > tile.panel else 16
        columns = -(-columns // grain) * grain
        max_chunks = max(1, min(-(-8 * units // groups), m // 16))
        heights = (-(-m // (chunks * tile.rows)) for chunks in range(1, max_chunks + 1))
        candidates += [Tiling(columns, height * tile.rows) for height in heights]
    return list(dict.fromkeys(candidates))


def estimate_cycles(
    tiling: Tiling, layout: GemmLayout, m: int, n: int, k: int, units: int, tile: Tile
) -> float:
    """Estimate the CPU cycles that a GEMM takes with `tiling`."""
    across, down = tiling.grid(m, n)
    items = across * down
    width = min(tiling.columns, -(-n // 16) * 16)
    height = min(tiling.rows, m)
    packed = (
        PACK_B_CYCLES * width + (PACK_A_CYCLES * height if layout == "tn" else 0) + ROW_START_CYCLES
    )
    read = READ_A_CYCLES * height * -(-width // tile.panel)
    item = k * (width * height / FMAS_PER_CYCLE + packed + read) + WORK_ITEM_CYCLES
    if items == 1 or units == 1:
        return items * item
    # Work-items are scheduled dynamically; at the end all units wait for the last one.
    shared = (items * item + (units - 1) * (THREAD_WAKE_CYCLES + item)) / units
    return max(shared, -(-items // units) * item)


@dataclass(frozen=True)
class TuningConfig:
    """An autotuned configuration that overrides the cost model for one shape class.

    Attributes:
        columns: Maximum output columns per work-item.
        items: Approximate work-items per compute unit.
    """

    columns: int
    items: int

    def tiling(self, m: int, n: int, units: int, tile: Tile) -> Tiling:
        """Return the tiling of an M x N output under this configuration.

        Values that are out of range are clamped, so every configuration gives a valid tiling.
        """
        columns = max(16, min(self.columns, tile.group, -(-n // 16) * 16)) // 16 * 16
        if columns > tile.panel:
            columns = columns // tile.panel * tile.panel
        work_items = max(1, self.items) * units
        chunks = max(1, min(work_items // -(-n // columns), m // 16))
        return Tiling(columns, -(-m // (chunks * tile.rows)) * tile.rows)


CLASS_M = (32, 128, 512)
"""The values of M, the output's rows, that represent the shape classes."""
CLASS_N = (64, 512, 2048)
"""The values of N, the output's columns, that represent the shape classes."""
CLASS_K = (64, 512)
"""The values of K, the inner dimension, that represent the shape classes."""


@dataclass(frozen=True)
class ShapeClass:
    """A bucket of similar GEMM shapes, tuned on one representative (M, N, K)."""

    layout: GemmLayout
    m: int
    n: int
    k: int

    def __str__(self) -> str:
        return f"{self.layout}/{self.m}x{self.n}x{self.k}"


def shape_class(layout: GemmLayout, m: int, n: int, k: int) -> ShapeClass:
    """Return the shape class that is closest to a GEMM's shape.

    Each of M, N and K is rounded to the nearest representative value on a logarithmic scale.
    """

    def nearest(extent: int, options: tuple[int, ...]) -> int:
        return min(options, key=lambda other: max(extent, other) / max(1, min(extent, other)))

    return ShapeClass(layout, nearest(m, CLASS_M), nearest(n, CLASS_N), nearest(k, CLASS_K))


SHAPE_CLASSES: tuple[ShapeClass, ...] = tuple(
    ShapeClass(layout, m, n, k)
    for layout in LAYOUTS
    for m in CLASS_M
    for n in CLASS_N
    for k in CLASS_K
)


@lru_cache(1024)
def best_tiling(layout: GemmLayout, m: int, n: int, k: int, units: int, tile: Tile) -> Tiling:
    """Return the tiling that the cost model predicts to be fastest."""
    return min(
        tilings(m, n, units, tile),
        key=lambda tiling: estimate_cycles(tiling, layout, m, n, k, units, tile),
    )
