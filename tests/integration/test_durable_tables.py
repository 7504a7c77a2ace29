"""Durable tables in a real S3 server."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

import paramserver
from paramserver.checkpoint.storage.identity import open_storage
from paramserver.config.sections import ClusterConfig
from paramserver.errors import StorageFailed
from tests.harness.durable import GRADIENT, TIMEOUT, count_pushes, open_counter, shards
from tests.harness.minio import BUCKET
from tests.unit.paramserver.checkpoint.tables.test_log import check_fencing

pytestmark = pytest.mark.usefixtures("minio", "no_orphans")


def test_only_the_newest_segment_commits() -> None:
    storage = open_storage(ClusterConfig(storage=f"s3://{BUCKET}/fencing"))
    assert storage is not None
    check_fencing(storage)


def test_missing_bucket_is_named() -> None:
    storage = open_storage(ClusterConfig(storage="s3://absent"))
    assert storage is not None
    with pytest.raises(StorageFailed, match=r"cluster\.storage: s3://absent: no such bucket"):
        storage.check()


async def test_table_is_restored_onto_fewer_shards(tmp_path: Path) -> None:
    for size, expected in ((2, 0), (1, 3)):
        with shards(tmp_path, f"s3://{BUCKET}/restart", size) as cluster:
            async with paramserver.connect(cluster.address, timeout=TIMEOUT) as client:
                table = await open_counter(client)
                assert await count_pushes(table) == expected
                for _ in range(3):
                    await table.push(GRADIENT)
                    await table.checkpoint()
                assert await count_pushes(table) == expected + 3
            cluster.stop(signal.SIGKILL)
