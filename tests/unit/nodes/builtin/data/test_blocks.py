"""Writing examples to blocks and reading them back, with blocks and runs of a few kilobytes."""

import itertools
import os
import threading
import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from nodes.builtin.data import DataConfig, Dataset, IdBatch, IdSchema, Schema, load_dataset
from nodes.builtin.data.arrays.assemble import from_arrays
from nodes.builtin.data.blocks import order, store
from nodes.builtin.data.encoded import Encoded, Sparse, offsets
from nodes.builtin.data.pipeline import scaling
from nodes.builtin.data.preparation import caching, writer
from nodes.builtin.data.preparation.writer import BlockWriter
from nodes.builtin.data.readers import decompression
from nodes.errors import DataError
from nodes.run.sampling import MAX_PHILOX_KEYS, shuffle

ROWS = 6000
CLASSES = 4
CONFIG = DataConfig(source="iris")


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(writer, "BLOCK_BYTES", 4096)
    monkeypatch.setattr(writer, "RUN_BYTES", 16384)
    monkeypatch.setattr(store, "MIN_MAPPED_BYTES", 1024)
    monkeypatch.setattr(order, "MIN_WINDOW_ROWS", 1)
    monkeypatch.setattr(order, "PREFETCH_BLOCKS", 4)


def sorted_rows() -> Dataset:
    """Return rows that are sorted by class, with their number as the first feature."""
    x = np.stack([np.arange(ROWS), -np.arange(ROWS)], axis=1).astype(np.float32)
    y = np.arange(ROWS) * CLASSES // ROWS
    return from_arrays("rows", Schema("classification", (2,), CLASSES), train=(x, y), test=(x, y))


def read(data: Dataset, epoch: int, start: int, stop: int, seed: int = 1) -> tuple[Any, Any]:
    x, y = data.buffers(stop - start)
    data.minibatch(seed, epoch, start, stop, x, y)
    return x, y


def join_prefetchers() -> None:
    for thread in threading.enumerate():
        if thread.name == "prefetch":
            thread.join()


