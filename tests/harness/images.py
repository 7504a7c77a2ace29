"""Synthetic directories of images."""

from pathlib import Path

import numpy as np
import pytest

SHAPES = ("bar", "pole", "ring")


def touch(directory: Path, *names: str) -> None:
    """Create empty files and their parent directories."""
    for name in names:
        file = directory / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()


def draw_shape(name: str, rng: np.random.Generator, side: int = 16) -> np.ndarray:
    """Return a mask [side, side] of one of the `SHAPES`, a little off center."""
    rows, columns = np.mgrid[:side, :side] - side // 2 + rng.integers(-2, 3, (2, 1, 1))
    distance = {"bar": rows, "pole": columns, "ring": np.hypot(rows, columns) - 4}[name]
    return np.abs(distance) < 1


def write_shapes(
    directory: Path, count: int, *, ink: int = 0, paper: int = 255, side: int = 16
) -> None:
    """Write ``count`` gray images of each of the `SHAPES`, in one subdirectory per shape."""
    pillow = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    rng = np.random.default_rng(0)
    for name in SHAPES:
        (directory / name).mkdir(parents=True, exist_ok=True)
        for number in range(count):
            pixels = np.where(draw_shape(name, rng, side), ink, paper).astype(np.uint8)
            pillow.fromarray(pixels).save(directory / name / f"{number}.png")
