"""Data augmentation with one-pixel image shifts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data.config import ShiftSplits
from nodes.data.dataset import Dataset
from nodes.errors import DataError

OFFSETS = ((-1, 0), (1, 0), (0, -1), (0, 1))
"""The (row, column) offsets for up, down, left and right."""


def add_shifts(dataset: Dataset, which: ShiftSplits) -> Dataset:
    """Append four copies of each image, shifted by one pixel up, down, left and right.

    Copies stay in the split of their original. The vacated edge is filled with 0.

    Args:
        dataset: Images of shape [height, width] or [channels, height, width].
        which: "train" augments the training split, "all" every split.

    Raises:
        DataError: The examples are not images.
    """
    if len(dataset.shape) not in (2, 3):
        raise DataError(
            f"{dataset.name}: data.shift_augmentation requires images, but examples have shape "
            f"{list(dataset.shape)}"
        )
    splits = ("train", "validation", "test") if which == "all" else ("train",)
    changed: dict[str, Any] = {}
    for split in splits:
        x, y = getattr(dataset, f"{split}_x"), getattr(dataset, f"{split}_y")
        changed[f"{split}_x"] = _with_shifts(x, dataset.shape)
        changed[f"{split}_y"] = np.concatenate([y] * (1 + len(OFFSETS)))
    return replace(dataset, **changed)


def _with_shifts(x: npt.NDArray[Any], shape: tuple[int, ...]) -> npt.NDArray[Any]:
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
