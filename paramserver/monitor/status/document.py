"""The status document, a typed snapshot of a cluster from which all other forms are rendered.

A peer serves it as JSON and as the source of its page, and ``paramserver status --json`` prints it.
`paramserver.monitor.status.text` and `paramserver.monitor.status.metrics` render the same document.
JSON cannot represent NaN or infinity, so these are null there; metrics preserve them.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NotRequired, Required, TypedDict

from paramserver.cluster import ClusterMap, Member, MemberInfo
from paramserver.cluster.messages import CoordinatorDocument, GetHealthReply, Problem, ShardRows
from paramserver.monitor.events.membership import ClusterEvent
from paramserver.monitor.health.assessment import degrading
from paramserver.monitor.health.row_usage import SparseTableDocument, describe_rows
from paramserver.monitor.status.request_meter import RequestsDocument
from paramserver.scheduler import RunDocument

VERSION = 3
"""The version of the document; it increases when a key is removed or changes its meaning."""


class CheckpointAge(TypedDict):
    """The ``age`` of a run's last checkpoint, in seconds.

    If no checkpoint has been ``saved``, it is the time since the run's current attempt started.
    """

    age: float
    saved: bool


class HealthDocument(TypedDict):
    """The cluster's health.

    Attributes:
        state: "ok" or "degraded"; "not ready" while the peer starts.
        problems: The cluster's problems, the most serious first.
        checkpoints: The checkpoint of each active run, by name.
    """

    state: str
    problems: list[Problem]
    checkpoints: dict[str, CheckpointAge]


class PeerSlices(TypedDict):
    """The number of a table's slices for which a peer is the primary (``slices``) or a backup."""

    name: str
    address: str
    slices: int
    backups: int


class TableDocument(TypedDict):
    """The status of one table.

    ``local_slices`` and the keys after it describe only the slices of the peer that reports.

    Attributes:
        run: The run that the table belongs to, or None for a client's table.
        size: The number of 4-byte words that hold the dense values; 0 in a sparse table.
        elements: The number of dense values. It differs from ``size`` only in a versioned table.
        optimizer: The name of the shards' optimizer, or "versioned" for a table that has none.
        rows: The sparse tables by name.
        slices: The number of slices.
        replicas: The smallest number of replicas of any slice.
        target_replicas: The configured number of replicas.
        checkpoint_age: For a durable table, the seconds since the storage was last known to have all
            acknowledged pushes, or since the table's creation. Otherwise None.
        peers: The peers that store the slices.
        local_slices: The number of slices of which this peer is the primary.
        step: The BSP step of those slices.
        applied: The number of updates that were applied to those slices.
        duplicate: The updates that were acknowledged again without being applied.
        rejected: The updates that were rejected.
        staleness: The "mean" and "max" number of updates between a pull and the next push.
        stopped: Why the table accepts no more updates, or None.
    """

    run: str | None
    size: int
    elements: int
    optimizer: str
    rows: dict[str, SparseTableDocument]
    slices: int
    replicas: int
    target_replicas: int
    checkpoint_age: float | None
    peers: list[PeerSlices]
    local_slices: NotRequired[int]
    step: NotRequired[int]
    applied: NotRequired[int]
    duplicate: NotRequired[int]
    rejected: NotRequired[int]
    staleness: NotRequired[dict[str, float]]
    stopped: NotRequired[str | None]


class MapDocument(TypedDict):
    """The cluster map's ``revision``, and its ``tables`` by name."""

    revision: int
    tables: dict[str, TableDocument]


class ListedRun(TypedDict):
    """An active run.

    Attributes:
        name: The run's name.
        attempt: Its current attempt.
        task: Its kind of task.
        scheduler: The name of the peer that serves it, whose status document has its progress.
        workers: The names of the workers that are allotted to it.
        reducers: For a script, the names of the peers that add up its gradients.
        waits_for: What the run is waiting for. It is set while other runs occupy all workers that this
            run could use, and while this run is paused because it has no driver.
        state: The run's progress. Only ``paramserver status`` asks the scheduler for it.
        error: Why ``state`` could not be fetched from the scheduler.
    """

    name: str
    attempt: int
    task: str
    scheduler: str
    workers: list[str]
    reducers: list[str]
    waits_for: str | None
    state: NotRequired[RunDocument | None]
    error: NotRequired[str]


class ListedQueuedRun(TypedDict):
    """A queued run: its ``name``, and what it ``waits_for``, such as "2 workers, has 1"."""

    name: str
    waits_for: str


class PeerDocument(TypedDict):
    """The peer that reports.

    Attributes:
        uptime: The seconds since it started.
        sent: The "frames" and "bytes" that it has sent to other processes.
        received: The "bytes" that it has received from them.
        pulls: The requests for weights or rows that it has answered.
        requests: The durations of the requests that it has answered, by their kind.
        draining: True once it has been told to give up its slices and its work.
        drained: True if it is draining, and holds no replica of a slice or a scheduler.
        replication: A shard's `paramserver.shard.replication.replicator.ReplicationCounters`.
    """

    name: str
    incarnation: int
    roles: list[str]
    address: str
    device: str | None
    uptime: float
    pid: int
    sent: dict[str, int]
    received: dict[str, int]
    pulls: int
    requests: dict[str, RequestsDocument]
    draining: bool
    drained: bool
    replication: dict[str, int]


