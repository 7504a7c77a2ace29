"""The history of the cluster map: which maps descend from which, and how diverged ones merge. No I/O.

A coordinator can lose the map or go back to an older one, and its leader may then write new maps long
before the shards with the real one return. Revision numbers cannot order such maps, and neither can
the time of day. So each map carries a version vector (Parker et al. 1983). A leader writes its maps on
a timeline with a random ID, and a map lists the last revision of each timeline that it descends from.
Each table also records the version of the map in which its chains last changed.

The invariant is that a peer follows only a map that has seen the last change to each table of which
the peer is a replica. If such a map lacks the table, or puts it elsewhere, then the peer's own cluster
has dropped or moved it. If a map has not seen that change, its silence means nothing. This is the rule
of an observed-remove set without tombstones (Bieniusa et al. 2012).

For example, shards A and B hold table t, which was created in revision 7 of timeline e. The coordinator
restarts while they are cut off, and a client creates table u on the new timeline f. The new map does
not descend from revision 7 of e, so A and B keep their map when they return. The leader merges both
maps into one with t and u, which descends from both, and A and B follow that. Had the client created
another t instead, the maps would conflict. A and B then stay out of the cluster with their t, the
cluster keeps its own, and an operator decides.
"""

from __future__ import annotations

import secrets

from paramserver.base import PeerId, join_first
from paramserver.cluster.map import MAX_ENDED_RUNS, ClusterMap
from paramserver.cluster.map_entries import RunEntry, SliceBlock, TableEntry
from paramserver.cluster.messages import MapVersion

MAX_TIMELINES = 64
"""The number of earlier timelines that a map remembers, besides those in which a table last changed.

A peer that has missed more timelines is treated like one of a diverged history, so it loses nothing.
"""
REVISION_BYTES = 5
MAX_LISTED = 6


def new_id() -> str:
    """Return a random ID for a cluster or a timeline."""
    return secrets.token_hex(8)


def initial_map(saved: ClusterMap | None = None) -> ClusterMap:
    """Return the empty cluster map with which a coordinator starts.

    After a restart, pass the last map as ``saved``. The cluster then keeps its ID, and does not reuse
    the attempt numbers of its runs, whose state the peers may still hold.

    The first revision is random, like TCP's initial sequence number. Chain versions and the attempts of
    tables derive from it, so a shard cannot confuse requests from before and after a restart.
    """
    revision = (1 << 8 * REVISION_BYTES) + int(secrets.token_hex(REVISION_BYTES), 16)
    saved = saved or ClusterMap()
    ended = dict(saved.ended) | {name: run.attempt for name, run in saved.runs.items()}
    return ClusterMap(
        cluster_id=saved.cluster_id,
        timeline=new_id(),
        revision=revision,
        ended=tuple(ended.items())[-MAX_ENDED_RUNS:],
    )


def stamped(base: ClusterMap, changed: ClusterMap, timeline: str) -> ClusterMap:
    """Return the map ``changed`` with its history filled in, ready for the leader to store.

    The result records that it descends from ``base``, and that it and its changed tables were written
    on the leader's ``timeline``. With its first table or run, the cluster gets its permanent ID.
    """
    of_runs = {name for run in changed.runs.values() for name in run.tables}
    tables = changed.tables | {
        name: entry.model_copy(update={"timeline": timeline})
        for name, entry in changed.tables.items()
        if entry.chain_version > base.revision
        or (name in of_runs and last_change(changed, name).revision > base.revision)
    }
    history = base.history if timeline == base.timeline else _ancestors([base], tables)
    update: dict[str, object] = {"timeline": timeline, "history": history, "tables": tables}
    if tables or changed.runs or changed.founded:
        update |= {"founded": True, "cluster_id": changed.cluster_id or new_id()}
    return changed.model_copy(update=update)


def _ancestors(parents: list[ClusterMap], tables: dict[str, TableEntry]) -> dict[str, int]:
    """Return the history of a map with these parents and tables, with the oldest timelines first.

    If there are too many, those of the first parent are the last to be forgotten.
    """
    history: dict[str, int] = {}
    earlier = [version for parent in reversed(parents) for version in parent.history.items()]
    for timeline, revision in (
        *earlier,
        *(parent.version for parent in parents if parent.revision),
    ):
        history[timeline] = max(history.pop(timeline, 0), revision)
    kept = {*[*history][-MAX_TIMELINES:], *(entry.timeline for entry in tables.values())}
    return {timeline: revision for timeline, revision in history.items() if timeline in kept}