@pytest.mark.parametrize("window_rows", [1, 1000])
def test_an_epoch_mixes_sorted_classes_and_has_every_row_once(
    monkeypatch: pytest.MonkeyPatch, window_rows: int
) -> None:
    monkeypatch.setattr(order, "MIN_WINDOW_ROWS", window_rows)
    monkeypatch.setattr(store, "MAX_OPEN_BLOCKS", 3)
    data = sorted_rows()
    assert len(data.train.blocks) > 12
    batches = [read(data, 0, start, start + 200) for start in range(0, ROWS, 200)]
    x, y = (np.concatenate(parts) for parts in zip(*batches, strict=True))
    assert sorted(x[:, 0]) == list(range(ROWS))
    np.testing.assert_array_equal(y, x[:, 0] * CLASSES // ROWS)
    assert min(np.bincount(y, minlength=CLASSES).min() for _, y in batches) >= 25  # mean 50
    np.testing.assert_array_equal(data.train.features()[data.order(1, 0)], x)
    for other in (read(data, 1, 0, ROWS), read(data, 0, 0, ROWS, seed=2)):
        assert (other[0] != x).mean() > 0.9
    np.testing.assert_array_equal(
        data.test.features()[:, 0], np.arange(ROWS)
    )  # held-out rows keep order
    assert data.train.class_counts().tolist() == [ROWS // CLASSES] * CLASSES
    for indices in ([0, ROWS], [-1, 0]):
        with pytest.raises(IndexError):
            data.batch(np.array(indices), *data.buffers(2))


def test_a_new_machine_seeks_and_fetches_only_what_is_near(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    original = sorted_rows()
    fetched = []

    def fetch(digest: str) -> bytes:
        fetched.append(digest)
        return original.store.read(digest)

    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "worker"))
    data = Dataset.open(original.fingerprint(), fetch)
    assert (data.schema, fetched) == (original.schema, [original.fingerprint()])
    np.testing.assert_array_equal(
        read(data, 5, 3000, 3001)[0], read(original, 5, 0, ROWS)[0][[3000]]
    )
    join_prefetchers()
    assert len(fetched) == len(set(fetched)) == 2 + order.PREFETCH_BLOCKS
    with pytest.raises(DataError, match="not a block"):
        original.store.read("0" * 64)
    data.store.fetch = lambda digest: original.store.read(digest)[:-1] + b"?"
    with pytest.raises(DataError, match="arrived damaged"):
        data.test.labels()
    with pytest.raises(DataError, match="not the hash"):
        Dataset.open("../" + "0" * 61, fetch)


def test_sparse_rows_stay_sparse_whatever_the_batches(rng: np.random.Generator) -> None:
    width = 1000
    lengths = rng.integers(0, 6, 2000)
    indices = rng.integers(0, width, lengths.sum())
    values = np.ones(lengths.sum(), np.float32)
    numbers = np.arange(len(lengths), dtype=np.float32)[:, None]
    x = Encoded(numbers, Sparse(offsets(lengths), indices, values, width))
    expected = np.zeros((len(x), 1 + width), np.float32)
    expected[:, :1] = numbers
    for row, column in zip(np.repeat(np.arange(len(x)), lengths), indices, strict=True):
        expected[row, 1 + column] += 1
    splits = (np.arange(len(x)) % 5 == 0).astype(np.uint8)
    datasets = []
    for size in (2000, 37):
        with BlockWriter("rows", CONFIG, Schema("regression", (1 + width,), 1)) as blocks:
            for start in range(0, len(x), size):
                rows = slice(start, start + size)
                blocks.add(splits[rows], x[rows], numbers[rows])
            datasets.append(blocks.finish())
    data = datasets[0]
    assert data.fingerprint() == datasets[1].fingerprint()
    assert sum(block.size for block in data.manifest.blocks) < expected.nbytes / 50
    found, y = read(data, 0, 0, data.examples)
    np.testing.assert_array_equal(found[np.argsort(found[:, 0])], expected[splits == 0])
    np.testing.assert_array_equal(data.validation.features(), expected[splits == 1])
    kept = numbers[splits == 0]
    np.testing.assert_allclose(y, (found[:, :1] - kept.mean()) / kept.std(), atol=1e-5)
    assert data.manifest.targets.variance == pytest.approx((1,))
    assert data.manifest.targets.maximum == (y.max(),)
    assert data.manifest.feature_range == (0, 1999)


def entries(batch: IdBatch | None) -> list[list[tuple[int, float]]]:
    """Return each example's (id, value) pairs, after checking the batch's invariants."""
    assert batch is not None
    np.testing.assert_array_equal(np.unique(batch.ids[batch.indices]), batch.ids)
    arrays = batch.ids, batch.indptr, batch.indices, batch.values
    assert [array.dtype.name for array in arrays] == ["int64", "int32", "int32", "float32"]
    assert all(array.flags.c_contiguous for array in arrays)
    pairs = list(zip(batch.ids[batch.indices].tolist(), batch.values.tolist(), strict=True))
    return [pairs[start:stop] for start, stop in itertools.pairwise(batch.indptr)]


@pytest.mark.parametrize(("window_rows", "features", "ones"), [(1, 0, True), (500, 1, False)])
def test_ids_stay_with_their_examples(
    monkeypatch: pytest.MonkeyPatch,
    rng: np.random.Generator,
    window_rows: int,
    features: int,
    ones: bool,
) -> None:
    monkeypatch.setattr(order, "MIN_WINDOW_ROWS", window_rows)
    lengths = rng.integers(0, 6, 2000)
    limits = np.iinfo(np.int64)
    pool = np.array([limits.min, -1, 0, limits.max, *rng.integers(limits.min, limits.max, 900)])
    lengths[:] = np.where(rng.random(2000) < 0.99, 3, lengths) if ones else lengths  # mostly fields
    ids = rng.choice(pool, lengths.sum())
    values = np.ones(len(ids), np.float32) if ones else rng.random(len(ids), np.float32)
    numbers = np.arange(len(lengths), dtype=np.float32)[:, None]
    rows = Encoded(numbers[:, :features], Sparse(offsets(lengths), ids, values, None))
    schema = Schema("regression", (features,), 1, ids=IdSchema())
    written = from_arrays("rows", schema, train=(rows, numbers), test=(rows, numbers))
    data = Dataset.open(written.fingerprint())
    expected = entries(rows.id_batch())
    assert data.schema == schema
    assert len(data.train.blocks) > 12
    seen = []
    for start, stop in itertools.pairwise([0, 0, 1, *range(70, 1500, 70), 2000]):
        x, y = data.buffers(stop - start)
        found = entries(data.minibatch(1, 0, start, stop, x, y))
        assert found == [expected[int(number)] for number in y[:, 0]]
        np.testing.assert_array_equal(x, y[:, :features])
        seen += y[:, 0].tolist()
    assert sorted(seen) == list(range(2000)) != seen
    batch = data.test.read(3, 1900, *data.buffers(1897))
    assert entries(batch) == expected[3:1900]
    assert batch is not None
    assert entries(batch[10:20]) == expected[13:23]
    with pytest.raises(ValueError, match="ids do not fit"):
        from_arrays("rows", replace(schema, ids=IdSchema(3)), train=(rows, numbers))


def test_reconstruction_targets_are_the_standardized_pixels(rng: np.random.Generator) -> None:
    x = rng.integers(0, 256, (1000, 9), np.uint8)
    schema = Schema("classification", (9,), 2, transform=scaling.Transform.fit(x))
    with BlockWriter("rows", DataConfig(source="iris", reconstruct=True), schema) as blocks:
        blocks.add("train", Encoded(x), np.arange(1000) % 2)
        data = blocks.finish()
    found, y = read(data, 0, 0, 1000)
    np.testing.assert_array_equal(y, found)
    np.testing.assert_array_equal(data.train.labels()[data.order(1, 0)], found)
    assert data.manifest.targets.variance == pytest.approx((1,) * 9)
    assert data.manifest.feature_range == (found.min(), found.max())


def test_blocks_are_safetensors_files() -> None:
    data = sorted_rows()
    block = data.test.blocks[0]
    tensors = load_file(data.store.path(block.hash))
    np.testing.assert_array_equal(tensors["dense"], data.test.features()[: block.rows])
    np.testing.assert_array_equal(tensors["labels"], data.test.labels()[: block.rows])


def test_augmentation_is_keyed_by_seed_epoch_and_row() -> None:
    def augment(x: Any, seed: int, epoch: int, rows: Any) -> None:
        x[:, 1] = rows + 10_000 * epoch + 100_000 * seed

    data = replace(sorted_rows(), augment=augment)
    np.testing.assert_array_equal(read(data, 2, 7, 900)[0][:, 1], data.order(1, 2)[7:900] + 120_000)
    assert data.train.features()[:, 1].max() == data.test.features()[:, 1].max() == 0


def test_values_that_are_not_finite_leave_nothing_in_the_cache(tmp_path: Path) -> None:
    x = np.ones((ROWS, 2), np.float32)
    y = np.zeros(ROWS, np.int32)
    bad = x.copy()
    bad[17, 1] = np.nan
    for train, test in ((bad, x), (x, bad)):
        with pytest.raises(DataError, match="not a finite float32"):
            from_arrays("rows", Schema("classification", (2,), 2), train=(train, y), test=(test, y))
    assert not os.listdir(tmp_path / "cache" / "datasets")


def test_text_windows_cross_block_boundaries(tmp_path: Path, rng: np.random.Generator) -> None:
    codes = rng.integers(0, 300, 9000)
    codes[:300] = np.arange(300)
    (tmp_path / "a.txt").write_text("".join(chr(0x400 + code) for code in codes), "utf-8")
    config = DataConfig(source="text", path=tmp_path / "a.txt", validation=0.0, context_length=8)
    data = load_dataset(config)
    assert len(data.train.blocks) == 5
    windows = np.lib.stride_tricks.sliding_window_view(codes, 9)
    np.testing.assert_array_equal(data.train.features(), windows[:, :-1])
    x, y = read(data, 3, 0, data.examples)
    np.testing.assert_array_equal(np.c_[x, y[:, -1]], windows[data.order(1, 3)])


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_large_arrays_are_prepared_in_bounded_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator, save: Any
) -> None:
    monkeypatch.setattr(writer, "BLOCK_BYTES", 1 << 17)
    monkeypatch.setattr(writer, "RUN_BYTES", 1 << 18)
    monkeypatch.setattr(scaling, "CHUNK_VALUES", 1 << 13)
    monkeypatch.setattr(caching, "MAX_HASHED_BYTES", 0)
    monkeypatch.setattr(decompression, "CHUNK_BYTES", 1 << 16)
    x = np.zeros((2000, 16, 16, 3), np.float32)  # channels last, so rows are transposed
    x[:, 3, 5] = rng.standard_normal((2000, 3))
    for name in ("read", "mapped"):
        save(tmp_path / f"{name}.npz", x=x, y=np.arange(2000) % 2)
    expected = load_dataset(DataConfig(path=tmp_path / "read.npz"))
    monkeypatch.setattr(decompression, "MAX_READ_BYTES", 1 << 16)
    # pathlib interns names, and Python now and then reallocates its table of those, which takes 8 MB.
    monkeypatch.setattr("sys.intern", str)
    tracemalloc.start()
    try:
        data = load_dataset(DataConfig(path=tmp_path / "mapped.npz"))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert data.fingerprint() == expected.fingerprint()
    assert peak < x.nbytes / 2
    content = bytearray((tmp_path / "mapped.npz").read_bytes())
    content[len(content) // 2] ^= 1
    (tmp_path / "mapped.npz").write_bytes(content)
    with pytest.raises(DataError, match="corrupt"):
        load_dataset(DataConfig(path=tmp_path / "mapped.npz"))


def test_large_shuffles_are_uniform_permutations() -> None:
    n = 4 * MAX_PHILOX_KEYS
    first = shuffle(1, 1, 0, n)
    second = shuffle(1, 1, 1, n)
    assert sorted(first) == list(range(n))
    for a, b in ((first, np.arange(n)), (first, second), (first[1:], first[:-1])):
        assert abs(np.corrcoef(a, b)[0, 1]) < 0.03
