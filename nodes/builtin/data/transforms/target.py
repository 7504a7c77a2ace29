"""Standardization of regression targets, and its inverse."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Doubles, Floats


@dataclass(frozen=True, slots=True)
class TargetScale:
    """Standardizes regression targets as ``(y - mean) / std``.

    Attributes:
        mean: The training mean of each target.
        std: The training standard deviation of each target; 1 for a constant target.
    """

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def apply(self, y: npt.NDArray[Any]) -> Floats:
        """Standardize targets [rows, targets]."""
        scaled: Floats = ((y - np.array(self.mean)) / np.array(self.std)).astype(np.float32)
        return scaled

    def inverse(self, outputs: npt.NDArray[Any]) -> Doubles:
        """Convert standardized outputs or targets [rows, targets] back to the original units."""
        original: Doubles = outputs * np.array(self.std) + np.array(self.mean)
        return original
