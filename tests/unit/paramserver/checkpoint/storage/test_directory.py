"""A cluster's storage in a folder. `tests/integration/test_object_store.py` covers buckets."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.checkpoint.storage.directory import LocalDirectory, open_storage
from paramserver.config.sections import ClusterConfig
from paramserver.errors import ConfigurationError, NotReady


def test_files_are_written_listed_and_deleted(tmp_path: Path) -> None:
    storage = open_storage(ClusterConfig(name="team", storage=str(tmp_path / "new")))
    assert storage is not None
    storage.check()
    assert storage.list("") == {}
    assert storage.read("a/b/one", 10) is None
    storage.write("a/b/one", b"12", memoryview(b"345"))
    assert storage.create("a/two", b"first")
    assert not storage.create("a/two", b"second")
    assert storage.read("a/two", 1 << 60) == b"first"
    assert storage.read("a/b/one", 3) == b"123"
    assert storage.list("a") == {"a/b/one": 5, "a/two": 5}
    storage.delete(["a/b/one", "a/two", "a/absent"])
    assert [*tmp_path.rglob("*")] == [tmp_path / "new", tmp_path / "new/team"]


def test_unusable_storage_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(NotReady, match=r"cluster\.storage: cannot write .*file/team"):
        LocalDirectory(tmp_path / "file/team").check()


@pytest.mark.parametrize("location", ["s3://", "https://host/folder"])
def test_invalid_location_is_refused(location: str) -> None:
    with pytest.raises(ConfigurationError, match=r"cluster\.storage: .*BUCKET"):
        open_storage(ClusterConfig(storage=location))
