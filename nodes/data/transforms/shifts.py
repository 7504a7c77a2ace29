"""Images moved by a pixel, as further examples."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data.config import Shifts
from nodes.data.dataset import Dataset
from nodes.errors import DataError

WAYS = ((-1, 0), (1, 0), (0, -1), (0, 1))
"""Up, down, left and right."""


def add_shifts(dataset: Dataset, which: Shifts) -> Dataset:
    """Add each image moved by one pixel up, down, left and right, behind all others.

    ``which`` is "train" for those to train on, or "all"; a copy stays on its image's side of the
    split. The edge that is left free is 0.

    Raises:
        DataError: the examples are no images [height, width] or [channels, height, width].
    """
    if len(dataset.shape) not in (2, 3):
        raise DataError(
            f"{dataset.name}: data.shift_augmentation moves images, but an example is {list(dataset.shape)}"
        )
    parts = ("train", "validation", "test") if which == "all" else ("train",)
    changed: dict[str, Any] = {}
    for part in parts:
        x, y = getattr(dataset, f"{part}_x"), getattr(dataset, f"{part}_y")
        changed[f"{part}_x"] = _with_shifts(x, dataset.shape)
        changed[f"{part}_y"] = np.concatenate([y] * (1 + len(WAYS)))
    return replace(dataset, **changed)


def _with_shifts(x: npt.NDArray[Any], shape: tuple[int, ...]) -> npt.NDArray[Any]:
    height, width = shape[-2:]
    images = x.reshape(len(x), *shape)
    found = np.zeros((1 + len(WAYS), *images.shape), x.dtype)
    found[0] = images
    for moved, (down, right) in zip(found[1:], WAYS, strict=True):
        rows = slice(max(down, 0), height + min(down, 0))
        columns = slice(max(right, 0), width + min(right, 0))
        back = slice(max(-down, 0), height + min(-down, 0))
        aside = slice(max(-right, 0), width + min(-right, 0))
        moved[..., rows, columns] = images[..., back, aside]
    return found.reshape(-1, x.shape[1])
