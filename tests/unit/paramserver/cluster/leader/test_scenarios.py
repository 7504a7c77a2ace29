"""Failover scenarios as text files: membership events, and the chains that the leader writes.

A scenario starts with the shards (``name@host``), the replication factor and the number of slices.
Indented lines are the chains that changed; all others are events. ``d catches up with a`` means
that d has every slice that a had to send it. To add a scenario, write its events: the failing test
prints the resulting chains.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.cluster.leader.decisions import decide
from paramserver.cluster.leader.failover import finish_catch_up, remove_unreachable
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import Chain
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member, MemberInfo
from tests.harness.registrations import registration

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))
SLICE = 1024
"""The number of elements in a slice of a small table."""


def member(name: str, host: str, incarnation: int = 1) -> Member:
    return Member(name=name, incarnation=incarnation, address=f"{host}:7000")


def registered(*members: Member) -> dict[str, MemberInfo]:
    return {one.name: registration(one, ("shard", "worker")) for one in members}


def play(text: str) -> str:
    """Replay a scenario's events, and return its text with the resulting chains."""
    lines: list[str] = []
    view = LeaderView({}, ClusterMap(), {})
    for line in text.splitlines():
        if line.startswith(" "):
            continue
        lines.append(line)
        if not line or line.startswith("#"):
            continue
        before = view.map
        view = after(view, line.split())
        while (decision := decide(view)).map is not None:
            lines += [f"    the run ends: {one['error']}" for one in decision.outcomes.values()]
            view = replace(view, map=decision.map, outcomes=view.outcomes | {*decision.outcomes})
        previous = [*describe(before)]
        lines += [f"    {chain}" for chain in describe(view.map) if chain not in previous]
    return "\n".join(lines) + "\n"


def after(view: LeaderView, words: list[str]) -> LeaderView:
    """Return the leader's view after an event."""
    here = dict(view.present)
    match words:
        case ["shards", *shards, "replicas", replicas, "slices", slices]:
            members = [member(*one.split("@")) for one in shards]
            spec = TableRunSpec(
                name="r",
                table=TableSpec(size=SLICE * int(slices), min_slice_bytes=MIN_SLICE_BYTES),
                examples=10,
            )
            runs = {"r": spec.model_copy(update={"min_shards": len(shards)})}
            return LeaderView(registered(*members), ClusterMap(), runs, replicas=int(replicas))
        case [shard, "joins"]:
            here |= registered(member(*shard.split("@")))
        case [name, "restarts"]:
            old = here[name].member
            here |= registered(old.model_copy(update={"incarnation": old.incarnation + 1}))
        case [name, "dies"]:
            dead = here.pop(name).member.id
            return replace(view, present=here, removed=view.removed | {dead})
        case [name, "is", "silent"]:
            silent = here.pop(name).member.id
            return replace(view, present=here, awaited=view.awaited | {silent})
        case [name, "is", "back"]:
            (back,) = {one for one in view.map.members if one.name == name}
            return replace(view, present=here | registered(back), awaited=view.awaited - {back.id})
        case [name, "is", "leaving"]:
            here[name] = replace(here[name], leaving=True)
        case [name, "is", "unreachable"]:
            silent = here[name].member.id
            return replace(
                view, unreachable=view.unreachable | {silent}, awaited=view.awaited | {silent}
            )
        case [name, "is", "reachable"]:
            back = here[name].member
            return replace(
                view, unreachable=view.unreachable - {back.id}, awaited=view.awaited - {back.id}
            )
        case [name, "times", "out"]:
            return replace(view, awaited=view.awaited - {here[name].member.id})
        case ["the", "coordinator", "loses", "all", "members"]:
            return replace(view, present={}, quiesced=False)
        case ["the", "members", "are", "quiesced"]:
            return replace(view, quiesced=True)
        case [name, "cannot", "reach", other]:
            one = here[name].member.id
            successor = here[other].member.id
            tables = {chain.owner for chain in view.map.chains}
            cluster_map = remove_unreachable(view, one, successor, view.map.revision, tables)
            return replace(view, map=cluster_map, broken_links=frozenset({(one, successor)}))
        case ["the", "links", "may", "work", "again"]:
            return replace(view, broken_links=frozenset())
        case [joining, "catches", "up", "with", last]:
            cluster_map = view.map
            for chain in view.map.chains:
                ids = {one.name: one.id for one in chain.all_members}
                if {last, joining} <= ids.keys():
                    who = ids[last], ids[joining]
                    cluster_map = finish_catch_up(
                        cluster_map, *who, chain.chain_version, {chain.owner}
                    )
            return replace(view, map=cluster_map)
        case _:
            raise ValueError(f"unknown event: {' '.join(words)}")
    return replace(view, present=here)


def describe(cluster_map: ClusterMap) -> Iterator[str]:
    """Yield one line per chain: the primary, the backups and the joining replica."""
    if cluster_map.default_run is None:
        yield "no run"
        return
    scheduler, *chains = cluster_map.chains
    yield f"scheduler: {_members(scheduler)}"
    first = 0
    for chain in chains:
        last = first + chain.slices - 1
        where = f"slices {first}-{last}" if last > first else f"slice {first}"
        yield f"{where}: {_members(chain)}"
        first = last + 1


def _members(chain: Chain) -> str:
    names = " ".join(one.name for one in chain.members)
    names += f", joining {chain.joining.name}" if chain.joining is not None else ""
    names += ", handoff" if chain.handoff else ""
    return names + (
        f", moving to {' '.join(one.name for one in chain.target)}" if chain.target else ""
    )


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    text = path.read_text()
    assert play(text) == text


def test_rejected_snapshots_replace_a_joining_replica_only_if_another_shard_exists() -> None:
    view = after(
        LeaderView({}, ClusterMap(), {}), ["shards", "a@x", "b@x", "replicas", "2", "slices", "1"]
    )
    while (cluster_map := decide(view).map) is not None:
        view = replace(view, map=cluster_map)
    a, b = (one.id for one in view.map.chains[0].members)
    cluster_map = remove_unreachable(view, a, b, view.map.revision, {view.map.chains[0].owner})
    joining = decide(replace(view, map=cluster_map)).map
    assert joining is not None
    run, table = joining.chains
    assert run.joining is not None
    assert run.joining.id == b
    assert len(table.members) == 2, "the table's chain is not affected"
    view = replace(view, map=joining)
    tables = {chain.owner for chain in joining.chains}
    rejected = {(b, table) for table in tables}
    assert remove_unreachable(view, a, b, joining.revision, tables, rejected=rejected) is joining
    cluster_map = remove_unreachable(view, a, b, joining.revision, tables)
    assert {one.joining for one in cluster_map.chains} == {None}, "it has to catch up again"
    view = after(view, ["c@x", "joins"])
    run, table = remove_unreachable(view, a, b, joining.revision, tables, rejected=rejected).chains
    assert run.joining is not None
    assert run.joining.name == "c"
    assert len(table.members) == 2
