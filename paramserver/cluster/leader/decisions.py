"""The leader's decision logic: start and end runs, and add and drop tables. No I/O."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from functools import partial

from paramserver.base import join_first
from paramserver.cluster.layouts import digest_of, join_spec, split_spec
from paramserver.cluster.leader.admission import (
    missing_memory,
    place_table,
    schedule_runs,
    separate_workers,
)
from paramserver.cluster.leader.failover import lost_chains, repair_chains
from paramserver.cluster.leader.moves import rebalance
from paramserver.cluster.leader.reducers import place_reducers
from paramserver.cluster.leader.spares import vacate_hosts
from paramserver.cluster.leader.view import LeaderView, available_shards, is_registered
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import RunEntry
from paramserver.config import TableSpec
from paramserver.errors import NotReady, Rejected, ShardFull, SlicesLost, TableExists, UserError

MAX_DIFFS = 5
"""Maximum number of differences between two table specs that an error message lists."""
MAX_TABLES = 2000
"""The number of tables beyond which a client can create no further one."""
MAX_COMPRESSION = 16
"""The factor by which a map counts as compressed at most, which bounds its size in memory."""


@dataclass(slots=True)
class Decision:
    """The coordinator writes that the leader should perform.

    Attributes:
        map: The new cluster map, or None if it is unchanged.
        outcomes: Outcome documents of runs that just ended, by run name.
        expired_outcomes: Names of runs whose outcome documents should be deleted.
    """

    map: ClusterMap | None = None
    outcomes: dict[str, dict[str, object]] = field(default_factory=dict)
    expired_outcomes: list[str] = field(default_factory=list)


def decide(view: LeaderView) -> Decision:
    """Return the changes that the leader should write to the coordinator for the state ``view``.

    They start and end runs, repair replica chains, place reducers and rebalance slices. A run with an
    invalid configuration fails, even if it is already active.
    """
    if view.map_lost:
        decision = Decision(map=_flag_lost_runs(replace(view, map=separate_workers(view))))
    else:
        decision = _end_run(view)
        steps = [
            _flag_lost_runs,
            vacate_hosts,
            repair_chains,
            place_reducers,
            schedule_runs,
            rebalance,
        ]
        if view.map.recovering:
            steps = [_end_recovery, _flag_lost_runs, place_reducers, schedule_runs]
        for step in steps:
            if decision.map is None:
                changed = step(view)
                if changed is not view.map:
                    decision.map = changed
    needed = {*view.runs, *view.invalid_runs, *view.runs_in_doubt}
    decision.expired_outcomes = sorted(view.outcomes - needed | view.stale_outcomes)
    for name, reason in view.invalid_runs.items():
        if name not in view.outcomes:
            error = f"run {name} was rejected: invalid configuration: {reason}"
            cause = UserError.__name__
            decision.outcomes[name] = {"status": "failed", "error": error, "cause": cause}
    return decision


def _end_recovery(view: LeaderView) -> ClusterMap:
    return view.map.revised(recovering=False) if view.map_confirmed else view.map


def _flag_lost_runs(view: LeaderView) -> ClusterMap:
    """Return a map in which exactly the runs in ``view.lost_runs`` have ``config_lost`` set.

    Without that mark, such a run would look as if its driver had withdrawn it. The result is
    ``view.map`` itself if nothing changes.
    """
    lost = view.lost_runs
    changed = {
        name: run.model_copy(update={"config_lost": name in lost})
        for name, run in view.map.runs.items()
        if run.config_lost != (name in lost)
    }
    return view.map.revised(runs=view.map.runs | changed) if changed else view.map


def add_table(
    view: LeaderView,
    name: str,
    spec: TableSpec,
    max_bytes: int,
    *,
    creation: int = 0,
    exist_ok: bool = True,
    any_rate: bool = False,
    layout: bytes = b"",
) -> ClusterMap:
    """Return the cluster map with a new client table added.

    The map is returned unchanged if the request is a retry, or if ``exist_ok`` accepts an existing
    table.

    Args:
        view: The leader's view of the cluster.
        name: The table name.
        spec: The table's shapes, optimizer and consistency model.
        max_bytes: Size limit of the map, serialized as JSON.
        creation: Idempotency token of the request; 0 for none.
        exist_ok: Accept an existing table with the same spec.
        any_rate: Ignore the learning rates when comparing the specs.
        layout: The existing table's layout, if the map lacks it and ``spec`` has another.

    Raises:
        TableExists: A table with this name exists and ``exist_ok`` is False or its spec differs.
        Rejected: The map would exceed ``max_bytes`` or `MAX_TABLES`.
        ShardFull: A shard lacks the memory for the table.
        NotReady: The cluster has no available shard, or ``layout`` is not the existing table's.
    """
    entry = view.map.tables.get(name)
    split = split_spec(spec)
    if entry is not None:
        if creation and entry.creation == creation:
            return view.map
        existing = entry.spec
        if entry.layout is not None:
            layout = layout or split.layout
            if digest_of(layout) != entry.layout.digest:
                raise NotReady(f"table {name!r} was created just now: retry")
            existing = join_spec(name, dict(entry.spec), layout)
        differences = _describe_differences(existing, spec, any_rate=any_rate)
        if exist_ok and not differences:
            return view.map
        if differences:
            raise TableExists(
                f"table {name!r} exists with {differences}: choose another name, "
                "use the table as it is with open_table, or delete it with `paramserver tables drop`"
            )
        raise TableExists(f"table {name!r} exists: create it with exist_ok=True to use it")
    shards = available_shards(view)
    if not shards:
        raise NotReady("the cluster has no shard to store a table: run `paramserver start`")
    if len(view.map.tables) >= MAX_TABLES:
        raise Rejected(
            f"cannot create table {name!r}: a cluster has at most {MAX_TABLES:,} tables; "
            "`paramserver tables` lists them"
        )
    place = partial(
        view.map.with_table,
        name,
        split.spec,
        replicas=view.replicas,
        creation=creation,
        layout=split.ref,
    )
    cluster_map = place_table(view, name, shards, place)
    if (memory := missing_memory(view, cluster_map, name)) is not None:
        raise ShardFull(
            f"cannot create table {name!r}: there is too little {memory}; add a shard, raise its "
            "cluster.shard_memory, or drop a table"
        )
    unpacked = sum([len(entry.as_json) for entry in cluster_map.tables.values()])
    size = max(len(json.dumps(cluster_map.dump())), unpacked // MAX_COMPRESSION)
    if size > max_bytes:
        raise Rejected(
            f"cannot create table {name!r}: the cluster map with {len(cluster_map.tables)} tables "
            f"would take {size} bytes, and the limit is {max_bytes}; `paramserver tables` lists "
            "them"
        )
    return cluster_map


def drop_table(view: LeaderView, name: str, attempt: int) -> ClusterMap:
    """Return the cluster map without the table ``name``.

    The map is returned unchanged if the table is gone, or was recreated and so has another ``attempt``.

    Raises:
        Rejected: The table holds the model of an active run.
    """
    entry = view.map.tables.get(name)
    run = view.map.run_of(name)
    if entry is None or entry.attempt != attempt:
        return view.map
    if run is not None:
        raise Rejected(f"cannot drop table {name!r}: it is the model of active run {run.name}")
    return view.map.without_table(name)


def _describe_differences(existing: TableSpec, requested: TableSpec, *, any_rate: bool) -> str:
    """Describe the first few differences between two table specs; empty if they are equal."""
    if existing.rows.keys() != requested.rows.keys():
        return "sparse rows" if existing.rows else "dense weights, not sparse rows"
    if existing.is_versioned != requested.is_versioned:
        return f"versioned={existing.is_versioned}, not {requested.is_versioned}"
    old = _flatten_spec(existing)
    new = _flatten_spec(requested)
    diffs = [
        f"{key} {old.get(key, 'none')!s:.50}, not {new.get(key, 'none')!s:.50}"
        for key in old | new
        if old.get(key) != new.get(key)
        and not (any_rate and key.startswith("optimizer.learning_rate"))
    ]
    return join_first(diffs, MAX_DIFFS, "; ")


def _flatten_spec(spec: TableSpec) -> dict[str, object]:
    """Flatten a table spec, its optimizer settings, array shapes and sparse tables into one dict.

    It omits the compression, which a client does not choose, and which an older table lacks.
    """
    values = spec.model_dump(mode="json", exclude={"size", "shapes", "dtypes", "compression"})
    optimizer = {f"optimizer.{key}": value for key, value in values.pop("optimizer").items()}
    rows: dict[str, object] = {}
    for name, table in values.pop("rows").items():
        table |= {f"optimizer.{key}": value for key, value in table.pop("optimizer").items()}
        rows |= {f"{key} of {name}": value for key, value in table.items()}
    arrays = {
        f"shape of {path}" if path else "shape": [*shape] for path, shape in spec.arrays.items()
    }
    if spec.is_versioned:
        values |= {f"dtype of {one.path or 'the array'}": one.dtype for one in spec.layout}
    return {**arrays, **rows, **values, **optimizer}


def _end_run(view: LeaderView) -> Decision:
    """Return the decision to remove the first active run that is over, or an empty decision."""
    for run in view.map.runs.values():
        decision = _check_run(view, run)
        if decision.map is not None:
            return decision
    return Decision()


def _check_run(view: LeaderView, run: RunEntry) -> Decision:
    """End an active run if it was withdrawn, lost all replicas of a chain, or blocks another run.

    A finished run keeps its weights until its driver has fetched them and withdraws the run. If the
    driver is gone, the finished run ends as soon as another run waits for its resources. A run whose
    configuration the coordinator has lost continues for as long as its driver may still resubmit it.
    """
    if run.name in view.lost_runs and run.name not in view.abandoned:
        return Decision()
    spec = view.runs.get(run.name)
    if spec is None or run.name in view.outcomes:
        return Decision(map=view.map.without_run(run.name))
    if spec.attempt != run.attempt or not view.map.has_tables_of(spec):  # resubmitted
        return Decision(map=view.map.without_run(run.name))
    if run.name in view.finished and view.has_backlog and not is_registered(view, spec.driver):
        outcome = {"status": "finished", "attempt": run.attempt}
        return Decision(map=view.map.without_run(run.name), outcomes={run.name: outcome})
    lost = lost_chains(view, run.name)
    if not lost or view.map.recovering:
        return Decision()
    total = sum(view.map.tables[table].slices for table in run.tables)
    scheduler = view.map.scheduler(run.name)
    descriptions = []
    for members, slices in lost.items():
        held = f"{slices} of {total} slices" if slices else "no slices"
        descriptions.append(
            f"{' and '.join(f'{member.name} at {member.address}' for member in members)} "
            f"({held}{', the scheduler' if members[0] == scheduler else ''})"
        )
    error = f"lost {'; '.join(descriptions)}: no other replica exists"
    cause = SlicesLost.__name__
    outcome = {"status": "failed", "error": error, "cause": cause, "attempt": run.attempt}
    return Decision(map=view.map.without_run(run.name), outcomes={run.name: outcome})
