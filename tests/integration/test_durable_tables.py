"""Durable tables in a real S3 server."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import paramserver
from paramserver.checkpoint.storage import directory
from paramserver.checkpoint.storage.identity import find_storage, init_storage, open_storage
from paramserver.checkpoint.storage.urls import parse_location
from paramserver.config.sections import ClusterConfig
from paramserver.errors import StorageFailed
from tests.harness.durable import GRADIENT, TIMEOUT, count_pushes, open_counter, shards
from tests.harness.minio import BUCKET
from tests.unit.paramserver.checkpoint.storage.test_directory import check_directory
from tests.unit.paramserver.checkpoint.test_log import check_fencing

pytestmark = pytest.mark.usefixtures("minio", "no_orphans")


def test_only_the_newest_segment_commits() -> None:
    init_storage(location := f"s3://{BUCKET}/fencing")
    storage = open_storage(ClusterConfig(storage=location))
    assert storage is not None
    check_fencing(storage)


def test_missing_bucket_is_named() -> None:
    with pytest.raises(StorageFailed, match="s3://absent: no such bucket"):
        init_storage("s3://absent")
    with pytest.raises(StorageFailed, match=r"cluster\.storage: s3://absent .* never initialized"):
        open_storage(ClusterConfig(storage="s3://absent"))


def test_a_bucket_is_a_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = directory.open_directory(parse_location(f"s3://{BUCKET}"))
    check_directory(bucket.sub("plain"), tmp_path)
    monkeypatch.setattr(directory, "PART_BYTES", 5 << 20)
    (source := tmp_path / "large").write_bytes(content := os.urandom(11 << 20))
    progress: list[int] = []
    bucket.write_file("plain/large", source, progress.append)
    assert (len(progress), sum(progress)) == (3, len(content))
    assert bucket.list("")["plain/large"] == len(content)
    assert bucket.read("plain/large", 1 << 60, 7) == content[7:]


def test_a_storage_in_a_bucket_has_an_identity() -> None:
    url = parse_location(f"s3://{BUCKET}/identity")
    assert find_storage(url / "runs/one") is None
    root, created = init_storage(url)
    found = find_storage(url / "runs/one")
    assert found is not None
    assert (created, found.identity, found.prefix) == (True, root.identity, "runs/one")
    root.delete([directory.MARKER])
    with pytest.raises(StorageFailed, match="no longer storage"):
        found.read("absent", 1)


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
