"""A cluster's storage in a folder. `tests/integration/test_object_store.py` covers buckets."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from paramserver.checkpoint.storage.directory import Directory, LocalDirectory
from paramserver.checkpoint.storage.identity import open_storage
from paramserver.config.sections import ClusterConfig
from paramserver.errors import ConfigurationError, NotReady, StorageFailed
from tests.harness.checkpoints import act_like_a_fuse_mount


def test_files_are_written_listed_and_deleted(tmp_path: Path) -> None:
    check_directory(LocalDirectory(tmp_path).sub("team"), tmp_path)
    assert [*tmp_path.rglob("*")] == []


def check_directory(storage: Directory, scratch: Path) -> None:
    storage.check()
    assert storage.list("") == {}
    assert storage.read("a/b/one", 10) is None
    storage.write("a/b/one", b"12", memoryview(b"345"))
    assert storage.create("a/two", b"first")
    assert not storage.create("a/two", b"second")
    assert storage.read("a/two", 1 << 60) == b"first"
    assert storage.read("a/b/one", 3) == b"123"
    assert storage.list("a") == {"a/b/one": 5, "a/two": 5}
    ranges = [storage.read("a/b/one", 2, offset) for offset in (1, 4, 5, 9)]
    assert ranges == [b"23", b"5", b"", b""]
    assert storage.read("a/absent", 2, 1) is None
    inner = storage.sub("a").sub("b")
    assert (inner.location, inner.list("")) == (f"{storage.location}/a/b", {"one": 5})
    (source := scratch / "source").write_bytes(b"a file")
    progress: list[int] = []
    inner.write_file("one", source, progress.append)
    source.unlink()
    assert (storage.read("a/b/one", 10), sum(progress)) == (b"a file", 6)
    storage.delete(["a/b/one", "a/two", "a/absent"])
    assert storage.list("") == {}


def test_a_file_on_another_file_system_is_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EXDEV, "cross-device link")))
    (source := tmp_path / "source").write_bytes(b"a file")
    progress: list[int] = []
    LocalDirectory(tmp_path).write_file("a/copy", source, progress.append)
    assert ((tmp_path / "a/copy").read_bytes(), sum(progress)) == (b"a file", 6)


OPERATIONS: list[Callable[[Directory], object]] = [
    lambda storage: storage.write("a/new", b"1"),
    lambda storage: storage.write_file("a/new", Path(__file__)),
    lambda storage: storage.create("new", b"1"),
    lambda storage: storage.read("a/old", 1),
    lambda storage: storage.list(""),
    lambda storage: storage.list("a"),
    lambda storage: storage.delete(["a/old"]),
]


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_missing_root_is_never_created(
    tmp_path: Path, operation: Callable[[Directory], object]
) -> None:
    with pytest.raises(StorageFailed, match="root"):
        operation(LocalDirectory(tmp_path / "root"))
    assert [*tmp_path.iterdir()] == []


def test_unusable_storage_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(NotReady, match=r"cluster\.storage: cannot write .*file/team"):
        LocalDirectory(tmp_path / "file/team").check()


@pytest.mark.parametrize("location", ["s3://", "https://host/folder"])
def test_invalid_location_is_refused(location: str) -> None:
    with pytest.raises(ConfigurationError, match=r"cluster\.storage: .*BUCKET"):
        open_storage(ClusterConfig(storage=location))


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.EPERM, errno.EOPNOTSUPP, errno.EINVAL])
def test_only_a_storage_needs_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    act_like_a_fuse_mount(monkeypatch, code)
    check_directory(LocalDirectory(tmp_path, needs_links=False).sub("run"), tmp_path)
    with pytest.raises(StorageFailed, match="needs a file system with hard links"):
        LocalDirectory(tmp_path).check()
    assert [*tmp_path.rglob("*")] == []


def test_a_failed_creation_without_hard_links_leaves_no_empty_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    act_like_a_fuse_mount(monkeypatch, errno.ENOSYS)
    monkeypatch.setattr(Path, "replace", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    with pytest.raises(StorageFailed, match="I/O error"):
        LocalDirectory(tmp_path, needs_links=False).create("manifest", b"{}")
    assert [*tmp_path.iterdir()] == []


def test_file_that_is_replaced_during_a_read_is_not_truncated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = LocalDirectory(tmp_path)
    storage.write("state", b"old")

    def replace_and_open(path: Path) -> object:
        storage.write("state", b"new and longer")
        return path.open("rb")

    monkeypatch.setattr(f"{LocalDirectory.__module__}.open_file", replace_and_open)
    assert storage.read("state", 100) == b"new and longer"
