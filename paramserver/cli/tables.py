"""The command ``paramserver tables``: list the tables of a cluster, or drop some."""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING, Annotated, TypedDict

import typer

from paramserver.base.loop import run_loop
from paramserver.base.wording import echo, format_columns, pluralize
from paramserver.cli.operate import operator
from paramserver.cli.options import ConfigFile, Join, LocalRun, Secret, Sets, ZooKeeper
from paramserver.errors import UserError

if TYPE_CHECKING:
    from paramserver.cluster.map import ClusterMap, Member


def tables(
    words: Annotated[
        list[str] | None, typer.Argument(metavar="drop NAME", help="Drop the tables named.")
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the tables as JSON.")] = False,
    local: LocalRun = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """List the tables of a cluster and the peers that hold their slices, or drop some of them."""
    names = (words or [])[1:]
    if words and (words[0] != "drop" or not names):
        raise UserError(f"tables {' '.join(words)}: write `tables`, or `tables drop NAME`")

    async def run() -> None:
        async with operator(local, join, zookeeper, secret_file, config, set_) as client:
            for name in names:
                await client.drop_table(name)
                echo(f"table {name} is dropped")
            if names:
                return
            documents = describe(await client.cluster_map())
            if json_:
                print(json.dumps(documents))
            elif documents:
                _print(documents)
            else:
                echo("the cluster has no table")

    run_loop(run())


class PeerSlices(TypedDict):
    """How many slices of a table a peer serves, and of how many it holds a further copy."""

    name: str
    address: str
    slices: int
    copies: int


class TableDocument(TypedDict):
    """A table: its number of values, its optimizer and slices, and the peers that hold them.

    Each slice has so many ``copies`` at least.
    """

    size: int
    optimizer: str
    slices: int
    copies: int
    peers: list[PeerSlices]


def describe(cluster_map: ClusterMap) -> dict[str, TableDocument]:
    """Return the tables of a map by name, each with the peers that hold its slices."""
    documents: dict[str, TableDocument] = {}
    for name, entry in sorted(cluster_map.tables.items()):
        served: Counter[Member] = Counter()
        backups: Counter[Member] = Counter()
        for block in entry.blocks:
            primary, *others = (cluster_map.members[number] for number in block.chain)
            served[primary] += block.slices
            backups.update(dict.fromkeys(others, block.slices))
        documents[name] = {
            "size": entry.spec.size,
            "optimizer": entry.spec.optimizer.name,
            "slices": entry.slices,
            "copies": min(len(chain.members) for chain in cluster_map.chains_of(name)),
            "peers": [
                {
                    "name": peer.name,
                    "address": peer.address,
                    "slices": served[peer],
                    "copies": backups[peer],
                }
                for peer in served | backups
            ],
        }
    return documents


def _print(documents: dict[str, TableDocument]) -> None:
    """Print one line for each table, in columns."""
    rows = []
    for name, table in documents.items():
        where = ", ".join(
            f"{peer['slices']} at {peer['name']} ({peer['address']})"
            for peer in table["peers"]
            if peer["slices"]
        )
        copies = pluralize(table["copies"], "copy", "copies")
        slices = f"{pluralize(table['slices'], 'slice')} in {copies}: {where}"
        rows.append((name, pluralize(table["size"], "value"), table["optimizer"], slices))
    print("\n".join(format_columns(rows)))
