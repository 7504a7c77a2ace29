"""The status document, a typed snapshot of a cluster from which all other forms are rendered.

A peer serves it as JSON and as the source of its page, and ``paramserver status --json`` prints it.
`paramserver.monitor.status.text` and `paramserver.monitor.status.metrics` render the same document.
JSON cannot represent NaN or infinity, so these are null there; metrics preserve them.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import TypedDict

from paramserver.cluster import ClusterMap
from paramserver.cluster.messages import CoordinatorDocument, GetHealthReply, Problem, ShardRows
from paramserver.coordination import Member, MemberInfo
from paramserver.monitor.events.membership import ClusterEvent
from paramserver.monitor.health.assessment import degrading, merge_problems, worker_problems
from paramserver.monitor.health.row_usage import SparseTableDocument, describe_rows
from paramserver.monitor.status.overview import Overview, RunFacts, summarize_run
from paramserver.monitor.status.request_meter import RequestsDocument
from paramserver.scheduler import RunDocument

VERSION = 4
"""The version of the document; it increases when a key is removed or changes its meaning."""


class CheckpointAge(TypedDict):
    """The last checkpoint of a run.

    Attributes:
        age: The seconds since then, or else since the run's current attempt started.
        saved: False if this attempt has no checkpoint yet.
    """

    age: float
    saved: bool


class HealthDocument(TypedDict):
    """The cluster's health.

    Attributes:
        state: "ok" or "degraded"; "not ready" while the peer starts; "ended" on a driver whose run is
            over, which describes no cluster.
        problems: The cluster's problems, the most serious first.
        checkpoints: The checkpoint of each active run, by name.
    """

    state: str
    problems: list[Problem]
    checkpoints: dict[str, CheckpointAge]


class PeerSlices(TypedDict):
    """What a shard holds of a table.

    Attributes:
        slices: The number of slices of which it is the primary.
        backups: The number of those of which it is a backup.
    """

    name: str
    address: str
    slices: int
    backups: int


class TableDocument(TypedDict):
    """The status of one table.

    The keys after ``local_slices`` are None unless the peer that reports is a primary of the table.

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
        updates: The most updates that any slice has had; None if no primary has been asked or answers.
        local_slices: The number of slices of which this peer is the primary.
        step: The BSP step of those slices.
        applied: The requests that have updated those slices. A large push takes several.
        duplicate: The requests that were acknowledged again without being applied.
        rejected: The requests that were rejected.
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
    updates: int | None
    local_slices: int
    step: int | None
    applied: int | None
    duplicate: int | None
    rejected: int | None
    staleness: dict[str, float] | None
    stopped: str | None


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
        scheduler: The name of the peer that serves it.
        workers: The names of the workers that are allotted to it.
        reducers: For a script, the names of the peers that add up its gradients.
        waits_for: What the run is waiting for. It is set while other runs occupy all workers that this
            run could use, and while this run is paused because it has no driver.
        state: The scheduler's status of the run, unless it does not answer.
        overview: What follows from all that.
    """

    name: str
    attempt: int
    task: str
    scheduler: str
    workers: list[str]
    reducers: list[str]
    waits_for: str | None
    state: RunDocument | None
    overview: Overview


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
        replication: A shard's "sent_bytes", "replayed_updates" and "mismatched_updates".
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


class Status(TypedDict):
    """The status document. Every peer, and ``paramserver status --json``, has all its keys.

    Attributes:
        version: It increases when a key is removed or changes its meaning.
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
        peer: The peer that reports; None for the command, and on a driver whose run is over.
        coordinator: The session of that peer, or of the one that the command has asked, if it has one.
        events: The latest changes of the members and the leader that this peer has seen, the oldest
            first. A driver follows them only during its run.
        run: The status of a run that this peer drives or serves, or else of the first by name.
        last_run: Between runs, the final status of the previous one.
        overview: The state of ``run``, or else of ``last_run``, also if their status is not known.
    """

    version: int
    cluster: str
    cluster_id: str | None
    time: float
    health: HealthDocument
    members: dict[str, MemberInfo]
    map: MapDocument
    shard_memory: dict[str, dict[str, int]]
    runs: list[ListedRun]
    queue: list[ListedQueuedRun]
    peer: PeerDocument | None
    coordinator: CoordinatorDocument | None
    events: list[ClusterEvent]
    run: RunDocument | None
    last_run: RunDocument | None
    overview: Overview | None


def describe_cluster(
    name: str,
    cluster_map: ClusterMap,
    members: Collection[MemberInfo],
    health: GetHealthReply,
    runs: Collection[RunFacts] = (),
    shown: RunFacts | None = None,
) -> Status:
    """Build the status document, to which a peer adds entries about itself.

    ``runs`` is what is known about the active runs, and ``shown`` becomes the document's ``run``.
    """
    now = time.time()
    checkpoints = {
        run: CheckpointAge(age=max(now - checkpoint["time"], 0.0), saved=checkpoint["saved"])
        for run, checkpoint in health.checkpoints.items()
    }
    listed = _list_runs(cluster_map, members, {facts.name: facts for facts in runs})
    problems = _current_problems(health.problems, cluster_map, listed)
    state = "degraded" if degrading(problems) else "ok"
    return {
        "version": VERSION,
        "cluster": name,
        "cluster_id": cluster_map.cluster_id,
        "time": now,
        "health": {"state": state, "problems": problems, "checkpoints": checkpoints},
        "members": {one.name: one for one in sorted(members, key=lambda member: member.name)},
        "map": {
            "revision": cluster_map.revision,
            "tables": describe_tables(cluster_map, health.rows),
        },
        "shard_memory": {
            shard: {"used": report["used"], "limit": report["limit"]}
            for shard, report in sorted(health.rows.items())
        },
        "runs": listed,
        "queue": [{"name": run.name, "waits_for": run.waits_for} for run in cluster_map.queue],
        "peer": None,
        "coordinator": health.coordinator,
        "events": [],
        "run": shown.current_document() if shown is not None else None,
        "last_run": None,
        "overview": _overview(shown, cluster_map) if shown is not None else None,
    }


def describe_ending(cluster: str, run: RunFacts) -> Status:
    """Build the status document of a driver whose run is over, and whose peers are shutting down."""
    status = describe_cluster(cluster, ClusterMap(), [], GetHealthReply([], {}, {}), shown=run)
    status["health"]["state"] = "ended"
    return status


def _current_problems(
    reported: list[Problem], cluster_map: ClusterMap, runs: list[ListedRun]
) -> list[Problem]:
    """Return the problems, with those that follow from ``runs`` in place of the leader's older ones."""
    states = [run["state"] for run in runs if run["state"] is not None]
    if len(states) == len(runs):
        reported = [problem for problem in reported if problem["kind"] != "no_workers"]
    if not runs and not cluster_map.queue:
        reported = [problem for problem in reported if problem["kind"] != "driver_gone"]
    return merge_problems(reported, *(worker_problems(state, cluster_map) for state in states))


def _overview(facts: RunFacts, cluster_map: ClusterMap) -> Overview:
    entry = cluster_map.runs.get(facts.name)
    withheld = entry.waits_for if entry is not None else None
    return summarize_run(replace(facts, waits_for=facts.waits_for or withheld))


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
            "updates": None,
            "local_slices": 0,
            "step": None,
            "applied": None,
            "duplicate": None,
            "rejected": None,
            "staleness": None,
            "stopped": None,
        }
    return documents


def _list_runs(
    cluster_map: ClusterMap, members: Collection[MemberInfo], facts: Mapping[str, RunFacts]
) -> list[ListedRun]:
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
            state=facts[run.name].document if run.name in facts else None,
            overview=_overview(facts.get(run.name, RunFacts(run.name)), cluster_map),
        )
        for run in cluster_map.runs.values()
    ]
