"""Decides which submitted runs start, why the others wait, and which workers each run gets. No I/O.

Runs start in the order of their submission. A run may overtake an earlier run only if the two do not
compete, or if the earlier run could not start even with the cluster to itself. So no run waits forever
behind later ones. This module also decides whether a table stays within one placement group, because
that depends on the same estimates of memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from paramserver.base import ChainOwner, describe_shortfall
from paramserver.cluster.leader.allocation import Demand, allocate
from paramserver.cluster.leader.view import LeaderView, available_shards, is_registered, workers_for
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import QueuedRun, RunEntry
from paramserver.config import ITEMSIZE, RunSpec, TableRunSpec, TableSpec, shadow_bytes
from paramserver.coordination import Member
from paramserver_kernels.optimizer import state_count

MAX_ACTIVE_RUNS = 32
MAX_QUEUED_RUNS = 100
"""The most runs that the map lists as queued; further ones enter the queue as it advances."""
BSP_VERSIONS = 3
"""Versions of a replicated BSP slice's weights: the current one, and those of the retained steps."""
STAGED_COPIES = 2
"""The most memory that a shard uses for staged sums, as a multiple of the whole table's weights."""
MAX_COPIES = 16
"""No table takes more memory than this multiple of its weights, apart from its staged sums."""
MAX_IMBALANCE = 2
"""Slices that a shard may hold beyond its share of a balanced table."""
ROW_HEADROOM = 2
"""Sparse tables fit on fewer shards only while they could still grow by this factor there."""


def schedule_runs(view: LeaderView) -> ClusterMap:
    """Return a cluster map in which the next queued run has started, if one can start.

    If no run can start, the returned map has an updated queue and allocation of workers to runs.

    The result is ``view.map`` itself if nothing changes. Every active run must be in ``view.runs`` or
    in ``view.lost_runs``.
    """
    demands = {
        name: _demand(view, view.runs[name]) if name in view.runs else _current_demand(view, run)
        for name, run in view.map.runs.items()
    }
    shares = allocate(demands)
    queue: list[QueuedRun] = []
    reserved_by: dict[str, str] = {}  # by worker: the first queued run that waits for it
    barrier: str | None = None  # the first queued run that waits for what all runs need
    for name in view.queued_runs[:MAX_QUEUED_RUNS]:
        spec = view.runs[name]
        if (lacks := _lacks(view, spec)) is not None:
            queue.append(QueuedRun(name=name, waits_for=lacks))
            continue
        demand = _demand(view, spec)
        ahead = barrier or next(
            (reserved_by[w] for w in demand.candidates if w in reserved_by), None
        )
        if ahead is not None:
            reason = f"run {ahead}, which is ahead in the queue"
        elif len(demands) >= MAX_ACTIVE_RUNS:
            reason = f"one of the {MAX_ACTIVE_RUNS} active runs to end"
            barrier = name
        else:
            placed = _place(view, view.map, spec)
            memory = missing_memory(view, placed, spec.table_name)
            if memory:
                reason = f"another run to free {memory}"
                barrier = name
            else:
                wanted = {**demands, name: demand}
                new_shares = allocate(wanted)
                if _keeps_minimums(wanted, shares, new_shares):
                    return _with_shares(view, placed, wanted, new_shares)
                available = _count_available(wanted, shares, name)
                needed = describe_shortfall({"worker": (spec.min_workers, available)})
                reason = f"{needed or 'workers'}: other runs need the rest"
        reserved_by = dict.fromkeys(demand.candidates, name) | reserved_by
        queue.append(QueuedRun(name=name, waits_for=reason, behind_others=True))
    updated = _with_shares(view, view.map, demands, shares)
    if updated.runs == view.map.runs and tuple(queue) == view.map.queue:
        return view.map
    return updated.revised(queue=tuple(queue))


def separate_workers(view: LeaderView) -> ClusterMap:
    """Return the recovered ``view.map``, with the same revision, and no worker allotted to two runs.

    Runs that come from diverged maps may claim the same workers. Their configurations are in doubt, so
    each asks for the workers that it has. Those that name their workers choose first.
    """
    runs = sorted(view.map.runs.values(), key=lambda run: run.workers is None)
    demands = {run.name: _current_demand(view, run) for run in runs}
    return _with_shares(replace(view, runs={}), view.map, demands, allocate(demands))


