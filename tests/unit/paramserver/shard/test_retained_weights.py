"""A BSP slice retains the weights that its readers see."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.shard.dense.sums import StepSums
from paramserver.shard.memory import ArrayPool
from paramserver.shard.slice import Slice


@pytest.mark.usefixtures("pooled")
def test_push_ahead_of_the_commit_keeps_the_committed_weights() -> None:
    """A table with one replica retains one step, and its commit lags while the slice moves."""
    pool = ArrayPool(1)
    slice_ = Slice("t/0", 0, 4, 1, pool, StepSums(4, "update"), has_steps=True)
    slice_.restore([pool.copy(np.ones(4, np.float32))], 0, 0)
    slice_.replicated = True
    slice_.publish(np.full(4, 2, np.float32), bounded=True)
    slice_.free_oldest()
    pool.empty(4).fill(-1)
    assert slice_.version(0, uncommitted=True).array.tolist() == [1] * 4
