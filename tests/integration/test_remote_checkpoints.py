"""The lock, the retention and the checksums of a run in a real S3 server."""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import paramserver
from nodes.errors import ModelError
from nodes.run.remote_output import FILES, open_run, upload_run
from paramserver.checkpoint.runs.files import MODEL_FILE
from paramserver.checkpoint.runs.remote import index, parts
from paramserver.checkpoint.runs.remote.index import RunIndex, RunLock, read_index
from paramserver.checkpoint.runs.remote.uploader import Uploader
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.errors import BadCheckpoint, LockLost, NotReady, UserError
from paramserver.training.result import Result
from tests.harness.minio import BUCKET, Minio
from tests.unit.paramserver.checkpoint.runs.test_files import save

PATIENCE = 60.0


@pytest.fixture
def url(minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ObjectUrl:
    """An unused prefix. Checkpoints have several parts, and locks are never renewed on their own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(parts, "PART_BYTES", 15_000)
    monkeypatch.setattr(index, "RENEWALS_PER_LEASE", 1e-6)
    return ObjectUrl(f"s3://{BUCKET}/{tmp_path.name}")


def stored(url: ObjectUrl) -> RunIndex:
    found = read_index(Bucket(url.bucket), url)
    assert found is not None
    return found


def keys(url: ObjectUrl) -> list[str]:
    return sorted(item.key for item in Bucket(url.bucket).list(url.key))


@contextlib.contextmanager
def locked(url: ObjectUrl, driver: str) -> Iterator[RunLock]:
    with contextlib.closing(RunLock(url, driver)) as lock:
        lock.acquire(lambda found: None)
        yield lock


def upload(url: ObjectUrl, step: int) -> None:
    save(Path("run/checkpoints"), step)
    with locked(url, "a" * 16) as lock:
        uploader = Uploader(lock, Path("run"), FILES, keep=2)
        uploader.start()
        uploader.finish(PATIENCE, lambda size: None)


def resumed_step(url: ObjectUrl) -> int:
    with open_run(Result("resumed", "recipe"), None, url) as (_, checkpoint):
        assert checkpoint is not None
        return checkpoint.step


def test_retention_and_fallback_to_the_previous_checkpoint(
    minio: Minio, url: ObjectUrl, capsys: pytest.CaptureFixture[str]
) -> None:
    minio.put(notes := f"{url.key}/checkpoints/mine/notes.txt", b"not ours")
    for step in (1, 2, 3):
        upload(url, step)
    newest, older = stored(url).checkpoints
    assert {key.split("/")[2] for key in keys(url / "checkpoints")} == {newest, older, "mine"}
    assert notes in keys(url)
    assert (resumed_step(url), resumed_step(url / "checkpoints" / older)) == (3, 2)
    minio.put(keys(url / "checkpoints" / newest)[-2], bytes(parts.PART_BYTES))
    assert resumed_step(url) == 2
    assert "state.safetensors is corrupt or missing at byte 15000; try" in capsys.readouterr().err
    minio.store.delete(keys(url / "checkpoints" / older)[-1])
    with pytest.raises(BadCheckpoint, match="all 2 checkpoints are corrupt"):
        resumed_step(url)
    assert not stored(url).locked
    assert not any(Path("runs").iterdir())


def test_driver_that_renews_its_lock_is_not_replaced(
    url: ObjectUrl, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "LEASE", 1000.0)
    with locked(url, "a") as first:
        monkeypatch.setattr(index, "echo", lambda waiting: first.update())
        with pytest.raises(UserError, match="another run is using"), locked(url, "b"):
            pass
    assert stored(url).driver == "a"


def test_only_one_of_two_simultaneous_drivers_gets_the_lock(url: ObjectUrl) -> None:
    def overtake(found: RunIndex | None) -> None:
        with locked(url, "a") as other:
            other.update(locked=False)

    for _ in ("created", "replaced"):
        with pytest.raises(UserError, match="another run is using"):
            RunLock(url, "b").acquire(overtake)


@pytest.mark.parametrize("name", ["checkpoint", "small model", "large model"])
def test_replaced_driver_changes_nothing(
    url: ObjectUrl, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(index, "LEASE", 1.0)
    monkeypatch.setattr(parts, "PART_BYTES", 5 << 20)
    if name == "checkpoint":
        save(Path("stale/checkpoints"), 9)
    else:
        Path("stale").mkdir()
        Path("stale", MODEL_FILE).write_bytes(bytes(11 << 20 if name == "large model" else 1))
    with locked(url, "b" * 16) as stale:
        upload(url, 1)
        before, objects, stopped = stored(url), keys(url), threading.Event()
        uploader = Uploader(stale, Path("stale"), FILES, 1, lambda reason: stopped.set())
        uploader.start()
        with pytest.raises(LockLost, match="has taken over"):
            uploader.finish(PATIENCE, lambda size: None)
    assert stopped.is_set()
    assert (stored(url), resumed_step(url)) == (before, 1)
    assert [key for key in keys(url) if "b" * 16 not in key] == objects


def test_new_run_needs_an_unused_prefix(minio: Minio, url: ObjectUrl) -> None:
    def start(output: str | Path) -> None:
        with open_run(Result("new", "recipe"), output):
            pass

    start(url)
    assert keys(url) == []  # a run that fails to start leaves nothing behind
    with pytest.raises(BadCheckpoint, match="holds no run"):
        resumed_step(url)
    upload(url, 1)
    with pytest.raises(UserError, match=f"holds another run: .* --resume {url}"):
        start(url)
    with pytest.raises(UserError, match="holds another run"):
        upload_run(Path("run"), url, PATIENCE)
    minio.put(f"{url.key}/own/recipe.toml", b"")
    with pytest.raises(UserError, match=r"recipe\.toml would be overwritten"):
        start(url / "own")
    with pytest.raises(UserError, match="no such bucket"):
        start("s3://absent/run")
    with pytest.raises(UserError, match="hdfs:// is not supported"):
        start("hdfs://host/run")


def test_model_is_verified_and_only_known_files_are_uploaded(minio: Minio, url: ObjectUrl) -> None:
    Path("run").mkdir()
    for name in (MODEL_FILE, "secret"):
        Path("run", name).write_bytes(b"first")
    upload_run(Path("run"), url, PATIENCE)
    assert keys(url) == [f"{url.key}/{name}" for name in (MODEL_FILE, "run.json")]
    minio.put(f"{url.key}/{MODEL_FILE}", b"other")
    with pytest.raises(ModelError, match="corrupt.*upload"):
        paramserver.load(url)


def test_missing_credentials_are_named(url: ObjectUrl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "botocore.session", None)
    monkeypatch.setenv("AWS_PROFILE", "work")
    assert keys(url) == []  # keys in the environment come first
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(NotReady, match="AWS_PROFILE=work requires boto3"):
        keys(url)
    monkeypatch.delenv("AWS_PROFILE")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(UserError, match="found no credentials"):
            keys(url)