def table_bytes(spec: TableSpec, replicas: int) -> int:
    """Estimate the memory that one replica of a whole table takes on the shards, in bytes.

    It has the versions of the weights, the optimizer state, and one buffer for pushes and updates.
    """
    versions = BSP_VERSIONS if spec.consistency == "bsp" and replicas > 1 else 1
    return spec.size * ITEMSIZE * (versions + state_count(spec.optimizer.name) + 1)


def checkpoint_bytes(spec: TableSpec) -> int:
    """Estimate the memory that a checkpoint of a whole table adds on its primaries, in bytes.

    One version of the weights and of the optimizer state is kept while updates go on.
    """
    return spec.size * ITEMSIZE * (1 + state_count(spec.optimizer.name))


def gradient_bytes(spec: TableSpec, primaries: int) -> int:
    """Estimate the memory that BSP steps between hosts add on all of a table's primaries, in bytes.

    The primaries keep the summed gradient until their backups have replayed it. Without compression,
    they also hold the sums that workers have staged: one per microbatch, as far as there is room.
    """
    staged = 0 if spec.compression else min(spec.microbatches, STAGED_COPIES * primaries)
    return spec.size * ITEMSIZE * (1 + staged) if spec.has_dense_steps else 0


def avoided_shards(view: LeaderView, cluster_map: ClusterMap) -> dict[str, frozenset[Member]]:
    """Return the available shards that each table of a map should not use, by table name.

    These are the shards outside the preferred placement group, unless that group lacks memory, or
    hosts for the table's replicas. A table with rows uses all shards, because it may grow to any size.
    """
    shards = available_shards(view)
    tables = cluster_map.tables
    outside = _hosts_outside_preferred_group(view)
    avoided = frozenset(shard for shard in shards if shard.host in outside)
    others = [shard for shard in shards if shard not in avoided]
    if not avoided or not others or not fits_on(view, cluster_map, others):
        return {}

    def has_enough_hosts(name: str) -> bool:
        vacated = cluster_map.vacated_hosts(ChainOwner("table", name))
        remaining = [shard for shard in others if shard.host not in vacated]
        if len({shard.host for shard in remaining}) < tables[name].replicas:
            return False
        return not vacated or fits_on(view, cluster_map, remaining)

    return {
        name: avoided for name, e in tables.items() if not e.spec.rows and has_enough_hosts(name)
    }


def fits_on(view: LeaderView, cluster_map: ClusterMap, shards: Sequence[Member]) -> bool:
    """Return True if ``shards`` have the memory for all tables of a map. Pass at least one shard."""
    hosts = len({shard.host for shard in shards})
    needed = sum(_most_bytes(view, cluster_map, name, hosts) for name in cluster_map.tables)
    limits = (view.present[shard.name].memory for shard in shards)
    return all(limit is None or needed <= limit for limit in limits)


def in_preferred_group(view: LeaderView, shards: Sequence[Member]) -> list[Member]:
    """Return those ``shards`` that are in the preferred placement group, or all if none is."""
    outside = _hosts_outside_preferred_group(view)
    return [shard for shard in shards if shard.host not in outside] or [*shards]


def _hosts_outside_preferred_group(view: LeaderView) -> set[str]:
    """Return the hosts of the shards that are outside the preferred placement group.

    The preferred group is the one with the most hosts, where hosts without a label form a group too. On
    a tie, the group that already holds the most slices is preferred. The group with the most slices is
    also preferred while peers register again after an outage of the coordinator, because a host may
    then be missing only for a moment.
    """
    shards = [peer for _, peer in sorted(view.present.items()) if "shard" in peer.roles]
    groups = {peer.host: "" for peer in shards}
    groups |= {peer.host: peer.placement_group for peer in shards if peer.placement_group}
    sizes = Counter(groups.values())
    held = Counter[str | None]()
    if len(sizes) < 2:
        return set()
    for name, entry in view.map.tables.items():
        for chain in () if entry.spec.rows else view.map.chains_of(name):
            for member in chain.members:
                held[groups.get(member.host)] += chain.slices
    held.update(groups.get(shard.host) for shard in view.map.reducing_shards)
    preferred = min(
        sizes, key=lambda g: (-sizes[g] if view.quiesced else 0, -held[g], -sizes[g], g)
    )
    if sizes[preferred] < view.replicas:
        return set()
    return {host for host, group in groups.items() if group != preferred}


