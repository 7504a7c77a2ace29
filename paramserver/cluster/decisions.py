"""The leader's decisions: which run begins, which ends and why, and the map that follows."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from paramserver.cluster.failover import lost_chains, mend
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.view import View, is_here, shards_of, workers_of
from paramserver.errors import NotReady, Rejected, SlicesLost, TableExists, UserError
from paramserver.spec.table import TableSpec

MAX_LISTED = 5
"""Differences of two tables that an error lists."""


@dataclass(slots=True)
class Decision:
    """The writes of a leader: a new map, outcomes of runs that ended, and outcomes to forget."""

    map: ClusterMap | None = None
    outcomes: dict[str, dict[str, object]] = field(default_factory=dict)
    forget: list[str] = field(default_factory=list)


def decide(view: View) -> Decision:
    """Decide what to write; the decision is empty if nothing has to change.

    A run whose configuration cannot be used has failed, also if it was under way.
    """
    if view.lost:
        decision = _restore(view)
    else:
        decision = _keep(view) if view.map.run is not None else _begin(view)
        if decision.map is None and (mended := mend(view)) is not view.map:
            decision.map = mended
    decision.forget = sorted(view.outcomes - set(view.runs) - set(view.refused) | view.stale)
    for name, why in view.refused.items():
        if name not in view.outcomes:
            error = f"run {name} was refused: its configuration cannot be used: {why}"
            decision.outcomes[name] = {
                "status": "failed",
                "error": error,
                "exit_code": UserError.exit_code,
            }
    return decision


def _restore(view: View) -> Decision:
    """Write the last known map again, once the driver of the run under way has asked for it again.

    Until then the run goes on, and nothing is decided: by the map alone, the run would be taken for one
    that was withdrawn.
    """
    if not view.unclaimed:
        return Decision(map=view.map)
    run = view.map.run
    assert run is not None
    return Decision(map=view.map.without_run(run.table) if view.forsaken else None)


def add_table(
    view: View, name: str, spec: TableSpec, room: int, *, creation: int = 0, exist_ok: bool = True
) -> ClusterMap:
    """Return the map with a program's table; it is the same map if the table will do that is there.

    ``room`` is the number of bytes that the map may take. See `CreateTable` for the others.

    Raises:
        TableExists: there is a table of that name already.
        Refused: there is no room for one more.
        NotReady: there is no shard.
    """
    entry = view.map.tables.get(name)
    if entry is not None:
        if creation and entry.creation == creation:
            return view.map
        differing = _differences(entry.spec, spec)
        if exist_ok and not differing:
            return view.map
        way = "choose another name" if differing else "create it with exist_ok=True to use it"
        raise TableExists(
            f"table {name!r} exists{' with ' if differing else ''}{differing}: {way}, or drop it with "
            f"`paramserver tables drop {name}`"
        )
    shards = shards_of(view)
    if not shards:
        raise NotReady(
            "the cluster has no shard to hold a table: start one with `paramserver serve`"
        )
    placed = view.map.with_table(name, spec, shards, replicas=view.replicas, creation=creation)
    size = len(json.dumps(placed.dump()))
    if size > room:
        raise Rejected(
            f"there is no room for table {name!r}: the map of {len(placed.tables)} tables would take "
            f"{size} bytes, and the limit is {room}; drop tables with `paramserver tables drop NAME`"
        )
    return placed


def drop_table(view: View, name: str, attempt: int) -> ClusterMap:
    """Return the map without one table; it is the same map if that table has gone already.

    Raises:
        Refused: it is the table of the run under way.
    """
    entry, run = view.map.tables.get(name), view.map.run
    if entry is None or entry.attempt != attempt:
        return view.map
    if run is not None and name == run.table:
        raise Rejected(
            f"table {name!r} is the model of run {run.name}, which needs it until it ends"
        )
    return view.map.without_table(name)


def _differences(there: TableSpec, asked: TableSpec) -> str:
    """Return the first differences of two specifications in words; empty if there are none."""
    one, other = _values(there), _values(asked)
    found = [
        f"{key} {one.get(key, 'none')!s:.50}, not {other.get(key, 'none')!s:.50}"
        for key in one | other
        if one.get(key) != other.get(key)
    ]
    more = f"; and {len(found) - MAX_LISTED} more" if len(found) > MAX_LISTED else ""
    return "; ".join(found[:MAX_LISTED]) + more


def _values(spec: TableSpec) -> dict[str, object]:
    """Return a table's specification by key: the optimizer's keys and the arrays beside the table's."""
    values = spec.model_dump(mode="json", exclude={"size", "shapes"})
    optimizer = {f"optimizer.{key}": value for key, value in values.pop("optimizer").items()}
    arrays = {
        f"shape of {path}" if path else "shape": [*shape] for path, shape in spec.arrays.items()
    }
    return {**arrays, **values, **optimizer}


def _begin(view: View) -> Decision:
    """Start the first run asked for that has enough members."""
    shards, workers = shards_of(view), workers_of(view)
    for name in view.waiting:
        spec = view.runs[name]
        if len(shards) >= spec.min_shards and len(workers) >= spec.min_workers:
            return Decision(map=view.map.with_run(spec, shards, replicas=view.replicas))
    return Decision()


def _keep(view: View) -> Decision:
    """End the run under way if it was withdrawn, lost a peer that it needs, or delays another run.

    A run that has finished keeps its weights until its driver has fetched them and withdraws it, or,
    if the driver is gone, until another run is asked for.
    """
    run = view.map.run
    assert run is not None
    spec = view.runs.get(run.name)
    table = run.table
    if spec is None or run.name in view.outcomes:
        return Decision(map=view.map.without_run(table))
    if spec.attempt != run.attempt or spec.table != view.map.tables[table].spec:  # it begins anew
        return Decision(map=view.map.without_run(table))
    if view.finished and view.waiting and not is_here(view, spec.driver):
        outcome = {"status": "finished", "attempt": run.attempt}
        return Decision(map=view.map.without_run(table), outcomes={run.name: outcome})
    lost = lost_chains(view)
    if not lost:
        return Decision()
    entry = view.map.tables[table]
    total = entry.slices
    texts = []
    for members, slices in lost.items():
        held = f"{slices} of {total} slices" if slices else "no slice"
        texts.append(
            f"{' and '.join(f'{one.name} at {one.address}' for one in members)} "
            f"({held}{', the scheduler' if members[0] == view.map.scheduler() else ''})"
        )
    error = f"lost {'; '.join(texts)}: no other peer holds a copy"
    return Decision(
        map=view.map.without_run(table),
        outcomes={
            run.name: {
                "status": "failed",
                "error": error,
                "exit_code": SlicesLost.exit_code,
                "attempt": run.attempt,
            }
        },
    )
