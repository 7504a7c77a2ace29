"""Row storage, versions, admission and expiry, against plain dicts."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver import SparseOptimizer
from paramserver.config.spec.rows import RowBlock, RowsSpec, coalesce, ids_of, initial_rows, keys_of
from paramserver.config.spec.table import TableSpec
from paramserver.shard.replication.rows import IncomingRows, export_rows
from paramserver.shard.rows import index, scan, store
from paramserver.shard.rows.partition import RowMemory, RowPartition, RowSnapshot
from paramserver.shard.rows.store import RowStore
from paramserver.shard.rows.update import RowGradients, RowUpdate, read_rows
from paramserver_kernels.errors import NotFinite

SUBTRACT = SparseOptimizer(name="sgd", learning_rate=1.0)


def partition_of(**rows: Any) -> RowPartition:
    spec = RowsSpec(**{"dim": 1, "optimizer": SUBTRACT, "init_scale": 0.0} | rows)
    return RowPartition(TableSpec(size=0, rows={"a": spec}, row_slices=1), RowMemory())


def update(partition: RowPartition, ids: Any, values: Any = None) -> None:
    ids = np.asarray(ids, np.int64)
    block = coalesce(ids, -np.ones((len(ids), 1), np.float32) if values is None else values)
    planned = RowUpdate([RowGradients(partition, (block,), 1.0)], 1)
    planned.compute()
    planned.reserve()
    planned.apply()


def read(partition: RowPartition, ids: Any, n: int | None = None) -> dict[int, float]:
    """Return the nonzero first weights by id."""
    keys = np.sort(keys_of(np.asarray(ids, np.int64)))
    weights, _ = read_rows(0, [(partition, keys, partition.n if n is None else n)], zeros=True)
    return {i: w for i, w in zip(ids_of(keys).tolist(), weights[:, 0].tolist(), strict=True) if w}


async def pinned(snapshot: RowSnapshot) -> dict[int, float]:
    blocks = [block async for block in scan.read_pinned(snapshot, 0)]
    keys = [key for block in blocks for key in block.keys.tolist()]
    assert keys == sorted(set(keys))
    return {int(i): v for b in blocks for i, v in zip(ids_of(b.keys), b.values[:, 0], strict=True)}


def test_store_matches_a_dict_while_it_grows_and_reuses_slots(
    rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "MIN_MAPPED_BYTES", 4096)
    monkeypatch.setattr(store, "MIN_HUGE_PAGES_BYTES", 12_000)
    monkeypatch.setattr(store, "HUGE_PAGE_BYTES", 4100)  # no multiple of a row's size
    rows = RowStore(2)
    expected = dict[int, float]()
    for step in range(600):
        low = 15 * max(step - 200, 0)  # later, a window of keys moves on
        keys = np.unique(rng.integers(low, low + 2000, 3000 if step == 90 else 20)).astype(
            np.uint64
        )
        values = rng.random((len(keys), 2), np.float32)
        values[rng.random(len(keys)) < 0.2, 0] = np.nan
        old = np.array([key for key in expected if key < low], np.uint64)
        for block in RowBlock(keys, values), RowBlock(old, np.full((len(old), 2), np.nan, "f4")):
            rows.write(block, rows.find(block.keys))
            expected.update(zip(block.keys.tolist(), block.values[:, 0].tolist(), strict=True))
        expected = {key: value for key, value in expected.items() if not np.isnan(value)}
        assert len(rows) == len(expected)
        if step % 7 == 0:
            probes = np.arange(low + 2000, dtype=np.uint64)
            found = rows.take(rows.find(probes))[:, 0]
            assert {int(k): found[k] for k in np.flatnonzero(~np.isnan(found))} == expected
    assert len(rows.keys()) < 2500


def test_a_repeated_lookup_sees_added_rows_and_reused_slots() -> None:
    rows = RowStore(1)
    ones = np.ones((50, 1), np.float32)
    first, second = np.arange(100, dtype=np.uint64).reshape(2, 50)
    rows.write(RowBlock(first, ones), rows.find(first))
    assert (rows.take(rows.find(first)) == 1).all()
    slots = rows.find(second)
    rows.write(RowBlock(first, ones * np.nan), rows.find(first))
    rows.write(RowBlock(second, 2 * ones), slots)
    assert np.isnan(rows.take(rows.find(first))).all()
    first[:] = second  # the array that was just looked up
    assert (rows.take(rows.find(first)) == 2).all()


def test_growing_never_rehashes_the_whole_index_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    insert = index._Table.insert
    sizes = []

    def counting(table: Any, keys: Any, slots: Any) -> None:
        sizes.append(len(keys))
        insert(table, keys, slots)

    monkeypatch.setattr(index._Table, "insert", counting)
    partition = partition_of()
    for start in range(0, 60_000, 200):
        update(partition, np.arange(start, start + 200))
    assert max(sizes) <= 200 * index.REHASH_RATE
    assert len(read(partition, np.arange(70_000))) == 60_000


@pytest.mark.parametrize("deferred", [False, True])
@pytest.mark.parametrize(("admit_after", "expire_after"), [(1, None), (3, None), (1, 4), (2, 6)])
async def test_versions_snapshots_and_backups_match_a_dict(
    admit_after: int,
    expire_after: int | None,
    deferred: bool,
    rng: np.random.Generator,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scan, "CHUNK_BYTES", 200)
    if deferred:
        monkeypatch.setattr("paramserver.shard.rows.partition.MAX_TURN_BYTES", 100)
    primary, backup = (
        partition_of(admit_after=admit_after, expire_after=expire_after) for _ in "ab"
    )
    values = dict[int, float]()
    seen = dict[int, int]()
    last = dict[int, int]()
    versions = [dict(values)]
    snapshots = list[RowSnapshot]()
    every = np.arange(500)
    for n in range(1, 120):
        ids = np.unique(rng.integers(2 * n, 2 * n + 90, 25)).tolist()
        update(primary, ids)
        assert bool(primary.unwritten) == deferred
        (backup.defer if deferred else backup.redo)(primary.log[-1].after or ())
        if n in (20, 30, 31):  # before the update's chunks are written
            snapshots.append(primary.pin())
        for id_ in ids:
            seen[id_] = seen.get(id_, 0) + (id_ not in values)
            if id_ in values or seen[id_] == admit_after:
                values[id_] = values.get(id_, 0) + 1
                seen[id_] = 0
                last[id_] = n
        values = {
            i: v for i, v in values.items() if expire_after is None or n - last[i] < expire_after
        }
        versions.append(dict(values))
        for replica, keep in (primary, 3), (backup, 1):
            replica.trim(keep, 0)
            for at in range(max(n - keep, 0), n + 1):
                assert read(replica, every, at) == versions[at]
        while n == 70 and snapshots:
            assert await pinned(snapshots[-1]) == versions[snapshots[-1].n]
            snapshots.pop().release()
    assert await pinned(backup.pin()) == values
    assert len(values) <= primary.counts[0] <= len(values) + (60 if expire_after else 0)


def test_a_snapshot_has_the_rows_that_expired_in_the_retained_steps() -> None:
    primary = partition_of(expire_after=3)
    for id_ in range(6):
        update(primary, [id_])
    sent = export_rows(primary, None, has_steps=True)
    spec = TableSpec(size=0, rows={"a": primary.tables[0]}, row_slices=1)
    incoming = IncomingRows(spec, RowMemory(), None)
    backup = partition_of(expire_after=3)
    for piece in sent.inline:
        incoming.add(*piece)
    incoming.prepare(sent.describe(), 6, backup)
    backup = incoming.install(sent.describe(), 6, backup)
    for n in 4, 5, 6:
        assert sorted(read(backup, range(6), n)) == [n - 3, n - 2, n - 1]


@pytest.mark.parametrize("has", [0, 1, 17, 38, 40])
@pytest.mark.parametrize(("admit_after", "expire_after"), [(1, None), (2, 6)])
def test_merged_logs_bring_a_backup_up_to_date(
    has: int,
    admit_after: int,
    expire_after: int | None,
    rng: np.random.Generator,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The primary believes that the backup lacks all 40 updates, but it ``has`` some of them."""
    monkeypatch.setattr("paramserver.shard.rows.partition.MAX_BACKLOG_UPDATES", 3)
    primary, backup = (
        partition_of(admit_after=admit_after, expire_after=expire_after) for _ in "ab"
    )
    for n in range(1, 41):
        update(primary, np.unique(rng.integers(n, n + 30, 8)).tolist())
        if n <= has:
            backup.redo(primary.log[-1].after or ())
        primary.trim(2, n)
    sent = export_rows(primary, 40, has_steps=True)
    assert (sent.snapshot, sent.logs < 10) == (False, True)
    spec = TableSpec(size=0, rows={"a": primary.tables[0]}, row_slices=1)
    incoming = IncomingRows(spec, RowMemory(), None)
    for piece in sent.inline:
        incoming.add(*piece)
    incoming.prepare(sent.describe(), 40, backup)
    backup = incoming.install(sent.describe(), 40, backup)
    for n in 38, 39, 40:
        assert read(backup, range(80), n) == read(primary, range(80), n)
    primary.trim(0, 0)
    assert primary.redo_logs(1) is None