class Status(TypedDict, total=False):
    """The status document.

    `describe_cluster` sets all keys up to ``queue``, which are the same for every observer. A peer
    adds the others. A driver whose cluster has ended has only ``version``, ``cluster`` and ``run``.

    Attributes:
        version: See `VERSION`.
        cluster: The cluster's name.
        cluster_id: Its ID, or None if it has none yet, because it has never had a table.
        time: When the document was built, in Unix seconds.
        health: The cluster's problems and checkpoints.
        members: The peers by name.
        map: The tables.
        shard_memory: The bytes that each shard with sparse tables has "used", and its "limit". Like
            the sizes of sparse tables, they are some seconds old.
        runs: The active runs, the oldest first.
        queue: The runs that wait to start, in order.
        peer: The peer that reports.
        coordinator: That peer's session with the coordinator. It is missing until the peer has
            connected.
        events: The latest changes of the members and the leader that this peer has seen, the oldest
            first. A driver follows them only during its run.
        run: A run that this peer drives or serves, or else the first by name; None without a run. On
            the scheduler's peer and on the driver it is a `RunDocument`. Other peers have only "run"
            (the name) and "at" (the scheduler's peer). The driver adds "output", the run directory,
            and has only "waits_for" until the run starts.
        last_run: Between runs, the final ``run`` of the previous one, plus "ended" in Unix seconds.
    """

    version: Required[int]
    cluster: Required[str]
    cluster_id: str | None
    time: float
    health: HealthDocument
    members: dict[str, MemberInfo]
    map: MapDocument
    shard_memory: dict[str, dict[str, int]]
    runs: list[ListedRun]
    queue: list[ListedQueuedRun]
    peer: PeerDocument
    coordinator: CoordinatorDocument
    events: list[ClusterEvent]
    run: Mapping[str, object] | None
    last_run: Mapping[str, object] | None


def describe_cluster(
    name: str, cluster_map: ClusterMap, members: Collection[MemberInfo], health: GetHealthReply
) -> Status:
    """Build the cluster-wide part of the status document. A peer adds entries about itself."""
    now = time.time()
    checkpoints = {
        run: CheckpointAge(age=max(now - checkpoint["time"], 0.0), saved=checkpoint["saved"])
        for run, checkpoint in health.checkpoints.items()
    }
    state = "degraded" if degrading(health.problems) else "ok"
    return {
        "version": VERSION,
        "cluster": name,
        "cluster_id": cluster_map.cluster_id,
        "time": now,
        "health": {"state": state, "problems": health.problems, "checkpoints": checkpoints},
        "members": {one.name: one for one in sorted(members, key=lambda member: member.name)},
        "map": {
            "revision": cluster_map.revision,
            "tables": describe_tables(cluster_map, health.rows),
        },
        "shard_memory": {
            shard: {"used": report["used"], "limit": report["limit"]}
            for shard, report in sorted(health.rows.items())
        },
        "runs": _list_runs(cluster_map, members),
        "queue": [{"name": run.name, "waits_for": run.waits_for} for run in cluster_map.queue],
    }


def describe_tables(
    cluster_map: ClusterMap, rows: Mapping[str, ShardRows]
) -> dict[str, TableDocument]:
    """Return the status document's entry for each table in the cluster map, by table name.

    ``rows`` holds the shards' reports of the sizes of their sparse tables.
    """
    documents: dict[str, TableDocument] = {}
    for name, entry in sorted(cluster_map.tables.items()):
        served: Counter[Member] = Counter()
        backups: Counter[Member] = Counter()
        for block in entry.blocks:
            primary, *others = (cluster_map.members[number] for number in block.chain)
            served[primary] += block.slices
            backups.update(dict.fromkeys(others, block.slices))
        spec = entry.spec
        optimizer = (spec if spec.size else spec.sparse_tables[0][1]).optimizer
        run = cluster_map.run_of(name)
        documents[name] = {
            "run": run.name if run is not None else None,
            "size": spec.size,
            "elements": entry.elements,
            "optimizer": "versioned" if spec.is_versioned else optimizer.name,
            "rows": describe_rows(cluster_map, name, rows),
            "slices": entry.slices,
            "replicas": min(len(chain.members) for chain in cluster_map.chains_of(name)),
            "target_replicas": entry.replicas,
            "checkpoint_age": entry.storage.age(time.time()) if entry.storage else None,
            "peers": [
                PeerSlices(
                    name=peer.name, address=peer.address, slices=served[peer], backups=backups[peer]
                )
                for peer in served | backups
            ],
        }
    return documents


def _list_runs(cluster_map: ClusterMap, members: Collection[MemberInfo]) -> list[ListedRun]:
    """Return the active runs, the oldest first."""
    return [
        ListedRun(
            name=run.name,
            attempt=run.attempt,
            task=run.task,
            scheduler=cluster_map.scheduler_chain(run.name).members[0].name,
            workers=sorted(
                run.workers
                if run.workers is not None
                else (member.name for member in members if member.serves(run.name, run.task))
            ),
            reducers=sorted(peer.name for peer in cluster_map.reducers(run.name)),
            waits_for=run.waits_for,
        )
        for run in cluster_map.runs.values()
    ]
