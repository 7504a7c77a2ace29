"""Which maps descend from which, and how diverged maps merge."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from paramserver.cluster.history import (
    MAX_TIMELINES,
    conflicts,
    initial_map,
    merged,
    needs_merge,
    new_id,
    refusal,
    stamped,
)
from paramserver.cluster.map import ClusterMap, read_map
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member

A, B, C = (Member(name=name, incarnation=1, address=f"{name}:1") for name in "abc")
SPEC = TableSpec(size=3)


def write(base: ClusterMap, change: Callable[[ClusterMap], ClusterMap]) -> ClusterMap:
    """Return the map that a new leader writes, as a peer reads it."""
    return read_map(stamped(base, change(base), new_id()).dump())


def create(base: ClusterMap, name: str, *shards: Member) -> ClusterMap:
    return write(base, lambda old: old.with_table(name, SPEC, shards, replicas=len(shards)))


def keep_only(base: ClusterMap, member: Member) -> ClusterMap:
    return write(base, lambda old: old.with_chains(lambda chain: chain.repaired((member,), None)))


def holders(cluster_map: ClusterMap) -> dict[str, set[Member]]:
    return {name: {*cluster_map.chains_of(name)[0].members} for name in cluster_map.tables}


def test_first_table_founds_the_cluster() -> None:
    assert not write(initial_map(), ClusterMap.revised).founded
    first = create(initial_map(), "t", A)
    assert (first.founded, first.cluster_id is None) == (True, False)
    assert create(initial_map(first), "u", B).cluster_id == first.cluster_id


@pytest.mark.parametrize("revision", [1, 1 << 50])
def test_empty_map_replaces_nothing_whatever_its_revision(revision: int) -> None:
    held = create(initial_map(), "t", A)
    empty = ClusterMap(timeline=new_id(), revision=revision)
    assert needs_merge(held, empty)
    both = merged(empty, held)
    assert (holders(both), both.cluster_id, both.recovering) == ({"t": {A}}, held.cluster_id, True)
    assert both.has_seen(held.version)
    assert both.has_seen(empty.version)
    assert not needs_merge(empty, held)


def test_merge_keeps_each_sides_creations_moves_and_drops() -> None:
    base = initial_map()
    for name in ("moved", "dropped here", "dropped there", "same"):
        base = create(base, name, A)
    held = write(create(base, "new here", B), lambda old: old.without_table("dropped here"))
    moved = held.chains_of("moved")[0]._replace(members=(B,), chain_version=held.revision + 1)
    held = write(held, lambda old: old.with_table_chains("moved", [moved]))
    stored = write(create(base, "new there", C), lambda old: old.without_table("dropped there"))
    expected = {"moved": {B}, "same": {A}, "new here": {B}, "new there": {C}}
    assert holders(merged(stored, held)) == holders(merged(held, stored)) == expected


def test_run_is_merged_with_its_scheduler() -> None:
    run = TableRunSpec(name="r", table=SPEC, examples=10)
    held = write(initial_map(), lambda old: old.with_run(run, [A]))
    stored = create(initial_map(held), "t", B)
    for both in (merged(stored, held), merged(held, stored)):
        assert (both.scheduler("r"), holders(both)) == (A, {run.table_name: {A}, "t": {B}})


def test_only_the_replicas_of_a_diverged_map_are_refused() -> None:
    base = create(initial_map(), "t", A, B)
    held = keep_only(base, A)
    stored = keep_only(base, B)
    assert conflicts(held, stored) == ["t"]
    assert not needs_merge(held, stored)
    assert "copies of table t" in str(refusal(held, stored, A.id))
    assert refusal(held, stored, C.id) is None
    assert refusal(base, stored, A.id) is None, "its own cluster has moved the slice"


def test_every_peer_of_another_cluster_is_refused() -> None:
    held = create(initial_map(), "t", A)
    stored = create(initial_map(), "u", B)
    assert not needs_merge(held, stored)
    assert f"belongs to cluster {held.cluster_id}" in str(refusal(held, stored, C.id))
    assert refusal(initial_map(), stored, C.id) is None


def test_history_is_bounded_and_a_forgotten_map_loses_nothing() -> None:
    held = create(create(initial_map(), "kept", A), "t", A)
    stored = write(held, lambda old: old.without_table("t"))
    for _ in range(2 * MAX_TIMELINES):
        stored = write(stored, ClusterMap.revised)
    assert len(stored.history) == MAX_TIMELINES + 1
    assert needs_merge(held, stored)
    both = merged(stored, held)
    assert holders(both) == {"kept": {A}, "t": {A}}
    assert not needs_merge(held, both)
