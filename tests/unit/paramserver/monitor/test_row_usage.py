"""The sizes of sparse tables from the shards' reports, and how commands and metrics show them."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import GetHealthReply, PeerHealth, PrimaryRows, ShardRows
from paramserver.config.spec.rows import RowsSpec, SparseOptimizer
from paramserver.config.spec.table import TableSpec
from paramserver.monitor.health.assessment import Evidence
from paramserver.monitor.health.row_usage import MAX_COUNTS, describe_rows, limit_reports
from paramserver.monitor.status.document import describe_cluster, describe_tables
from paramserver.monitor.status.text import format_status, format_tables
from tests.unit.paramserver.cluster.leader.test_decisions import member
from tests.unit.paramserver.monitor.status.test_metrics import document, labeled, samples
from tests.unit.paramserver.monitor.test_health import messages, view_of

FTRL = RowsSpec(dim=1, optimizer=SparseOptimizer(name="ftrl"))
MODEL = TableSpec(size=10, rows={"users": RowsSpec(dim=8), "items": FTRL}, row_slices=4)
SPARSE = TableSpec(size=0, rows={"rows": FTRL}, row_slices=2)
MAP = (
    ClusterMap()
    .with_table("r/model", MODEL, [member("a"), member("b")], replicas=2)
    .with_table("words", SPARSE, [member("a")], replicas=1)
)


def report(used: int, tables: dict[str, tuple[int, list[int]]]) -> ShardRows:
    parts = {
        name: PrimaryRows(slices=slices, rows=rows, bytes=[100 * count for count in rows])
        for name, (slices, rows) in tables.items()
    }
    return ShardRows(used=used, limit=1 << 20, tables=parts)


REPORTS = {
    "a": report(1 << 19, {"r/model": (3, [0, 3000]), "words": (2, [1])}),
    "b": report(1 << 18, {"r/model": (1, [0, 1000])}),
}


def test_totals_and_skew() -> None:
    tables = describe_rows(MAP, "r/model", REPORTS)
    assert tables["users"] == {
        "dim": 8,
        "optimizer": "adagrad",
        "rows": 4000,
        "bytes": 400_000,
        "skew": 1.5,
        "shards": {"a": {"rows": 3000, "bytes": 300_000}, "b": {"rows": 1000, "bytes": 100_000}},
    }
    assert (tables["items"]["rows"], tables["items"]["skew"]) == (0, None)
    assert describe_rows(MAP, "words", REPORTS)["rows"]["skew"] == 1
    only_backups = {"a": report(0, {"r/model": (4, [0, 7])}), "b": report(0, {})}
    assert describe_rows(MAP, "r/model", only_backups)["users"]["skew"] == 2


@pytest.mark.parametrize("other", [None, (2, [0, 5]), (1, [5])])
def test_no_total_is_shown_unless_each_slice_counts_once(other: Any) -> None:
    reports = {"a": REPORTS["a"]} | ({"b": report(0, {"r/model": other})} if other else {})
    users = describe_rows(MAP, "r/model", reports)["users"]
    assert (users["rows"], users["bytes"], users["skew"]) == (None, None, None)
    assert users["shards"]["a"]["rows"] == 3000


def test_the_published_report_keeps_the_largest_tables() -> None:
    tables = {f"t{size}": (1, [size] * 64) for size in range(1, 101)}
    limited = limit_reports({shard: report(5, tables) for shard in "ab"})
    kept = {f"t{100 - index}" for index in range(MAX_COUNTS // 128)}
    assert [(one["used"], set(one["tables"])) for one in limited.values()] == [(5, kept)] * 2


def test_a_nearly_full_shard_is_a_problem() -> None:
    def problems(used: float) -> list[str]:
        health = PeerHealth([], [], {}, rows=report(int(used * 2**20), {}))
        return messages(Evidence(view_of(), "a", {"a": health}))

    assert problems(0.89) == []
    assert problems(0.91) == problems(1.2)
    assert problems(0.91)[0].startswith("shard a: over 90 % of its 1.0 MiB are used, and ")


STATUS = describe_cluster("lab", MAP, [], GetHealthReply([], {}, REPORTS))


def test_commands() -> None:
    assert format_status(STATUS)[1:-2] == [
        "table r/model, rows items: 0 rows of width 1, 0 B",
        "table r/model, rows users: 4,000 rows of width 8, 391 KiB, skew 1.50",
        "table words: 1 row of width 1, 100 B, skew 1.00",
        "shard a  3,001 primary rows  512 KiB of 1.0 MiB  50 % full",
        "shard b  1,000 primary rows  256 KiB of 1.0 MiB  25 % full",
    ]
    lines = format_tables(STATUS["map"]["tables"])
    assert lines[0].startswith("r/model  10 values  sgd   4 slices, 2 replicas: ")
    assert lines[4:] == [
        "  users (adagrad): 4,000 rows of width 8, 391 KiB, skew 1.50",
        "    a  3,000 rows   293 KiB",
        "    b  1,000 rows  97.7 KiB",
        "words    sparse     ftrl  2 slices, 1 replica: 2 at a (a:7000)",
        "  1 row of width 1, 100 B, skew 1.00",
        "    a  1 row  100 B",
    ]
    assert format_tables({"words": describe_tables(MAP, {})["words"]})[1:] == [
        "  rows of width 1, not all counted yet"
    ]


def test_each_shard_exports_the_totals_and_its_own_part() -> None:
    values = samples({**STATUS, "peer": document()["peer"] | {"name": "b"}})
    users = labeled(table="r/model", sparse_table="users")
    found = {
        name.removeprefix("paramserver_sparse_table_"): v
        for (name, at), v in values.items()
        if at == users
    }
    assert found == {
        "rows": 4000,
        "bytes": 400_000,
        "skew": 1.5,
        "local_rows": 1000,
        "local_bytes": 100_000,
    }
    assert (
        "paramserver_sparse_table_local_rows",
        labeled(table="words", sparse_table="rows"),
    ) not in values
    assert values["paramserver_shard_memory_used_bytes", ()] == 1 << 18
    assert values["paramserver_shard_memory_limit_bytes", ()] == 1 << 20
