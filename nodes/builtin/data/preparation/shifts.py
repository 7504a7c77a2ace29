"""Data augmentation with one-pixel image shifts."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
from numpy.lib.stride_tricks import sliding_window_view

OFFSETS = ((-1, 0), (1, 0), (0, -1), (0, 1))
"""The (row, column) offsets for up, down, left and right."""


def with_shifts(x: npt.NDArray[Any], shape: tuple[int, ...]) -> npt.NDArray[Any]:
    """Append four copies of some images, shifted by one pixel and with the vacated edge set to 0.

    Args:
        x: Flattened images [rows, features].
        shape: [height, width] or [channels, height, width].
    """
    height, width = shape[-2:]
    padded = np.pad(x.reshape(-1, height, width), ((0, 0), (1, 1), (1, 1)))
    windows = sliding_window_view(padded, (height, width), axis=(1, 2))
    copies = [windows[:, 1 - down, 1 - right] for down, right in ((0, 0), *OFFSETS)]
    return np.concatenate(copies).reshape(-1, x.shape[1])