def test_candidates_are_bounded_and_frequent_ids_still_get_in() -> None:
    partition = partition_of(admit_after=5, max_candidates=200)
    for step in range(100):
        update(
            partition, [*range(1000 + 20 * step, 1020 + 20 * step), *([7] if step % 3 == 0 else [])]
        )
        assert len(partition.stores[1]) <= 200
    assert read(partition, np.arange(5000)) == {7: 30}


def test_an_overflow_changes_nothing() -> None:
    partition = partition_of()
    update(partition, [1], np.full((1, 1), -3e38, np.float32))
    with pytest.raises(NotFinite):
        update(partition, [1, 2], np.full((2, 1), -3e38, np.float32))
    assert (partition.n, [*read(partition, [1, 2])]) == (1, [1])


def reference_step(o: SparseOptimizer, row: dict[str, Any], g: Any, t: int) -> None:
    """Update one row in float64, as the papers and PyTorch write it."""
    rate = o.learning_rate
    assert isinstance(rate, float)
    g = g + o.weight_decay * row["w"]
    if o.name == "sgd":
        row["w"] = row["w"] - rate * g
    elif o.name == "adam":
        row["m"] = o.beta1 * row["m"] + (1 - o.beta1) * g
        row["n"] = o.beta2 * row["n"] + (1 - o.beta2) * g**2
        size = rate * np.sqrt(1 - o.beta2**t) / (1 - o.beta1**t)
        row["w"] = row["w"] - size * row["m"] / (np.sqrt(row["n"]) + o.epsilon)
    elif o.name == "ftrl":
        sigma = (np.sqrt(row["n"] + g**2) - np.sqrt(row["n"])) / rate
        z = row["m"] + g - sigma * row["w"]
        n = row["n"] + g**2
        row.update(m=z, n=n)
        row["w"] = (abs(z) > o.l1) * (np.sign(z) * o.l1 - z) / ((o.beta + np.sqrt(n)) / rate + o.l2)
    else:
        row["n"] = row["n"] + (g**2 if o.name == "adagrad" else np.mean(g**2))
        row["w"] = row["w"] - rate * g / (np.sqrt(row["n"]) + o.epsilon)


