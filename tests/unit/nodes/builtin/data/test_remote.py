"""URLs in place of paths, the shared cache, and the files that a driver serves."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.blocks.serving import BlockFiles
from nodes.builtin.data.remote.shared_cache import SharedCache
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import load_recipe, recipe_name
from paramserver.base.files import content_hash
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.errors import ConfigurationError, NotReady


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))


def test_url_survives_loading_and_storing_a_recipe() -> None:
    url = "s3://bucket/day=*/12:00 a.csv"
    flags = {"data.source": "csv", "data.path": str(Path(url)), "cluster.shared_cache": "gs://b/x"}
    recipe = load_recipe("iris", flags=flags, environ={}).config
    assert isinstance(recipe.data.path, ObjectUrl)
    assert (recipe.data.path.bucket, recipe.data.path.key) == ("s3://bucket", "day=*/12:00 a.csv")
    assert recipe.model_dump(mode="json")["data"]["path"] == url
    assert recipe.cluster.shared_cache == "gs://b/x"
    assert Recipe.model_validate(recipe.dump()).data == recipe.data


@pytest.mark.parametrize("url", ["s3://me:hush@bucket/a.csv", "az://box/a.csv?sv=1&sig=hush"])
@pytest.mark.parametrize("key", ["data.path", "cluster.shared_cache", None])
def test_credentials_in_a_url_are_rejected_and_not_repeated(url: str, key: str | None) -> None:
    with pytest.raises(ConfigurationError, match="into the environment") as caught:
        load_recipe("iris" if key else url, sets=[f"{key}={url}"] if key else [], environ={})
    assert "hush" not in str(caught.value) + recipe_name(url)


def test_driver_serves_and_repairs_only_its_own_blocks() -> None:
    other = load_dataset(DataConfig(source="digits"))
    dataset = load_dataset(DataConfig(source="iris"))
    files = BlockFiles(dataset.store)
    assert len(files) == 3
    assert files.get(other.fingerprint()) is None
    for digest in files:
        files[digest].write_bytes(b"damaged")
        assert content_hash(files[digest].read_bytes()) == digest


def test_shared_cache_provides_only_intact_blocks(tmp_path: Path) -> None:
    store = load_dataset(DataConfig(source="iris")).store
    shared = SharedCache(str(tmp_path), store.digest)
    train, test = store.manifest.blocks
    received: list[int] = []
    assert shared.fetch(train.hash, received.append) is None
    shared.publish(store)
    assert shared.fetch(train.hash, received.append) == store.read(train.hash)
    assert sum(received) == train.size
    directory = tmp_path / store.digest
    (directory / train.hash).write_bytes(bytes(train.size))
    (directory / test.hash).unlink()
    os.mkfifo(directory / test.hash)
    assert [shared.fetch(block.hash, received.append) for block in (train, test)] == [None, None]
    untouched = (directory / store.digest).stat().st_ino
    shared.publish(store)
    assert shared.fetch(test.hash, received.append) == store.read(test.hash)
    assert (directory / store.digest).stat().st_ino == untouched


def test_unusable_shared_cache_is_named() -> None:
    store = load_dataset(DataConfig(source="iris")).store
    with pytest.raises(NotReady, match=r"^/dev/null/blocks: Not a directory"):
        SharedCache("/dev/null/blocks", store.digest).publish(store)
