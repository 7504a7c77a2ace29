"""The sizes of sparse tables, from what the shards have reported to the leader. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypedDict

from paramserver.cluster import ClusterMap
from paramserver.cluster.messages import PrimaryRows, ShardRows

MAX_COUNTS = 4096
"""The most pairs of a shard and a sparse table in the leader's report, which must stay small."""


class RowCount(TypedDict):
    """A number of ``rows``, and their ``bytes`` in memory with ids, optimizer state and index."""

    rows: int
    bytes: int


class SparseTableDocument(TypedDict):
    """A sparse table in status documents. Each row counts once, on its primary.

    Attributes:
        dim: The number of weights in a row.
        optimizer: The name of its optimizer.
        rows: The number of rows, including expired ones that are not freed yet. Like ``bytes`` and
            ``skew``, it is None unless all slices are reported.
        bytes: The memory of one replica.
        skew: The largest number of rows on any shard, divided by the mean. A value of 1 means an even
            spread. It is None if the table has no rows.
        shards: Each shard's part of the table, by the shard's name. Shards that have not reported are
            left out.
    """

    dim: int
    optimizer: str
    rows: int | None
    bytes: int | None
    skew: float | None
    shards: dict[str, RowCount]


def describe_rows(
    cluster_map: ClusterMap, table: str, reports: Mapping[str, ShardRows]
) -> dict[str, SparseTableDocument]:
    """Return the row counts and memory use of each sparse table that belongs to ``table``.

    The numbers are computed from ``reports``, which has the latest report of each shard.
    """
    entry = cluster_map.tables[table]
    if not (sparse_tables := entry.spec.sparse_tables):
        return {}
    nothing = PrimaryRows(slices=0, rows=[0] * len(sparse_tables), bytes=[0] * len(sparse_tables))
    holders = {member.name for chain in cluster_map.chains_of(table) for member in chain.members}
    parts = {}
    for shard in sorted(holders & reports.keys()):
        part = reports[shard]["tables"].get(table, nothing)
        # A report may be about an earlier table of that name.
        if len(part["rows"]) == len(part["bytes"]) == len(sparse_tables):
            parts[shard] = part
    complete = sum(part["slices"] for part in parts.values()) == entry.slices
    documents = {}
    for index, (name, spec) in enumerate(sparse_tables):
        shards = {
            shard: RowCount(rows=part["rows"][index], bytes=part["bytes"][index])
            for shard, part in parts.items()
        }
        rows = [count["rows"] for count in shards.values()]
        total = sum(rows)
        documents[name] = SparseTableDocument(
            dim=spec.dim,
            optimizer=spec.optimizer.name,
            rows=total if complete else None,
            bytes=sum(count["bytes"] for count in shards.values()) if complete else None,
            skew=max(rows) * len(holders) / total if complete and total else None,
            shards=shards,
        )
    return documents


def estimate_row_bytes(cluster_map: ClusterMap, reports: Mapping[str, ShardRows]) -> dict[str, int]:
    """Return the memory of one replica of each table's rows, by the table's name.

    While slices move, some are reported twice or not at all, so the estimate uses the mean slice.
    """
    sizes = {}
    for name, entry in cluster_map.tables.items() if reports else ():
        parts = [report["tables"][name] for report in reports.values() if name in report["tables"]]
        slices = sum(part["slices"] for part in parts)
        if slices:
            sizes[name] = sum(sum(part["bytes"]) for part in parts) * entry.slices // slices
    return sizes


def limit_reports(reports: Mapping[str, ShardRows]) -> dict[str, ShardRows]:
    """Trim the shards' reports of sparse table sizes to `MAX_COUNTS` row counts in total.

    The counts of the largest tables are kept.
    """
    sizes: dict[str, tuple[int, int]] = {}
    for report in reports.values():
        for table, part in report["tables"].items():
            size, counts = sizes.get(table, (0, 0))
            sizes[table] = size + sum(part["bytes"]), counts + len(part["rows"])
    kept = set()
    room = MAX_COUNTS
    for table in sorted(sizes, key=lambda table: (-sizes[table][0], table)):
        if sizes[table][1] <= room:
            kept.add(table)
            room -= sizes[table][1]
    return {
        shard: {**report, "tables": {t: part for t, part in report["tables"].items() if t in kept}}
        for shard, report in sorted(reports.items())
    }


def have_same_slices(one: Mapping[str, ShardRows], other: Mapping[str, ShardRows]) -> bool:
    """Return True if two sets of the shards' reports on sparse tables cover equally many slices.

    The numbers of rows and bytes in the reports are not compared.
    """
    return _slice_counts(one) == _slice_counts(other)


def _slice_counts(reports: Mapping[str, ShardRows]) -> dict[str, dict[str, int]]:
    return {
        shard: {table: part["slices"] for table, part in report["tables"].items()}
        for shard, report in reports.items()
    }