def last_change(cluster_map: ClusterMap, table: str) -> MapVersion:
    """Return the version of the map in which a table's chains, or its run's scheduler, last changed.

    Pass the result to `ClusterMap.has_seen` to learn whether another map includes that change.
    """
    entry = cluster_map.tables[table]
    run = cluster_map.run_of(table)
    return MapVersion(entry.timeline, max(entry.chain_version, run.chain_version if run else 0))


def _unseen(cluster_map: ClusterMap, other: ClusterMap) -> list[str]:
    """Return the tables of ``cluster_map`` whose last change the map ``other`` has not seen.

    The table of a run does not count if ``other`` has a later attempt, which has replaced it.
    """
    names = []
    for name in cluster_map.tables:
        if other.has_seen(last_change(cluster_map, name)):
            continue
        run = cluster_map.run_of(name)
        if run is None or other.last_attempt(run.name) <= run.attempt:
            names.append(name)
    return names


def _held_tables(cluster_map: ClusterMap, me: PeerId) -> list[str]:
    """Return the names of the tables of which the peer ``me`` holds a replica.

    A replica of a run's scheduler counts as a replica of the run's table.
    """
    owners = (c.owner for c in cluster_map.chains if any(one.id == me for one in c.all_members))
    names = (name if kind == "table" else cluster_map.runs[name].tables[0] for kind, name in owners)
    return sorted({*names})


def is_related(one: ClusterMap, other: ClusterMap) -> bool:
    """Return True if two cluster maps descend from a common map.

    They do not if the coordinator lost its state between them and began a new history.
    """
    return not {one.timeline, *one.history}.isdisjoint((other.timeline, *other.history))


def conflicts(one: ClusterMap, other: ClusterMap) -> list[str]:
    """Return the names of the tables that were created or changed independently in both maps.

    Maps with such tables cannot be merged.
    """
    if one.has_seen(other.version) or other.has_seen(one.version):
        return []
    return sorted({*_unseen(one, other)} & {*_unseen(other, one)})


def is_foreign(held: ClusterMap, stored: ClusterMap) -> bool:
    """Return True if a peer's map ``held`` belongs to another cluster than the map ``stored``."""
    return held.founded and stored.cluster_id not in (None, held.cluster_id)


def needs_merge(held: ClusterMap, stored: ClusterMap, holder: PeerId | None = None) -> bool:
    """Return True if the leader must merge a peer's map ``held`` into the coordinator's ``stored``.

    That is the case if ``held`` belongs to the same cluster, has changes that ``stored`` lacks, and
    does not conflict with it.

    A diverged map is ignored if it has no runs and the peer ``holder`` is not a replica of any of its
    tables. Such a map may be from before an earlier restart, and the shards will bring the current one.
    """
    if stored.has_seen(held.version) or is_foreign(held, stored) or conflicts(held, stored):
        return False
    matters = holder is None or bool(held.runs or _held_tables(held, holder))
    return (held.founded and matters) or held.has_seen(stored.version)


def refusal(
    held: ClusterMap, stored: ClusterMap, me: PeerId, *, name_taken: bool = False
) -> str | None:
    """Return the reason why the peer ``me`` may not join the cluster, with advice for its operator.

    ``held`` is the peer's own cluster map, and ``stored`` is the coordinator's. The peer is refused if
    the maps belong to different clusters, or have conflicting copies of a table. It is also refused if
    another member has its name (``name_taken``) while its replicas are still needed, because trying to
    register would make it exit and lose them.

    The result is None if the peer may register. It then waits for the leader if its map `needs_merge`,
    and otherwise follows ``stored``.
    """
    if stored.has_seen(held.version) and not name_taken and not is_foreign(held, stored):
        return None  # as for nearly every new map, so this must not visit each table
    own = _held_tables(held, me)
    has_unseen = not {*own}.isdisjoint(_unseen(held, stored)) and not stored.has_seen(held.version)
    if is_foreign(held, stored):
        reason = (
            f"it belongs to cluster {held.cluster_id}, and its coordinator to cluster "
            f"{stored.cluster_id}; it returns to its own once its coordinator's address leads there"
        )
    elif has_unseen and conflicts(held, stored):
        tables = conflicts(held, stored)
        reason = (
            f"it and the cluster have diverged copies of table {_listed(tables)}; it rejoins with its "
            "copy if you drop the cluster's, so pull that first if you need it"
        )
    elif name_taken and (has_unseen or _held_tables(stored, me)):
        reason = "another peer has taken its name; it rejoins if you stop that one"
    else:
        return None
    loss = f"discards its slices of {_listed(own)}" if own else "loses nothing"
    return f"{reason}; a restart of that peer {loss}"


