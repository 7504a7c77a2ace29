"""Which clusters have a default storage, and where."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from paramserver.checkpoint.storage.default import default_storage
from paramserver.checkpoint.storage.identity import open_storage
from paramserver.config import ClusterConfig
from paramserver.errors import AddressInUse, StorageFailed

CLUSTER = ClusterConfig(port=7000)


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state"


def read_or_write(cluster: ClusterConfig, content: bytes) -> bytes | None:
    """Start as the cluster's coordinator, and return what its first start has stored."""
    with default_storage(cluster) as root:
        storage = open_storage(cluster, root)
        assert storage is not None
        storage.create("file", content)
        return storage.read("file", 100)


def test_each_name_and_address_has_a_private_folder(state: Path) -> None:
    assert read_or_write(CLUSTER, b"first") == b"first"
    assert read_or_write(CLUSTER, b"again") == b"first"
    assert read_or_write(ClusterConfig(host="localhost", port=7000), b"again") == b"first"
    assert read_or_write(ClusterConfig(port=7001), b"port") == b"port"
    assert read_or_write(ClusterConfig(host="::1", port=7000), b"host") == b"host"
    assert read_or_write(ClusterConfig(name="other", port=7000), b"name") == b"name"
    assert (state / "paramserver/storage/127.0.0.1-7000").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    "keys",
    [
        {"port": 0},
        {"storage": ":memory:"},
        {"storage": "/mnt/shared"},
        {"host": "0.0.0.0", "insecure": True},
        {"advertise": "proxy.example"},
    ],
)
def test_other_clusters_get_none(state: Path, keys: dict[str, Any]) -> None:
    with default_storage(ClusterConfig(**{"port": 7000} | keys)) as root:
        assert root is None
    assert not state.exists()


def test_a_second_peer_at_the_address_is_refused() -> None:
    with (
        default_storage(CLUSTER),
        pytest.raises(AddressInUse, match=r"127\.0\.0\.1-7000"),
        default_storage(CLUSTER),
    ):
        pass


def test_without_a_home_the_tables_go_to_the_temporary_directory(state: Path) -> None:
    state.touch()
    assert read_or_write(CLUSTER, b"first") == b"first"
    assert read_or_write(CLUSTER, b"again") == b"first"
    assert [*state.parent.glob("tmp/paramserver-*/state/paramserver/storage/*/local/file")]


def test_without_any_folder_the_peer_starts_and_warns(
    state: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    state.touch()
    monkeypatch.setenv("TMPDIR", str(state))
    with default_storage(CLUSTER) as root:
        assert root is None
    assert "will not survive a restart" in caplog.text


def test_stored_tables_are_not_passed_over_if_their_folder_is_unusable(state: Path) -> None:
    read_or_write(CLUSTER, b"first")
    lock = state / "paramserver/storage/127.0.0.1-7000/.local.lock"
    lock.unlink()
    lock.mkdir()  # which stops root too
    with pytest.raises(StorageFailed, match=r"127\.0\.0\.1-7000"):
        read_or_write(CLUSTER, b"again")
