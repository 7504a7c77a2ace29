"""The scale on which a regression is trained, and the way back to the target's own units."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Doubles, Floats


@dataclass(frozen=True, slots=True)
class TargetScale:
    """Brings each target to mean 0 and variance 1: ``(target - mean) / deviation``."""

    mean: tuple[float, ...]
    std: tuple[float, ...]

    @classmethod
    def fit(cls, y: npt.NDArray[Any]) -> TargetScale:
        """Return the scale of training targets [rows, targets]; a constant one becomes exactly 0."""
        low, constant = y.min(axis=0), y.min(axis=0) == y.max(axis=0)
        mean = np.where(constant, low, y.mean(axis=0, dtype=np.float64))
        std = np.where(constant, 1.0, y.std(axis=0, dtype=np.float64))
        return cls(tuple(mean.tolist()), tuple(std.tolist()))

    def apply(self, y: npt.NDArray[Any]) -> Floats:
        """Return targets in their own units as the network learns them."""
        scaled: Floats = ((y - np.array(self.mean)) / np.array(self.std)).astype(np.float32)
        return scaled

    def inverse(self, outputs: npt.NDArray[Any]) -> Doubles:
        """Return a network's outputs, or targets that `apply` returned, in the target's own units."""
        own: Doubles = outputs * np.array(self.std) + np.array(self.mean)
        return own
