"""Tensors by name, through the blocking client and a real shard."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest

from paramserver import Optimizer, connect_sync
from paramserver.client.sync import SyncClient
from tests.harness.shard_thread import shard_thread

SUBTRACT = Optimizer(learning_rate=1.0)


@pytest.fixture(scope="module")
def client() -> Iterator[SyncClient]:
    with shard_thread() as peer, connect_sync(peer.address, timeout=30) as connected:
        yield connected


@pytest.mark.parametrize("size", [3, 3000])
def test_push_pull_returns_the_new_weights(client: SyncClient, size: int) -> None:
    initial = {"w": np.arange(size), "b": np.zeros(2)}
    table = client.create_table(f"both-{size}", initial, optimizer=SUBTRACT, min_slice_bytes=4096)
    for count in (1, 2):
        weights = table.push_pull({"w": np.ones(size), "b": [1, 2]}, scale=-1)
        assert weights["w"].tolist() == [*range(count, size + count)]
        assert weights["b"].tolist() == [count, 2 * count]