def _most_bytes(view: LeaderView, cluster_map: ClusterMap, name: str, hosts: int) -> float:
    """Return the most bytes that a table needs on one shard if it is spread over ``hosts`` hosts."""
    entry = cluster_map.tables[name]
    share = min(entry.replicas / hosts + MAX_IMBALANCE / entry.slices, 1)
    dense = table_bytes(entry.spec, entry.replicas) + _primary_bytes(view, cluster_map, name)
    return share * (dense + ROW_HEADROOM * view.row_bytes.get(name, 0))


def _primary_bytes(view: LeaderView, cluster_map: ClusterMap, name: str) -> int:
    """Estimate the extra bytes that a table's primaries need in total, beyond `table_bytes`.

    They hold the state for checkpoints and compression, if the table uses these, and
    the gradients of BSP steps between hosts.
    """
    entry = cluster_map.tables[name]
    is_run = cluster_map.run_of(name) is not None
    size = shadow_bytes(entry.spec) if is_run else 0
    # A new table gets its `TableEntry.storage` only once it is admitted.
    is_durable = entry.storage is not None or any(peer.storage for peer in view.present.values())
    size += checkpoint_bytes(entry.spec) if is_run or is_durable else 0
    if len({peer.host for peer in view.present.values() if peer.roles}) > 1:
        size += gradient_bytes(entry.spec, len({block.chain[0] for block in entry.blocks}))
    return size


def place_table(
    view: LeaderView,
    name: str,
    shards: Sequence[Member],
    place: Callable[[Sequence[Member]], ClusterMap],
) -> ClusterMap:
    """Return the cluster map with a new table on ``shards``, leaving out its `avoided_shards`.

    If all of ``shards`` should be avoided, all are used.

    ``place`` returns the map with the table on the shards that it is given. It is first called with all
    shards, because `avoided_shards` needs a map that contains the table.
    """
    spread = place(shards)
    avoided = avoided_shards(view, spread).get(name, ())
    others = [shard for shard in shards if shard not in avoided]
    return place(others) if avoided and others else spread


def _is_paused(view: LeaderView, spec: RunSpec) -> bool:
    """Return True if an active run is paused because its driver, which saves its results, is gone."""
    run = view.map.runs.get(spec.name)
    if spec.pause_timeout is None or run is None:
        return False
    return not is_registered(view, spec.driver) and (view.quiesced or run.paused)


def _demand(view: LeaderView, spec: RunSpec) -> Demand:
    if _is_paused(view, spec):
        return Demand((), spec.min_workers, spec.max_workers)
    candidates, held = _candidates_and_held(view, spec)
    return Demand(candidates, spec.min_workers, spec.max_workers, held)


def _current_demand(view: LeaderView, run: RunEntry) -> Demand:
    """Return how many workers a run asks for after the coordinator has lost its configuration.

    The run's minimum and maximum are unknown, so it asks for exactly the workers that it has.
    """
    candidates: Sequence[str] = ()
    held: Sequence[str] = ()
    if not run.paused:
        candidates, held = _candidates_and_held(view, run)
    return Demand(candidates, len(held), None if run.workers is None else len(held), held)


def _candidates_and_held(
    view: LeaderView, spec: RunSpec | RunEntry
) -> tuple[Sequence[str], Sequence[str]]:
    candidates = workers_for(view, spec)
    run = view.map.runs.get(spec.name)
    held: Sequence[str] = ()
    if run is not None:
        held = candidates if run.workers is None else run.workers
    if not view.quiesced:  # they are probably still at work, and about to register again
        candidates = [*candidates, *(name for name in held if name not in view.present)]
    return candidates, held


def _lacks(view: LeaderView, spec: RunSpec) -> str | None:
    """Describe what a run would have to wait for even if no other run existed, or return None."""
    if spec.driver is not None and not is_registered(view, spec.driver):
        return f"its driver {spec.driver[0]:.128}"
    if spec.driver is None and not isinstance(spec, TableRunSpec):
        return "a driver"
    peers = {
        "worker": (spec.min_workers, len(workers_for(view, spec))),
        "shard": (spec.min_shards, len(available_shards(view))),
    }
    if (shortfall := describe_shortfall(peers)) is not None:
        return shortfall
    has_storage = any(peer.storage for peer in view.present.values())
    if has_storage and not (view.map.founded or view.map.restored):
        return "the cluster to restore its state from cluster.storage"
    alone = view.map
    for run in view.map.runs:
        alone = alone.without_run(run)
    if (memory := missing_memory(view, _place(view, alone, spec), spec.table_name)) is not None:
        return f"{memory}: add a shard, or raise its cluster.shard_memory"
    return None


