"""The cluster map: serialization, validation and updates."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.cluster.leader.service import MAX_TABLES_BYTES
from paramserver.cluster.map import ClusterMap, parse_map, read_map, removed_members
from paramserver.cluster.map_entries import Chain
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES, slice_bounds
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.coordination.member_info import Member
from paramserver.errors import InvalidDocument, VersionMismatch

PEERS = tuple(Member(name=f"peer-{i}", incarnation=i, address=f"h:{i}") for i in range(3))


def test_map_round_trips_through_json_and_lists_primaries() -> None:
    spec = TableRunSpec(
        name="r", table=TableSpec(size=100_000, min_slice_bytes=MIN_SLICE_BYTES), examples=10
    )
    cluster_map = ClusterMap().with_run(spec, PEERS)
    again = parse_map(cluster_map.dump())
    assert again == cluster_map
    assert again.scheduler("r") == PEERS[0]
    held = [again.primary_slices(peer.name, peer.incarnation)["r/model"] for peer in PEERS]
    assert sorted(index for one in held for index in one) == list(
        range(len(slice_bounds(100_000, MIN_SLICE_BYTES)) - 1)
    )
    assert again.primary_slices("peer-0", 99) == {}
    assert again.without_run("r").tables == {}
    assert again.without_run("r").revision > again.revision


def test_chains_of_two_runs_change_and_end_independently() -> None:
    r, s = (TableRunSpec(name=name, table=TableSpec(size=10), examples=10) for name in "rs")
    both = ClusterMap().with_run(r, PEERS, replicas=2).with_run(s, PEERS, replicas=2)
    moved = both.with_chains(
        lambda c: c._replace(members=c.members[1:]) if c.owner == ("run", "s") else c
    )
    assert parse_map(moved.dump()) == moved
    assert moved.chains_of_run("r") == both.chains_of_run("r")
    assert moved.scheduler("s") == both.scheduler_chain("s").members[1]
    rest = moved.without_run("r")
    assert (list(rest.runs), list(rest.tables)) == (["s"], ["s/model"])
    assert rest.chains == moved.chains_of_run("s")


def test_removed_members_considers_only_surviving_tables() -> None:
    cluster_map = ClusterMap().with_table(
        "t", TableSpec(size=100_000, min_slice_bytes=MIN_SLICE_BYTES), PEERS, replicas=2
    )
    gone, *others = PEERS

    def without(chain: Chain) -> Chain:
        return chain._replace(members=tuple(one for one in chain.members if one != gone))

    assert removed_members(cluster_map, cluster_map.with_chains(without)) == {gone}
    assert removed_members(cluster_map, cluster_map.without_table("t")) == set()
    recreated = cluster_map.without_table("t").with_table(
        "t", TableSpec(size=100_000, min_slice_bytes=MIN_SLICE_BYTES), others
    )
    assert removed_members(cluster_map, recreated) == set()


RUN = TableRunSpec(
    name="r", table=TableSpec(size=100_000, min_slice_bytes=MIN_SLICE_BYTES), examples=10
)
VALID = ClusterMap().with_run(RUN, PEERS).dump()
TABLE = "r/model"


def changed(*path: Any, to: Any) -> dict[str, Any]:
    """Return the serialized map with the value at a key path replaced."""
    document = copy.deepcopy(VALID)
    inner: Any = document
    for key in path[:-1]:
        inner = inner[key]
    inner[path[-1]] = to
    return document


@pytest.mark.parametrize(
    ("document", "fault"),
    [
        (None, "must be a table of keys, not None"),
        ([VALID], "must be a table of keys"),
        ({}, "revision: missing"),
        ({key: value for key, value in VALID.items() if key != "runs"}, "runs: missing"),
        (changed("revision", to=-1), "revision: must not be negative"),
        (changed("revision", to=1 << 70), "revision: must be at most"),
        (changed("revision", to=1 << 53), "revision: has reached its maximum"),
        (changed("tables", to={"t": None}), "tables.t: must be a table of keys, not None"),
        (
            changed("tables", TABLE, "blocks", 1, 1, to=[7]),
            "has an invalid chain (7,) for 3 members",
        ),
        (
            changed("tables", TABLE, "blocks", 1, 1, to=[-1]),
            "has an invalid chain (-1,) for 3 members",
        ),
        (changed("tables", TABLE, "blocks", 1, 1, to=[]), "has an invalid chain () for 3 members"),
        (
            changed("tables", TABLE, "blocks", 1, 1, to=[1, 1]),
            "has an invalid chain (1, 1) for 3 members",
        ),
        (changed("tables", TABLE, "blocks", to=[[1, [0], 1]]), "16 slices, but its blocks cover 1"),
        (changed("tables", TABLE, "blocks", to=[]), "16 slices, but its blocks cover 0"),
        (changed("tables", TABLE, "blocks", 0, 0, to=1 << 60), "its blocks cover 11529"),
        (changed("tables", TABLE, "blocks", 0, 0, to=0), "must be positive"),
        (changed("tables", TABLE, "blocks", 0, 2, to=-1), "must not be negative"),
        (changed("tables", TABLE, "spec", "size", to=1 << 60), "spec.size: must be at most"),
        (changed("tables", TABLE, "attempt", to=1 << 32), "attempt: must be less than"),
        (changed("members", 1, to=VALID["members"][0]), "a member is listed twice"),
        (changed("members", to=[]), "for 0 members"),
        (changed("runs", "r", "chain", to=[3]), "run 'r' has an invalid chain (3,) for 3 members"),
        (
            changed("runs", "r", "name", to="another"),
            "run 'another' is listed as 'r'",
        ),
        (changed("runs", "r", "tables", to=["t"]), "run 'r' has no table with a matching attempt"),
        (changed("runs", "r", "tables", to=[TABLE, TABLE]), "runs list a table twice"),
        (changed("runs", "r", "tables", to=[]), "has no tables"),
        (changed("runs", "r", "attempt", to=2), "run 'r' has no table with a matching attempt"),
    ],
)
def test_inconsistent_map_is_rejected_with_its_first_error(document: object, fault: str) -> None:
    with pytest.raises(InvalidDocument) as caught:
        read_map(document)
    assert fault in str(caught.value)
    with pytest.raises(VersionMismatch, match="same release"):
        parse_map(document)


JUNK = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3)
    ),
    max_leaves=8,
)


def key_paths(value: Any, here: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """Return the key path of every value in a document."""
    if isinstance(value, list):
        value = dict(enumerate(value))
    inner = value if isinstance(value, dict) else {}
    return [here, *(path for key, one in inner.items() for path in key_paths(one, (*here, key)))]


def corrupted(document: dict[str, Any]) -> st.SearchStrategy[object]:
    """Generate documents with an arbitrary value at an arbitrary path."""
    return st.builds(
        lambda path, junk: changed(*path, to=junk) if path else junk,
        st.sampled_from(key_paths(document)),
        JUNK,
    )


@given(corrupted(VALID))
def test_corrupt_map_is_either_usable_or_rejected(document: object) -> None:
    try:
        cluster_map = read_map(document)
    except InvalidDocument:
        return
    # A map that parses can be used without further checks.
    for run in cluster_map.runs:
        assert cluster_map.scheduler(run) == cluster_map.chains_of_run(run)[0].members[0]
        assert parse_map(cluster_map.without_run(run).dump())
    for peer in PEERS:
        cluster_map.primary_slices(peer.name, peer.incarnation)
    assert parse_map(cluster_map.with_table("t", TableSpec(size=5000), PEERS).dump())


def test_map_fits_a_thousand_large_tables() -> None:
    shards = [
        Member(name=f"shard-{i}", incarnation=1 << 60, address=f"h{i}:7000") for i in range(10)
    ]
    spec = TableSpec(size=1 << 34, optimizer=Optimizer(name="adam", learning_rate=0.001))
    one = ClusterMap(revision=1 << 41).with_table("0", spec, shards)
    assert one.tables["0"].slices == len(one.tables["0"].chains) == 4096
    cluster_map = one.model_copy(
        update={"tables": {f"encoder/weights-{i}": one.tables["0"] for i in range(1000)}}
    )
    document = cluster_map.dump()
    assert len(json.dumps(document)) < MAX_TABLES_BYTES
    assert parse_map(json.loads(json.dumps(document))) == cluster_map


def test_recreated_table_gets_a_new_attempt_and_member_slots_are_reused() -> None:
    spec = TableSpec(size=3)
    cluster_map = ClusterMap().with_table("stays", TableSpec(size=3), PEERS[:1])
    attempts = set()
    for incarnation in range(1, 50):
        shard = Member(name="shard", incarnation=incarnation, address="h:1")
        cluster_map = cluster_map.with_table("t", spec, [shard])
        attempts.add(cluster_map.tables["t"].attempt)
        assert cluster_map.primary_slices("shard", incarnation) == {"t": [0]}
        assert cluster_map.primary_slices("peer-0", 0) == {"stays": [0]}
        cluster_map = cluster_map.without_table("t")
    assert len(attempts) == 49
    assert len(cluster_map.members) == 2


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_small_tables_go_to_the_least_loaded_shards(replicas: int) -> None:
    cluster_map = ClusterMap()
    for name in "abc":
        cluster_map = cluster_map.with_table(name, TableSpec(size=9), PEERS[:3], replicas=replicas)
    assert len({chain.members[0] for chain in cluster_map.chains}) > 1
    held = [member for chain in cluster_map.chains for member in chain.members]
    assert [held.count(peer) for peer in PEERS[:3]] == [replicas] * 3
