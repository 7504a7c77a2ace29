"""GEMM tile sizes, the partitioning of a GEMM into work-items on CPUs, and a cost model for it.

All tilings give bit-identical results, because the summation order over K is fixed.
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
"""Cycles to pack an element of a transposed A; the strided reads stall on memory."""
ROW_START_CYCLES = 16
"""Cycles to start packing a row of B, which is on a different memory page than the previous row."""
READ_A_CYCLES = 0.2
"""Cycles to read an element of A for one panel; wider panels read A fewer times."""
WORK_ITEM_CYCLES = 500
"""Cycles of overhead for a work-item."""
THREAD_WAKE_CYCLES = 15000
"""Cycles by which each additional thread starts after the first, because it must be woken."""


@dataclass(frozen=True)
class Tile:
    """A register tile of `rows` rows by `panel` columns (a multiple of 16)."""

    rows: int
    panel: int
    group: int
    """Maximum columns per work-item, in whole panels, so that its packed block of B fits in L2."""


AVX512_TILE = Tile(8, 48, group=288)
"""For 32 registers of 16 floats (AVX-512), of which 24 are accumulators."""
AVX2_TILE = Tile(6, 16, group=128)
"""For 16 registers of 8 floats (AVX2), of which 12 are accumulators."""
BLOCK_M = 72
"""Rows of A per cache block: at most 76 KiB, reused for every panel of a work-item."""
BLOCK_K = 272
"""Maximum rows of B packed at a time: 17 KiB for an AVX2 panel, sized for L1 cache."""
GROUP_TILE = 64
"""Rows and columns of a work-group's tile on non-CPU devices."""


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
        """Return the tiling for an M x N output; any integer configuration gives a valid one."""
        columns = max(16, min(self.columns, tile.group, -(-n // 16) * 16)) // 16 * 16
        if columns > tile.panel:
            columns = columns // tile.panel * tile.panel
        work_items = max(1, self.items) * units
        chunks = max(1, min(work_items // -(-n // columns), m // 16))
        return Tiling(columns, -(-m // (chunks * tile.rows)) * tile.rows)


CLASS_M, CLASS_N, CLASS_K = (32, 128, 512), (64, 512, 2048), (64, 512)
"""The representative values of M, N and K that define the shape classes."""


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
    """Return the shape class whose M, N and K are each nearest by ratio."""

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
