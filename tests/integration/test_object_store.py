"""Sources, inputs of predictions and shared caches in a real S3 server."""

from __future__ import annotations

import io
import json
import socket
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.remote.mirror import Mirror, local_path
from nodes.builtin.data.remote.shared_cache import SharedCache
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.loading import load_recipe
from nodes.cli.model import predict
from nodes.errors import DataError
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.errors import NotReady, UserError
from paramserver.files.cache import Cache
from tests.harness.minio import BUCKET, Minio


@pytest.fixture(autouse=True)
def _own_cache(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path_factory.mktemp("cache")))


def rows(start: int, stop: int) -> bytes:
    lines = (f"{i * 37 % 101},{'abc'[i % 3]},{i * 0.37:.2f}\n" for i in range(start, stop))
    return f"size,color,price\n{''.join(lines)}".encode()


def png(shade: int) -> bytes:
    from PIL import Image

    Image.fromarray(np.full((8, 8), shade, np.uint8)).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def upload(minio: Minio, directory: Path, files: dict[str, bytes]) -> str:
    """Write files both to a local directory and under a prefix; return the prefix's URL."""
    for name, content in files.items():
        minio.put(f"{directory.name}/{name}", content)
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return f"s3://{BUCKET}/{directory.name}"


def task_of(location: str | Path, **flags: object) -> RecipeTask:
    keys = {f"data.{key}": value for key, value in flags.items()}
    recipe = load_recipe(location, flags=keys, environ={}).config
    return RecipeTask(recipe, load_dataset(recipe.data))


def save_model(task: RecipeTask, path: Path) -> Path:
    task.save(path, task.model.initial_weights(0), {})
    return path


@pytest.mark.parametrize(
    ("name", "count"),
    [("parts/0 [ü].csv", 40), ("parts/", 100), ("parts/[01]*.csv", 70), ("**/2.csv", 30)],
)
def test_objects_prefixes_and_globs_are_read_like_files(
    minio: Minio, tmp_path: Path, name: str, count: int
) -> None:
    files = {"parts/0 [ü].csv": rows(0, 40), "parts/1.csv": rows(40, 70), "parts/_SUCCESS": b""}
    files |= {"parts/2.csv": rows(70, 100), "parts-old/1.csv": rows(0, 9)}
    url = upload(minio, tmp_path, files)
    remote, local = (task_of(f"{root}/{name}", task="regression") for root in (url, tmp_path))
    dataset = remote.dataset
    assert len(dataset.train) + len(dataset.validation) + len(dataset.test) == count
    assert dataset.fingerprint() == local.dataset.fingerprint()
    assert remote.recipe.dump_for_model()["data"] == local.recipe.dump_for_model()["data"]


