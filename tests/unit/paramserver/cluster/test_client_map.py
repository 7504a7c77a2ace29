"""A client reads the map of a newer release, and refuses only the tables that it would misread."""

from typing import Any

import pytest

from paramserver.client.routing import find_table
from paramserver.cluster.client_map import parse_client_map
from paramserver.cluster.map import ClusterMap, parse_map
from paramserver.cluster.map_entries import Member
from paramserver.config import TableRunSpec, TableSpec
from paramserver.errors import VersionMismatch

SHARDS = [Member(name="a", incarnation=1, address="127.0.0.1:1")]
RUN = TableRunSpec(name="run", table=TableSpec(size=3), examples=1000)
MAP = ClusterMap().with_table("old", TableSpec(size=2), SHARDS).with_run(RUN, SHARDS)


def test_a_client_ignores_added_keys_and_a_peer_does_not() -> None:
    document: Any = MAP.dump() | {"queue": [{"name": "next", "waits_for": "a shard"}]}
    table = document["tables"]["old"]
    table["storage"] = {"identity": "a", "folder": "b", "checkpointed": 1.0}
    expected = parse_map(document).dump()
    for part in (
        document,
        table,
        table["storage"],
        document["runs"]["run"],
        *document["members"],
        *document["queue"],
    ):
        part["added"] = 1
    assert parse_client_map(document).dump() == expected | {"unreadable": {}}
    with pytest.raises(VersionMismatch):
        parse_map(document)


@pytest.mark.parametrize("feature", [{"dtype": "bf16"}, {"optimizer": {"name": "newer"}}])
def test_only_the_table_with_a_newer_feature_is_refused(feature: dict[str, object]) -> None:
    document: Any = MAP.dump()
    document["tables"][RUN.table_name]["spec"] |= feature
    read = parse_client_map(document)
    assert find_table(read, "old").spec == TableSpec(size=2)
    with pytest.raises(VersionMismatch, match=f"run/model.*{next(iter(feature))}"):
        find_table(read, RUN.table_name)


@pytest.mark.parametrize("document", [None, [], {"tables": {"a": 1}}, MAP.dump() | {"members": []}])
def test_an_invalid_map_is_refused(document: object) -> None:
    with pytest.raises(VersionMismatch):
        parse_client_map(document)
