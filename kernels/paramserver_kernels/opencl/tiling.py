"""The tile sizes of a matrix product, its tilings into work-items on CPUs, and a model of their cost.

Every tiling gives the same sums: each element's order over K is fixed.
"""

from dataclasses import dataclass
from functools import lru_cache

from paramserver_kernels.engine.interface import GemmLayout

FORMS: tuple[GemmLayout, ...] = ("nn", "tn", "nt")

PER_CYCLE = 16
"""Multiply-adds of a core in a cycle."""
PACKING = 0.3
"""Cycles to pack an element of B."""
TRANSPOSING = 2.0
"""Cycles to pack an element of A: few are contiguous, so the core waits for memory."""
STRIDE = 16
"""Cycles to begin a packed row of B: it lies in another page than the row before."""
READING = 0.2
"""Cycles to read an element of A for a panel; wider panels read A fewer times."""
ITEM = 500
"""Cycles of overhead for a work-item."""
LATE = 15000
"""Cycles by which another thread begins after the first, because it must wake."""


@dataclass(frozen=True)
class Tile:
    """A register tile of ``rows`` and a full panel of ``panel`` columns (a multiple of 16)."""

    rows: int
    panel: int
    group: int
    """Most columns of a work-item, in whole panels: their packed block of B fits a core's second-level
    cache."""


WIDE = Tile(8, 48, group=288)
"""For 32 registers of 16 floats (AVX-512): the sums take 24 of them."""
NARROW = Tile(6, 16, group=128)
"""For 16 registers of 8 floats (AVX2): the sums take 12 of them."""
HEIGHT = 72
"""Rows of A in a block, packed or not: 76 KiB at most, reused for every panel of a group."""
DEPTH = 272
"""Most rows of B packed at a time: 17 KiB in a narrow panel, for a core's first-level cache."""
SPAN = 64
"""Rows and columns of a work-group's tile on devices other than CPUs."""


@dataclass(frozen=True)
class Tiling:
    """The ``columns`` and ``rows`` of the product that one work-item computes."""

    columns: int
    rows: int

    def grid(self, m: int, n: int) -> tuple[int, int]:
        """Return the numbers of work-items over N and over M."""
        return -(-n // self.columns), -(-m // self.rows)


def tilings(m: int, n: int, units: int, tile: Tile) -> list[Tiling]:
    """Return the tilings of a product that are worth a comparison on `units` compute units."""
    found = []
    least = -(-n // tile.group)
    for groups in range(least, max(least, min(8 * units, -(-n // 16))) + 1):
        columns = -(-n // groups)
        grain = tile.panel if columns > tile.panel else 16
        columns = -(-columns // grain) * grain
        most = max(1, min(-(-8 * units // groups), m // 16))
        heights = (-(-m // (chunks * tile.rows)) for chunks in range(1, most + 1))
        found += [Tiling(columns, height * tile.rows) for height in heights]
    return list(dict.fromkeys(found))


def cycles(
    tiling: Tiling, layout: GemmLayout, m: int, n: int, k: int, units: int, tile: Tile
) -> float:
    """Return about how many cycles a product takes with a tiling."""
    across, down = tiling.grid(m, n)
    items = across * down
    width = min(tiling.columns, -(-n // 16) * 16)
    height = min(tiling.rows, m)
    packed = PACKING * width + (TRANSPOSING * height if layout == "tn" else 0) + STRIDE
    read = READING * height * -(-width // tile.panel)
    item = k * (width * height / PER_CYCLE + packed + read) + ITEM
    if items == 1 or units == 1:
        return items * item
    # A unit takes the next item when it is free: at the end all other units wait for the last one.
    shared = (items * item + (units - 1) * (LATE + item)) / units
    return max(shared, -(-items // units) * item)


@dataclass(frozen=True)
class Choice:
    """The measured tiling of a class of products, in place of the model's.

    Work-items have ``columns`` columns at most, and each compute unit has about ``items`` of them.
    """

    columns: int
    items: int

    def tiling(self, m: int, n: int, units: int, tile: Tile) -> Tiling:
        """Return a product's tiling; any whole numbers make one that the kernels can compute."""
        columns = max(16, min(self.columns, tile.group, -(-n // 16) * 16)) // 16 * 16
        if columns > tile.panel:
            columns = columns // tile.panel * tile.panel
        wanted = max(1, self.items) * units
        chunks = max(1, min(wanted // -(-n // columns), m // 16))
        return Tiling(columns, -(-m // (chunks * tile.rows)) * tile.rows)


ROWS, COLUMNS, DEPTHS = (32, 128, 512), (64, 512, 2048), (64, 512)
"""M, N and K of the products that represent the classes."""


@dataclass(frozen=True)
class ShapeClass:
    """Products of about the same shape, represented by one (M, N, K)."""

    layout: GemmLayout
    m: int
    n: int
    k: int

    def __str__(self) -> str:
        return f"{self.layout}/{self.m}x{self.n}x{self.k}"


def shape_class(layout: GemmLayout, m: int, n: int, k: int) -> ShapeClass:
    """Return the class of a product: the representative extents with the nearest ratios."""

    def nearest(extent: int, among: tuple[int, ...]) -> int:
        return min(among, key=lambda other: max(extent, other) / max(1, min(extent, other)))

    return ShapeClass(layout, nearest(m, ROWS), nearest(n, COLUMNS), nearest(k, DEPTHS))


CLASSES: tuple[ShapeClass, ...] = tuple(
    ShapeClass(layout, m, n, k) for layout in FORMS for m in ROWS for n in COLUMNS for k in DEPTHS
)


@lru_cache(1024)
def best_tiling(layout: GemmLayout, m: int, n: int, k: int, units: int, tile: Tile) -> Tiling:
    """Return the tiling that the model finds the fastest."""
    return min(
        tilings(m, n, units, tile), key=lambda tiling: cycles(tiling, layout, m, n, k, units, tile)
    )
