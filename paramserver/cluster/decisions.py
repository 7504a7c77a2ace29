"""The leader's decisions: which run begins, which ends and why, and the map that follows."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from paramserver.cluster.failover import lost_chains, repair_chains
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.view import LeaderView, available_shards, is_registered, workers_of
from paramserver.errors import NotReady, Rejected, SlicesLost, TableExists, UserError
from paramserver.spec.table import TableSpec

MAX_LISTED_DIFFERENCES = 5
"""Differences of two tables that an error lists."""


@dataclass(slots=True)
class Decision:
    """The writes of a leader: a new map, outcomes of runs that ended, and outcomes to forget."""

    map: ClusterMap | None = None
    outcomes: dict[str, dict[str, object]] = field(default_factory=dict)
    expired_outcomes: list[str] = field(default_factory=list)


def decide(view: LeaderView) -> Decision:
    """Decide what to write; the decision is empty if nothing has to change.

    A run whose configuration cannot be used has failed, also if it was under way.
    """
    if view.map_lost:
        decision = _restore_map(view)
    else:
        decision = _check_run(view) if view.map.run is not None else _start_run(view)
        if decision.map is None and (repaired := repair_chains(view)) is not view.map:
            decision.map = repaired
    decision.expired_outcomes = sorted(
        view.outcomes - set(view.runs) - set(view.invalid_runs) | view.stale_outcomes
    )
    for name, reason in view.invalid_runs.items():
        if name not in view.outcomes:
            error = f"run {name} was refused: its configuration cannot be used: {reason}"
            decision.outcomes[name] = {
                "status": "failed",
                "error": error,
                "exit_code": UserError.exit_code,
            }
    return decision


def _restore_map(view: LeaderView) -> Decision:
    """Write the last known map again, once the driver of the run under way has asked for it again.

    Until then the run goes on, and nothing is decided: by the map alone, the run would be taken for one
    that was withdrawn.
    """
    if not view.run_config_lost:
        return Decision(map=view.map)
    run = view.map.run
    assert run is not None
    return Decision(map=view.map.without_run(run.table) if view.run_abandoned else None)


def add_table(
    view: LeaderView,
    name: str,
    spec: TableSpec,
    max_bytes: int,
    *,
    creation: int = 0,
    exist_ok: bool = True,
) -> ClusterMap:
    """Return the map with a program's table; it is the same map if the table will do that is there.

    ``max_bytes`` is the number of bytes that the map may take. See `CreateTable` for the others.

    Raises:
        TableExists: there is a table of that name already.
        Refused: there is no room for one more.
        NotReady: there is no shard.
    """
    entry = view.map.tables.get(name)
    if entry is not None:
        if creation and entry.creation == creation:
            return view.map
        differences = _describe_differences(entry.spec, spec)
        if exist_ok and not differences:
            return view.map
        advice = "choose another name" if differences else "create it with exist_ok=True to use it"
        raise TableExists(
            f"table {name!r} exists{' with ' if differences else ''}{differences}: {advice}, or drop it with "
            f"`paramserver tables drop {name}`"
        )
    shards = available_shards(view)
    if not shards:
        raise NotReady(
            "the cluster has no shard to hold a table: start one with `paramserver serve`"
        )
    cluster_map = view.map.with_table(name, spec, shards, replicas=view.replicas, creation=creation)
    size = len(json.dumps(cluster_map.dump()))
    if size > max_bytes:
        raise Rejected(
            f"there is no room for table {name!r}: the map of {len(cluster_map.tables)} tables would take "
            f"{size} bytes, and the limit is {max_bytes}; drop tables with `paramserver tables drop NAME`"
        )
    return cluster_map


def drop_table(view: LeaderView, name: str, attempt: int) -> ClusterMap:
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


def _describe_differences(existing: TableSpec, requested: TableSpec) -> str:
    """Return the first differences of two specifications in words; empty if there are none."""
    old, new = _flatten_spec(existing), _flatten_spec(requested)
    differences = [
        f"{key} {old.get(key, 'none')!s:.50}, not {new.get(key, 'none')!s:.50}"
        for key in old | new
        if old.get(key) != new.get(key)
    ]
    more = (
        f"; and {len(differences) - MAX_LISTED_DIFFERENCES} more"
        if len(differences) > MAX_LISTED_DIFFERENCES
        else ""
    )
    return "; ".join(differences[:MAX_LISTED_DIFFERENCES]) + more


def _flatten_spec(spec: TableSpec) -> dict[str, object]:
    """Return a table's specification by key: the optimizer's keys and the arrays beside the table's."""
    values = spec.model_dump(mode="json", exclude={"size", "shapes"})
    optimizer = {f"optimizer.{key}": value for key, value in values.pop("optimizer").items()}
    arrays = {
        f"shape of {path}" if path else "shape": [*shape] for path, shape in spec.arrays.items()
    }
    return {**arrays, **values, **optimizer}


def _start_run(view: LeaderView) -> Decision:
    """Start the first run asked for that has enough members."""
    shards, workers = available_shards(view), workers_of(view)
    for name in view.queued_runs:
        spec = view.runs[name]
        if len(shards) >= spec.min_shards and len(workers) >= spec.min_workers:
            return Decision(map=view.map.with_run(spec, shards, replicas=view.replicas))
    return Decision()


def _check_run(view: LeaderView) -> Decision:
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
    if view.finished and view.queued_runs and not is_registered(view, spec.driver):
        outcome = {"status": "finished", "attempt": run.attempt}
        return Decision(map=view.map.without_run(table), outcomes={run.name: outcome})
    lost = lost_chains(view)
    if not lost:
        return Decision()
    entry = view.map.tables[table]
    total = entry.slices
    descriptions = []
    for members, slices in lost.items():
        held = f"{slices} of {total} slices" if slices else "no slice"
        descriptions.append(
            f"{' and '.join(f'{member.name} at {member.address}' for member in members)} "
            f"({held}{', the scheduler' if members[0] == view.map.scheduler() else ''})"
        )
    error = f"lost {'; '.join(descriptions)}: no other peer holds a copy"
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
