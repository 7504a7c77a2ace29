"""The ``paramserver tables`` command: list or drop a cluster's tables."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, TypedDict

import typer

from paramserver.base.loop import run_loop
from paramserver.base.wording import echo, format_bytes, format_columns, pluralize
from paramserver.cli.console import confirm_deletion
from paramserver.cli.operate import connect_operator, resolve_cluster
from paramserver.cli.options import ClusterOptions, Json, LocalRun
from paramserver.errors import UserError
from paramserver.monitor.status.summary import describe_sparse_table, is_only_rows

if TYPE_CHECKING:
    from paramserver.cluster.map import ClusterMap, Member
    from paramserver.cluster.messages import ShardRows
    from paramserver.cluster.row_usage import SparseTableDocument


def tables(
    cluster: ClusterOptions,
    words: Annotated[
        list[str] | None, typer.Argument(metavar="drop NAME", help="Drop the named tables.")
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="Drop tables that have checkpoints without asking.")
    ] = False,
    json_: Json = False,
    local: LocalRun = None,
) -> None:
    """List a cluster's tables and the peers that store their slices, or drop tables."""
    names = (words or [])[1:]
    if words and (words[0] != "drop" or not names):
        raise UserError(f"tables {' '.join(words)}: expected `tables` or `tables drop NAME`")

    async def run(*, confirmed: bool) -> list[str]:
        """Return the tables whose checkpoints need a confirmation; nothing is dropped then."""
        async with connect_operator(resolve_cluster(cluster, local)) as client:
            durable = [name for name in names if await client.is_durable(name)]
            if durable and not confirmed:
                return durable
            for name in names:
                await client.drop_table(name)
                echo(f"dropped table {name}")
            if names:
                return []
            documents = describe(await client.cluster_map(), (await client.health()).rows)
            if json_:
                print(json.dumps(documents))
            elif documents:
                _print(documents)
            else:
                echo("the cluster has no tables")
            return []

    # The question is asked outside the event loop, where Ctrl-C can interrupt it.
    if durable := run_loop(run(confirmed=yes)):
        confirm_deletion(f"the weights and checkpoints of {', '.join(durable)}", yes=False)
        run_loop(run(confirmed=True))


class PeerSlices(TypedDict):
    """The number of a table's slices for which a peer is the primary (``slices``) or a backup."""

    name: str
    address: str
    slices: int
    backups: int


class TableDocument(TypedDict):
    """One table in the output of ``paramserver tables --json``.

    Attributes:
        size: Number of dense values; 0 in a sparse table.
        optimizer: Name of the server-side optimizer.
        rows: The sparse tables by name.
        slices: Number of slices.
        replicas: Smallest replica count of any slice.
        checkpoint_age: Seconds since a durable table's last checkpoint, otherwise None.
        peers: The peers that store the slices.
    """

    size: int
    optimizer: str
    rows: dict[str, SparseTableDocument]
    slices: int
    replicas: int
    checkpoint_age: float | None
    peers: list[PeerSlices]


def describe(cluster_map: ClusterMap, rows: Mapping[str, ShardRows]) -> dict[str, TableDocument]:
    """Describe each table in the cluster map, keyed by table name, given the shards' ``rows``."""
    from paramserver.cluster.row_usage import describe_rows

    documents: dict[str, TableDocument] = {}
    for name, entry in sorted(cluster_map.tables.items()):
        served: Counter[Member] = Counter()
        backups: Counter[Member] = Counter()
        for block in entry.blocks:
            primary, *others = (cluster_map.members[number] for number in block.chain)
            served[primary] += block.slices
            backups.update(dict.fromkeys(others, block.slices))
        spec = entry.spec
        documents[name] = {
            "size": spec.size,
            "optimizer": (spec if spec.size else spec.sparse_tables[0][1]).optimizer.name,
            "rows": describe_rows(cluster_map, name, rows),
            "slices": entry.slices,
            "replicas": min(len(chain.members) for chain in cluster_map.chains_of(name)),
            "checkpoint_age": entry.storage.age(time.time()) if entry.storage else None,
            "peers": [
                {
                    "name": peer.name,
                    "address": peer.address,
                    "slices": served[peer],
                    "backups": backups[peer],
                }
                for peer in served | backups
            ],
        }
    return documents


def _print(documents: dict[str, TableDocument]) -> None:
    """Print one line for each table, in columns, and below it the sizes of its sparse tables."""
    rows = []
    for name, table in documents.items():
        where = ", ".join(
            f"{peer['slices']} at {peer['name']} ({peer['address']})"
            for peer in table["peers"]
            if peer["slices"]
        )
        replicas = pluralize(table["replicas"], "replica")
        slices = f"{pluralize(table['slices'], 'slice')}, {replicas}: {where}"
        backups = [f"{one['backups']} at {one['name']}" for one in table["peers"] if one["backups"]]
        if backups:
            slices += f"; backups: {', '.join(backups)}"
        size = pluralize(table["size"], "value") if table["size"] else "sparse"
        rows.append((name, size, table["optimizer"], slices))
    for line, table in zip(format_columns(rows), documents.values(), strict=True):
        print(line)
        for name, entry in table["rows"].items():
            title = "" if is_only_rows(table) else f"{name} ({entry['optimizer']}): "
            print(f"  {title}{describe_sparse_table(entry)}")
            parts = [
                (f"    {shard}", pluralize(part["rows"], "row"), format_bytes(part["bytes"]))
                for shard, part in entry["shards"].items()
            ]
            for part in format_columns(parts, "<>>"):
                print(part)
