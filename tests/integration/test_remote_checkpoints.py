"""The fencing, the retention and the checksums of a run in a real S3 server."""

from __future__ import annotations

import socket
import sys
from pathlib import Path

import pytest

import paramserver
from nodes.errors import ModelError
from nodes.run.driver.auto_resume import resume_source
from nodes.run.driver.remote_output import RemoteOutput, open_run, upload_run
from paramserver.checkpoint.runs.saved import BEST_FILE, MODEL_FILE, open_log
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.errors import BadCheckpoint, LockLost, NotReady, UserError
from paramserver.training.result import Result
from tests.harness.checkpoints import checkpoints_of, prepare, save, step_at
from tests.harness.minio import BUCKET, Minio

PATIENCE = 60.0


@pytest.fixture
def url(minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ObjectUrl:
    """An unused prefix."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))
    Path("run").mkdir()
    return ObjectUrl(f"s3://{BUCKET}/{tmp_path.name}")


def keys(url: ObjectUrl) -> list[str]:
    return sorted(item.key for item in Bucket(url.bucket).list(url.key))


def resumed_step(url: Path) -> int:
    with open_run(Result("resumed", "recipe"), None, url) as (_, checkpoint):
        assert checkpoint is not None
        return checkpoint.step


def test_retention_and_fallback_to_the_previous_checkpoint(
    minio: Minio, url: ObjectUrl, caplog: pytest.LogCaptureFixture
) -> None:
    minio.put(notes := f"{url.key}/checkpoints/mine/notes.txt", b"not ours")
    _, older, newest = (save(url, step, keep=2) for step in (1, 2, 3))
    folders = {key.split("/")[2] for key in keys(url / "checkpoints")}
    assert folders == {newest.name, older.name, "log", "mine"}
    assert notes in keys(url)
    assert (resumed_step(url), resumed_step(older)) == (3, 2)
    last, first = (
        f"{url.key}/checkpoints/log/{at}.json" for at in open_log(url).listing().checkpoints
    )
    minio.put(last, b"")
    assert resumed_step(url) == 2
    assert f"{last} is damaged" in caplog.text
    minio.store.delete(first)
    with pytest.raises(BadCheckpoint, match="no older checkpoint"):
        resumed_step(url)
    assert not any(Path("runs").iterdir())


@pytest.mark.parametrize("name", ["checkpoint", "last checkpoint", "model"])
def test_replaced_driver_changes_nothing(url: ObjectUrl, name: str) -> None:
    before: list[str] = []

    def train_while_another_driver_takes_over() -> None:
        with open_run(Result("stale", "recipe"), url) as (output, _):
            assert isinstance(output, RemoteOutput)
            output.start(PATIENCE)
            save(url, 1)
            before.extend(keys(url))
            if name == "checkpoint":
                output.log.commit(*prepare(output.log, 9))
            elif name == "last checkpoint":
                save(output.directory, 9)
            (output.directory / MODEL_FILE).write_bytes(b"stale")

    with pytest.raises(LockLost, match="has taken over"):
        train_while_another_driver_takes_over()
    assert (keys(url), step_at(url)) == (before, 1)
    assert Path("runs/stale").is_dir()


def test_damaged_checkpoint_is_not_uploaded(url: ObjectUrl) -> None:
    next(save(Path("run"), 1).iterdir()).write_bytes(b"damaged")
    with pytest.raises(BadCheckpoint, match="damaged"):
        upload_run(Path("run"), url, PATIENCE)
    assert checkpoints_of(url) == []


def test_new_run_needs_an_unused_prefix(minio: Minio, url: ObjectUrl) -> None:
    def start(output: str | Path) -> None:
        with open_run(Result("new", "recipe"), output):
            pass

    start(url)
    assert keys(url) == []  # a run that fails to start leaves nothing behind
    with pytest.raises(BadCheckpoint, match="contains no checkpoint"):
        resumed_step(url)
    save(Path("run"), 1)
    save(url, 1)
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


def test_a_run_that_has_lost_its_log_is_not_taken_for_empty(minio: Minio, url: ObjectUrl) -> None:
    folder = save(url, 1)
    minio.store.delete(keys(url / "checkpoints/log"))
    before = keys(url)
    for start in (resume_source(url), open_run(Result("new", "recipe"), url)):
        with pytest.raises(BadCheckpoint, match=folder.name), start:
            pass
    assert keys(url) == before


def test_model_is_verified_and_only_known_files_are_uploaded(minio: Minio, url: ObjectUrl) -> None:
    for name in (MODEL_FILE, "secret"):
        Path("run", name).write_bytes(b"first")
    upload_run(Path("run"), url, PATIENCE)
    assert [key for key in keys(url) if "/log/" not in key] == [f"{url.key}/{MODEL_FILE}"]
    minio.put(f"{url.key}/{MODEL_FILE}", b"other")
    with pytest.raises(ModelError, match=f"{url}/{MODEL_FILE}: corrupt"):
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


def test_attempt_that_never_starts_keeps_the_best_model(minio: Minio, url: ObjectUrl) -> None:
    save(url, 1)
    minio.put(best := f"{url.key}/{BEST_FILE}", b"the best model")
    with open_run(Result("resumed", "recipe"), None, url) as (output, _):
        assert isinstance(output, RemoteOutput)
        output.start(PATIENCE)
    assert best in keys(url)
