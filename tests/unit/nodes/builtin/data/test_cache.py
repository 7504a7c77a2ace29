"""The cache of prepared datasets: hits, changed sources, damage, eviction and a full disk."""

import errno
import gc
import os
import shutil
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.arrays.npz import load_npz
from nodes.builtin.data.preparation import caching, writer
from nodes.builtin.data.preparation.caching import identify_files, load_prepared
from nodes.errors import DataError
from nodes.run import progress_bar as progress
from paramserver.base.wording import echo
from paramserver.errors import ConfigurationError, NotReady
from paramserver.files.cache import Cache


class Source:
    """An .npz file of about 40 kB that counts its preparations."""

    def __init__(self, path: Path, seed: int = 0) -> None:
        self.path = path
        self.preparations = 0
        self.write(seed)

    def write(self, seed: int) -> None:
        x = np.random.default_rng(seed).standard_normal((1000, 9), np.float32)
        np.savez(self.path, x=x, y=np.arange(1000) % 2)

    def load(self, test: float = 0.2) -> Dataset:
        config = DataConfig(path=self.path, test=test)

        def prepare() -> Dataset:
            self.preparations += 1
            echo("a note")
            return load_npz(config)

        return load_prepared(config, lambda: identify_files([self.path]), prepare)


@pytest.fixture(autouse=True)
def datasets(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))
    return tmp_path / "cache" / "datasets"


@pytest.fixture
def source(tmp_path: Path) -> Source:
    return Source(tmp_path / "rows.npz")


def damage(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[-5] ^= 1
    path.write_bytes(content)


def test_a_hit_repeats_the_notes_but_not_the_progress(
    source: Source, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "DELAY", 0.0)
    monkeypatch.setattr(progress, "LINE_INTERVAL", 0.0)
    first = source.load()
    assert "preparing rows: 100% of 1,000 rows" in capsys.readouterr().err
    second = source.load()
    assert capsys.readouterr().err == "a note\n"
    assert source.preparations == 1
    assert (second.name, second.schema) == ("rows", first.schema)


def test_changed_data_or_settings_are_prepared_again(source: Source) -> None:
    fingerprints = {source.load().fingerprint(), source.load(test=0.3).fingerprint()}
    status = source.path.stat()
    source.write(seed=1)
    os.utime(source.path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert len({*fingerprints, source.load().fingerprint()}) == 3


def test_a_directory_changes_with_any_file_under_it(tmp_path: Path) -> None:
    for name in ("images", "elsewhere"):
        (tmp_path / name).mkdir()
    (tmp_path / "images" / "linked").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "images" / "loop").symlink_to(tmp_path / "images")
    before = identify_files([tmp_path / "images"])
    assert identify_files([tmp_path / "images"]) == before
    (tmp_path / "elsewhere" / "a.png").touch()
    assert identify_files([tmp_path / "images"]) not in (before, None)


def test_a_source_must_not_change_while_it_is_read(source: Source) -> None:
    config = DataConfig(path=source.path)

    def prepare() -> Dataset:
        dataset = load_npz(config)
        source.write(seed=1)
        return dataset

    with pytest.raises(DataError, match=r"rows\.npz: changed"):
        load_prepared(config, lambda: identify_files([source.path]), prepare)


@pytest.mark.parametrize("fault", ["block", "manifest", "truncated", "deleted"])
def test_a_damaged_dataset_is_rebuilt(source: Source, datasets: Path, fault: str) -> None:
    data = source.load()
    expected = data.train.features()
    block = data.store.path(data.train.blocks[0].hash)
    if fault == "deleted":
        shutil.rmtree(datasets)
    elif fault == "truncated":
        os.truncate(block, 100)
    else:
        damage(block if fault == "block" else data.store.path(data.fingerprint()))
    np.testing.assert_array_equal(source.load().train.features(), expected)
    source.load()
    assert source.preparations == 2


def test_damage_that_is_found_during_a_run(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caching, "MAX_VERIFIED_BYTES", 0)
    expected = source.load().train.features()
    data = source.load()
    later = source.load()
    block = data.store.path(data.train.blocks[0].hash)
    damage(block)
    np.testing.assert_array_equal(data.train.features(), expected)
    assert source.preparations == 2
    damage(block)
    source.write(seed=1)
    with pytest.raises(DataError, match="source has changed"):
        later.train.features()
    with pytest.raises(DataError, match=f"{block.name}: missing or damaged"):
        Dataset.open(data.fingerprint()).train.features()


def test_the_least_recently_used_dataset_is_evicted_unless_it_is_in_use(
    tmp_path: Path, datasets: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PARAMSERVER_CACHE_SIZE", "140kB")
    sources = [Source(tmp_path / f"{seed}.npz", seed) for seed in range(4)]
    in_use = sources[0].load()
    names = [in_use.fingerprint(), *(source.load().fingerprint() for source in sources[1:3])]
    for age, name in enumerate(names):
        os.utime(datasets / name, (1000 + age, 1000 + age))
    sources[1].load()
    gc.collect()
    (datasets / "tmp-0123456789abcdef").mkdir()
    (datasets / "someone else's").mkdir()
    newest = sources[3].load()
    assert set(os.listdir(datasets)) == {*names[:2], newest.fingerprint(), "someone else's"}
    assert len(os.listdir(datasets.with_name("sources"))) == 3


def test_a_full_disk_is_reported_and_cleaned_up(
    source: Source, datasets: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(writer, "write_atomic", fail)
    with pytest.raises(NotReady, match=r"No space left.*PARAMSERVER_CACHE_DIR"):
        load_dataset(DataConfig(path=source.path))
    assert not os.listdir(datasets)


def test_an_invalid_size_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PARAMSERVER_CACHE_SIZE", "a lot")
    with pytest.raises(ConfigurationError, match="must be a size"):
        Cache.default()


def test_directories_of_the_user_are_never_evicted(datasets: Path) -> None:
    files = [datasets / name / "rows.csv" for name in ("tmp-export", "x" * 64)]
    for file in files:
        file.parent.mkdir(parents=True)
        file.write_text("a,b")
    Cache(datasets.parent, limit=1).make_room(100)
    assert all(file.exists() for file in files)


def test_only_the_dangling_links_of_the_cache_are_deleted(datasets: Path) -> None:
    cache = Cache(datasets.parent, limit=1)
    cache.hold(digest := "a" * 64).release()
    cache.remember("key", digest, b"record")
    (mine := cache.directory / "sources/images").symlink_to("/not/mounted")
    cache.make_room(100)
    assert [*mine.parent.iterdir()] == [mine]