def _place(view: LeaderView, cluster_map: ClusterMap, spec: RunSpec) -> ClusterMap:
    """Return ``cluster_map`` with a new run, whose driver is registered, on the available shards."""
    shards = available_shards(view)
    if isinstance(spec, TableRunSpec):
        place = partial(cluster_map.with_run, spec, replicas=view.replicas)
        return place_table(view, spec.table_name, shards, place)
    assert spec.driver is not None
    driver = view.present[spec.driver[0]].member
    placed = cluster_map.with_script_run(spec, driver, shards, replicas=view.replicas)
    return placed.with_reducers(spec.name, in_preferred_group(view, shards))


def missing_memory(view: LeaderView, placed: ClusterMap, table: str) -> str | None:
    """Describe the first shard that lacks memory for a new table in ``placed``, or return None."""
    is_run = placed.run_of(table) is not None
    if table not in placed.tables or not (is_run or placed.tables[table].spec.size):
        return None  # an empty sparse table takes nothing, and is limited as it grows
    row_bytes = {} if is_run else view.row_bytes
    # Small tables fit even if each shard held all copies of them, which is much quicker to add up.
    weights = ITEMSIZE * sum([entry.spec.size for entry in placed.tables.values()])
    most = weights * (MAX_COPIES + STAGED_COPIES * len(placed.members)) + sum(row_bytes.values())
    if all(peer.memory is None or most <= peer.memory for peer in view.present.values()):
        return None
    total = Counter[Member]()
    own = Counter[Member]()
    for name, entry in placed.tables.items():
        on_primaries = _primary_bytes(view, placed, name)
        for chain in placed.chains_of(name):
            size = table_bytes(entry.spec, len(chain.members)) + row_bytes.get(name, 0)
            size = size * chain.slices // entry.slices
            sizes = Counter(dict.fromkeys(chain.all_members, size))
            sizes[chain.members[0]] += on_primaries * chain.slices // entry.slices
            total.update(sizes)
            if name == table:
                own.update(sizes)
    for shard, needed in own.items():
        limit = view.present[shard.name].memory
        if limit is not None and total[shard] > limit:
            free = max(limit - total[shard] + needed, 0)
            return f"memory on {shard.name} (needs {_mib(needed)}, has {_mib(free)})"
    return None


def _mib(size: int) -> str:
    return f"{size / 2**20:,.1f} MiB"


def _keeps_minimums(
    demands: Mapping[str, Demand],
    before: Mapping[str, tuple[str, ...]],
    after: Mapping[str, tuple[str, ...]],
) -> bool:
    """Return True if admitting a new run leaves every run with the workers that it needs.

    ``before`` and ``after`` list each run's workers. A new run needs its minimum. Any other run needs
    its minimum too, or the number that it had before if that is lower.
    """
    return all(
        len(after[run])
        >= min(demand.minimum, len(before[run]) if run in before else demand.minimum)
        for run, demand in demands.items()
    )


def _count_available(
    demands: Mapping[str, Demand], shares: Mapping[str, tuple[str, ...]], run: str
) -> int:
    """Count the workers that a queued run could get while the other runs keep their minimums."""
    usable = set(demands[run].candidates)
    needed = (
        max(min(demands[other].minimum, len(share)) - len(set(share) - usable), 0)
        for other, share in shares.items()
    )
    return len(usable) - sum(needed)


def _with_shares(
    view: LeaderView,
    cluster_map: ClusterMap,
    demands: Mapping[str, Demand],
    shares: Mapping[str, tuple[str, ...]],
) -> ClusterMap:
    """Return a copy of the cluster map in which each run has the workers in ``shares``.

    The copy keeps the map's revision.
    """
    tasks = Counter(run.task for run in cluster_map.runs.values())
    runs = {}
    for name, run in cluster_map.runs.items():
        spec = view.runs.get(name)
        paused = run.paused if spec is None else _is_paused(view, spec)
        takes_all = tasks[run.task] == 1 and demands[name].maximum is None and not paused
        starved = not shares[name] and bool(demands[name].candidates)
        workers = None if takes_all else shares[name]
        update: dict[str, object] = {"workers": workers, "starved": starved, "paused": paused}
        if spec is not None and spec.tenure != run.tenure:
            update |= {"tenure": spec.tenure, "driver": spec.driver}
        runs[name] = run.model_copy(update=update)
    return cluster_map.model_copy(update={"runs": runs})
