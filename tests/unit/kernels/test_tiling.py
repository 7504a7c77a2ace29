import pytest

from paramserver_kernels.opencl.tiling import (
    SHAPE_CLASSES,
    Tile,
    Tiling,
    TuningConfig,
    best_tiling,
    shape_class,
    tilings,
)

TILES = (Tile(6, 16, 128), Tile(8, 48, 288))
SHAPES = [(1, 1), (32, 64), (33, 10), (512, 500), (2048, 2048), (5000, 3), (7, 20000)]


def fits(tiling: Tiling, m: int, n: int, tile: Tile) -> bool:
    """Return True if `tiling` is valid for an M x N output."""
    across, down = tiling.grid(m, n)
    panels = tiling.columns % (tile.panel if tiling.columns > tile.panel else 16) == 0
    covered = across * tiling.columns >= n and down * tiling.rows >= m
    return panels and covered and 0 < tiling.columns <= tile.group and tiling.rows % tile.rows == 0


@pytest.mark.parametrize("tile", TILES)
@pytest.mark.parametrize("units", [1, 2, 64])
def test_every_tiling_covers_output_in_whole_panels_and_tiles(tile: Tile, units: int) -> None:
    for m, n in SHAPES:
        found = tilings(m, n, units, tile)
        assert found
        assert all(fits(tiling, m, n, tile) for tiling in found)


@pytest.mark.parametrize("tile", TILES)
def test_any_config_gives_valid_tiling(tile: Tile) -> None:
    numbers = (-5, 0, 1, 16, 17, 96, 10**9)
    for m, n in SHAPES:
        for columns in numbers:
            for items in numbers:
                assert fits(TuningConfig(columns, items).tiling(m, n, 2, tile), m, n, tile)


def test_only_large_gemm_is_split() -> None:
    tile = Tile(6, 16, 128)
    assert best_tiling("nn", 32, 64, 64, 2, tile).grid(32, 64) == (1, 1)
    for units in (2, 16):
        across, down = best_tiling("tn", 2048, 2048, 784, units, tile).grid(2048, 2048)
        assert across * down >= 2 * units


def test_single_compute_unit_gets_one_work_item() -> None:
    assert best_tiling("nt", 512, 128, 512, 1, Tile(6, 16, 128)).grid(512, 128) == (1, 1)


def test_shape_class_is_nearest_representative() -> None:
    assert {shape_class(one.layout, one.m, one.n, one.k) for one in SHAPE_CLASSES} == set(
        SHAPE_CLASSES
    )
    assert str(shape_class("tn", 784, 500, 32)) == "tn/512x512x64"
    assert str(shape_class("nn", 1, 10**6, 1)) == "nn/32x2048x64"