def _listed(tables: list[str]) -> str:
    return join_first([f"{name:.40}" for name in tables], MAX_LISTED)


def merged(stored: ClusterMap, held: ClusterMap, *, is_latest: bool = False) -> ClusterMap:
    """Merge a peer's cluster map ``held`` with the coordinator's map ``stored``.

    The maps must have no `conflicts`. The result descends from both, and has the later state of each
    table and run. Its field ``restored`` is cleared, because both maps may lack tables that are in
    ``cluster.storage``. Its field ``recovering`` is set unless ``is_latest`` says that no peer can have
    a later map than ``held``.
    """
    theirs = [*held.tables] if held.has_seen(stored.version) else _unseen(held, stored)
    ours = [] if held.has_seen(stored.version) else _unseen(stored, held)
    ours += [name for name in stored.tables if name in held.tables]  # not dropped by either
    members = [*dict.fromkeys((*held.members, *stored.members))]
    revision = max(stored.revision, held.revision) + 1
    tables: dict[str, TableEntry] = {}
    runs: dict[str, RunEntry] = {}
    for source, names in ((held, theirs), (stored, ours)):
        index = [members.index(member) for member in source.members]
        for name, entry in source.tables.items():
            if name not in names or name in tables:
                continue
            blocks = tuple(_renumbered(block, index) for block in entry.blocks)
            tables[name] = entry.with_blocks(blocks)
            if (run := source.run_of(name)) is not None:
                runs[run.name] = _renumbered_run(run, index, revision)
    for source, run in _runs_without_tables(stored, held):
        index = [members.index(member) for member in source.members]
        runs.setdefault(run.name, _renumbered_run(run, index, revision))
    ended = dict(held.ended)
    ended |= {name: max(attempt, ended.get(name, attempt)) for name, attempt in stored.ended}
    queue = {run.name: run for run in (*held.queue, *stored.queue) if run.name not in runs}
    return ClusterMap(
        cluster_id=held.cluster_id or stored.cluster_id,
        founded=held.founded or stored.founded,
        recovering=stored.recovering or held.recovering or (bool(theirs) and not is_latest),
        timeline=new_id(),
        revision=revision,
        history=_ancestors([stored, held], tables),
        members=tuple(members),
        tables=tables,
        runs=runs,
        queue=tuple(queue.values()),
        ended=tuple(ended.items())[-MAX_ENDED_RUNS:],
    )


def _runs_without_tables(stored: ClusterMap, held: ClusterMap) -> list[tuple[ClusterMap, RunEntry]]:
    """Return the runs without tables that a merged map keeps, each with the map that it comes from.

    The shards hold nothing of such a run, so its two entries never conflict. A run is kept unless the
    other map has a later attempt. If it has in fact ended, no driver resubmits it, and the leader
    removes it again.
    """
    pairs = [(held, stored)]
    if not held.has_seen(stored.version):
        pairs.insert(0, (stored, held))
    return [
        (source, run)
        for source, other in pairs
        for run in source.runs.values()
        if not run.tables and other.last_attempt(run.name) <= run.attempt
    ]


def _renumbered_run(run: RunEntry, index: list[int], revision: int) -> RunEntry:
    """Return a run's entry for the merged map with this ``revision``; see `_renumbered`.

    Its reducers start over, because the two maps may have given one version to different lists.
    """
    block = _renumbered(SliceBlock(0, run.chain, run.chain_version, run.joining), index)
    script = run.script
    if script is not None:
        reducers = tuple(index[i] for i in script.reducers)
        script = script.model_copy(update={"reducers": reducers, "reducers_version": revision})
    return run.model_copy(update={"chain": block.chain, "joining": block.joining, "script": script})


def _renumbered(block: SliceBlock, index: list[int]) -> SliceBlock:
    """Return a block in which each member's index ``i`` is replaced with ``index[i]``."""
    return block._replace(
        chain=tuple(index[i] for i in block.chain),
        joining=index[block.joining] if block.joining is not None else None,
        target=tuple(index[i] for i in block.target),
    )