def test_predictions_name_images_by_url(
    minio: Minio, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {f"photos/{'ab'[i % 2]}/{i}.png": png(10 * i) for i in range(20)}
    url = upload(minio, tmp_path, files)
    remote, local = (task_of(f"{root}/photos") for root in (url, tmp_path))
    assert remote.dataset.fingerprint() == local.dataset.fingerprint()
    model = save_model(remote, tmp_path / "model.safetensors")
    predict(model, Path(f"{url}/photos"))
    from_url = capsys.readouterr()
    predict(model, tmp_path / "photos")
    assert from_url.out == capsys.readouterr().out.replace(str(tmp_path), url)
    assert f"{url}/photos with" in from_url.err


def test_predict_and_evaluate_read_urls(minio: Minio, tmp_path: Path) -> None:
    url = upload(minio, tmp_path, {"first.csv": rows(0, 60), "later.csv": rows(60, 90)})
    task = task_of(f"{url}/first.csv", test_path=f"{url}/later.csv")
    model = paramserver.load(save_model(task, tmp_path / "model.safetensors"))
    remote = f"{url}/later.csv"
    local = tmp_path / "later.csv"
    assert len(task.dataset.test) == 30
    assert np.array_equal(model.predict(remote), model.predict(local))
    metrics = paramserver.evaluate(model, remote, device="numpy")
    assert metrics == {**paramserver.evaluate(model, local, device="numpy"), "data": remote}


def test_only_a_new_etag_causes_a_download(
    minio: Minio, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    read = Bucket.read
    downloads = []

    def counted(bucket: Bucket, *arguments: Any) -> Iterator[memoryview]:
        downloads.append(arguments)
        return read(bucket, *arguments)

    def load(content: bytes) -> Dataset:
        return task_of(minio.put("etag.csv", content)).dataset

    monkeypatch.setattr(Bucket, "read", counted)
    first = load(rows(0, 50))
    assert (load(rows(0, 50)).fingerprint(), len(downloads)) == (first.fingerprint(), 1)
    assert load(rows(0, 50).replace(b"37,", b"38,")).fingerprint() != first.fingerprint()
    notes = capsys.readouterr().err
    assert f"s3://{BUCKET}/etag.csv" in notes
    assert str(Cache.default().directory) not in notes


def test_only_what_spark_has_committed_is_read(minio: Minio) -> None:
    names = [f"sink/site=a/{batch}.csv" for batch in range(3)]
    for batch, name in enumerate(names):
        minio.put(name, rows(40 * batch, 40 * batch + 40))
    entries = [json.dumps({"path": f"file:///{name}", "action": "add"}) for name in names[1:]]
    minio.put("sink/_spark_metadata/0", "\n".join(["v1", *entries]).encode())
    url = ObjectUrl(f"s3:/{BUCKET}/sink/site=a/*.csv")
    assert load_dataset(DataConfig(path=url, task="regression", test=0.0)).examples == 80


def test_query_that_joins_a_local_file_follows_its_changes(minio: Minio, tmp_path: Path) -> None:
    url = minio.put("joined.csv", rows(0, 101))
    sizes = tmp_path / "sizes.csv"
    sql = f"SELECT * FROM data WHERE size IN (SELECT size FROM '{sizes}') ORDER BY size"
    config = DataConfig.model_validate({"path": url, "sql": sql, "task": "regression", "test": 0.0})
    for count in (20, 30):
        sizes.write_text("\n".join(["size", *map(str, range(count))]))
        assert len(load_dataset(config).train) == count


def test_copies_count_toward_the_size_of_the_cache(
    minio: Minio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PARAMSERVER_CACHE_SIZE", "250kB")
    copies = []
    for name in "abc":
        with local_path(minio.put(f"large/{name}", bytes(100_000))) as path:
            copies.append(path)
    assert [path.exists() for path in copies] == [False, True, True]


def test_object_that_changes_during_the_download_is_an_error(minio: Minio) -> None:
    mirror = Mirror(ObjectUrl(minio.put("changing.csv", b"old")))
    minio.put("changing.csv", b"new")
    with pytest.raises(DataError, match=r"changing\.csv: changed while"), mirror.open():
        pass


def test_errors_name_the_url_and_no_credentials(
    minio: Minio, monkeypatch: pytest.MonkeyPatch
) -> None:
    def error_of(url: str, kind: type[Exception] = UserError) -> str:
        with pytest.raises(kind) as caught:
            task_of(url)
        return str(caught.value)

    url = minio.put("ragged.csv", rows(0, 50) + b"1,a,2,3\n")
    assert f"{url}, line 52" in error_of(url).replace(": line", ", line")
    assert error_of(f"{url}.gz").startswith(f"{url}.gz: no such object")
    assert error_of("s3://absent/rows.csv") == "s3://absent: no such bucket"
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hush")
    assert error_of(url).startswith(f"{url}: access denied: check AWS_ACCESS_KEY_ID")
    monkeypatch.setattr(
        "paramserver.checkpoint.storage.bucket.IDLE_TIMEOUT", timedelta(seconds=0.1)
    )
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        message = error_of(url, NotReady)
    assert message.startswith(url)
    assert "\n" not in message
    assert "hush" not in message


def test_shared_cache_is_repaired_and_never_trusted(minio: Minio) -> None:
    store = load_dataset(DataConfig(source="iris")).store
    shared = SharedCache(f"s3://{BUCKET}/blocks/", store.digest)
    block = store.manifest.blocks[0]
    received: list[int] = []
    assert shared.fetch(block.hash, received.append) is None
    minio.put(f"blocks/{store.digest}/{block.hash}", b"damaged")
    assert shared.fetch(block.hash, received.append) is None
    shared.publish(store)
    assert shared.fetch(block.hash, received.append) == store.read(block.hash)
    assert sum(received) == len(b"damaged") + block.size
