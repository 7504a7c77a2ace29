"""The buffer that a table's weights are pulled into."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import aligned
from paramserver.client.routing import SliceGroup
from paramserver.config.spec.table import TableSpec
from paramserver.shard.messages import SliceVersion


class PulledTable:
    """A reusable buffer for pulling a table.

    Attributes:
        weights: float32 [size].
        versions: The update count of each slice, int64 [slices].
        steps: The BSP step of each slice, int64 [slices].
        committed: All BSP steps below this one were committed on every slice when it was pulled.
        not_ready: Why the last pull has returned no weights, in the words of a shard.
    """

    def __init__(self, spec: TableSpec) -> None:
        slices = spec.slices
        self.weights = aligned(spec.size)
        self.versions: npt.NDArray[np.int64] = np.zeros(slices, np.int64)
        self.steps: npt.NDArray[np.int64] = np.zeros(slices, np.int64)
        self.committed = 0
        self.not_ready = ""

    def buffer_for(self, group: SliceGroup) -> memoryview:
        """Return the part of `weights` that a group of slices covers, as bytes."""
        return self.weights[group.start : group.stop].data.cast("B")

    def record_versions(self, slices: Sequence[int], versions: Sequence[SliceVersion]) -> None:
        """Record the versions of slices whose weights have arrived."""
        for index, version in zip(slices, versions, strict=True):
            self.versions[index] = version.n
            self.steps[index] = version.step

    def is_at_step(self, step: int) -> bool:
        """Return True if every slice holds the weights from the start of ``step``."""
        return bool((self.steps == step).all())