@pytest.mark.parametrize(
    "optimizer",
    [
        SparseOptimizer(name="sgd", weight_decay=0.1),
        SparseOptimizer(name="adagrad", initial_accumulator=0.1),
        SparseOptimizer(name="rowwise_adagrad", initial_accumulator=0.1),
        SparseOptimizer(name="adam", learning_rate=0.01),
        SparseOptimizer(name="ftrl", l1=0.5, l2=0.3, initial_accumulator=0.1),
    ],
    ids=lambda optimizer: optimizer.name,
)
@pytest.mark.parametrize("dim", [1, 5])
def test_optimizers_match_float64(
    optimizer: SparseOptimizer, dim: int, rng: np.random.Generator
) -> None:
    partition = partition_of(dim=dim, optimizer=optimizer, init_scale=0.1, expire_after=1000)
    keys = np.sort(keys_of(np.arange(12)))
    initial = zip(ids_of(keys), initial_rows(partition.tables[0], keys).astype(float), strict=True)
    rows = {id_: {"w": w, "m": 0.0, "n": optimizer.initial_accumulator} for id_, w in initial}
    for step in range(1, 51):
        ids = rng.permutation(12)[:5]
        gradients = rng.standard_normal((5, dim), np.float32)
        update(partition, ids, gradients)
        for id_, gradient in zip(ids, gradients.astype(float), strict=True):
            reference_step(optimizer, rows[id_], gradient, step)
    weights, _ = read_rows(0, [(partition, keys, 50)], zeros=False)
    np.testing.assert_allclose(weights, [row["w"] for row in rows.values()], rtol=0, atol=1e-5)
