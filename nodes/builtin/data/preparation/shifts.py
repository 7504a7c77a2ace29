"""Data augmentation with one-pixel image shifts."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

OFFSETS = ((-1, 0), (1, 0), (0, -1), (0, 1))
"""The (row, column) offsets for up, down, left and right."""


def with_shifts(x: npt.NDArray[Any], shape: tuple[int, ...]) -> npt.NDArray[Any]:
    """Append four copies of some images, shifted by one pixel and with the vacated edge set to 0.

    Args:
        x: Flattened images [rows, features].
        shape: [height, width] or [channels, height, width].
    """
    height, width = shape[-2:]
    images = x.reshape(len(x), *shape)
    augmented = np.zeros((1 + len(OFFSETS), *images.shape), x.dtype)
    augmented[0] = images
    for shifted, (down, right) in zip(augmented[1:], OFFSETS, strict=True):
        rows = slice(max(down, 0), height + min(down, 0))
        columns = slice(max(right, 0), width + min(right, 0))
        source_rows = slice(max(-down, 0), height + min(-down, 0))
        source_columns = slice(max(-right, 0), width + min(-right, 0))
        shifted[..., rows, columns] = images[..., source_rows, source_columns]
    return augmented.reshape(-1, x.shape[1])
