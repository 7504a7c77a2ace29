"""A cluster map with many tables stays small, and a further table costs no work for the others."""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Callable
from dataclasses import replace
from unittest import mock

import pytest

from paramserver.cluster.history import stamped
from paramserver.cluster.layouts import join_spec, split_spec
from paramserver.cluster.leader.decisions import MAX_TABLES, add_table, decide
from paramserver.cluster.leader.durable import with_durable_table
from paramserver.cluster.leader.service import MAX_TABLES_BYTES
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap, changed_tables, read_map
from paramserver.cluster.map_entries import TableEntry
from paramserver.config import Optimizer, TableSpec
from paramserver.config.spec.shapes import MAX_ARRAYS
from paramserver.coordination.member_info import MemberInfo
from paramserver.errors import BadMessage, InvalidDocument, Rejected, ShardFull, UserError

MIB = 1 << 20


def cluster(memory: int = 1 << 30, **settings: object) -> LeaderView:
    shards = {
        name: MemberInfo(
            name=name,
            incarnation=1,
            address=f"{name}:1",
            roles=("shard",),
            memory=memory,
            storage="disk",
        )
        for name in "ab"
    }
    return replace(LeaderView(shards, ClusterMap(restored="disk"), {}, replicas=2), **settings)


def named(prefix: str, tensors: int = 10) -> TableSpec:
    shapes = {f"{prefix}.layers.{i}.weight": [1] for i in range(tensors)}
    return TableSpec(size=tensors, shapes=shapes, optimizer=Optimizer(name="adam"))


def added(view: LeaderView, name: str, spec: TableSpec) -> LeaderView:
    """Return the view after the leader has created a table, and has read its map back."""
    changed = with_durable_table(view, add_table(view, name, spec, MAX_TABLES_BYTES), name, 1.5)
    stored = json.dumps(stamped(view.map, changed, "abc").dump())
    return replace(view, map=read_map(json.loads(stored)))


def with_tables(count: int) -> LeaderView:
    view = added(cluster(), "first", named("first"))
    entry = view.map.tables["first"]
    tables = {
        f"models/{i}": entry.model_copy(
            update={
                "attempt": i,
                "layout": split_spec(named(f"model{i}")).ref,
                "storage": entry.storage.model_copy(update={"folder": f"models_{i}-{i**5:x}"}),
            }
        )
        for i in range(count)
    }
    return replace(view, map=read_map(view.map.revised(tables=tables).dump()))


def test_the_most_tables_fit_in_a_znode_and_one_more_is_refused() -> None:
    view = added(with_tables(MAX_TABLES - 1), "last", named("last"))
    assert len(json.dumps(view.map.dump())) < MAX_TABLES_BYTES / 2
    with pytest.raises(Rejected, match="at most 2,000 tables"):
        add_table(view, "more", named("more"), MAX_TABLES_BYTES)


def test_a_new_table_visits_no_chain_and_parses_no_entry_of_the_others() -> None:
    def count_calls(tables: int) -> tuple[int, int]:
        view = added(with_tables(tables), "second", named("second"))
        chains = mock.patch.object(
            ClusterMap, "chains_of", autospec=True, side_effect=ClusterMap.chains_of
        )
        parses = mock.patch.object(TableEntry, "model_validate", wraps=TableEntry.model_validate)
        with chains as visited, parses as parsed:
            after = added(view, "new", named(f"new{tables}"))
            assert decide(after).map is None
        assert changed_tables(view.map, after.map) == ["new"]
        return visited.call_count, parsed.call_count

    assert count_calls(20) == count_calls(200)


def page(content: bytes) -> str:
    return base64.b64encode(zlib.compress(content)).decode()


@pytest.mark.parametrize(
    "pages",
    [
        lambda: "text",
        lambda: [1],
        lambda: ["not base64"],
        lambda: [page(b'["t"]')],
        lambda: [page(b"7\n{}")],
        lambda: [page(b'["t"]\n{"spec": 1}')],
        lambda: [page(b'["t"]\n{}')[:-8]],
        lambda: [page(bytes(33 * MIB))],
    ],
)
def test_a_damaged_page_makes_the_map_invalid(pages: Callable[[], object]) -> None:
    with pytest.raises(InvalidDocument):
        read_map({**ClusterMap().dump(), "pages": pages()})


def test_a_layout_is_checked_against_its_table() -> None:
    split = split_spec(named("model"))
    assert split.spec.shapes is None
    assert join_spec("t", dict(split.spec), split.layout) == named("model")
    with pytest.raises(UserError, match="10 elements, not 11"):
        join_spec("t", {"size": 11}, split.layout)
    for layout in (b"\xff", b"1", b"[" * 100_000):
        with pytest.raises(BadMessage, match="'t'"):
            join_spec("t", {"size": 10}, layout)
    with pytest.raises(UserError, match="at most 16,384 arrays"):
        join_spec("t", {"size": 1}, json.dumps([["list", *[[]] * (MAX_ARRAYS + 1)], []]).encode())


def test_a_table_must_fit_in_each_shard_beside_the_others() -> None:
    view = cluster(20 * MIB)
    sgd = TableSpec(size=MIB)  # 4 MiB and a buffer on both shards, and half of a checkpoint
    adam = TableSpec(size=2 * MIB, optimizer=Optimizer(name="adam"))
    with pytest.raises(ShardFull, match=r"'t'.* memory on a .*cluster.shard_memory"):
        added(view, "t", adam)
    added(replace(view, replicas=1, present=cluster(30 * MIB).present), "t", adam)
    with pytest.raises(ShardFull):  # for its own checkpoint
        added(replace(view, replicas=1, present=cluster(25 * MIB).present), "t", adam)
    view = added(added(view, "one", sgd), "two", sgd)
    with pytest.raises(ShardFull):
        added(view, "three", sgd)
    assert add_table(view, "two", sgd, MAX_TABLES_BYTES) is view.map
    rows = added(cluster(20 * MIB), "rows", TableSpec(size=0, rows={"rows": {"dim": 1}}))
    with pytest.raises(ShardFull):
        added(replace(rows, row_bytes={"rows": 15 * MIB}), "t", sgd)
