"""Messages that any peer serves: cluster map, tables, health, probes, draining."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple, TypedDict, get_args

from pydantic import Field

from paramserver.config import FOLDER_PATTERN, MAX_LAYOUT_BYTES
from paramserver.rpc import Count, Done, RequestMessage, Seconds, message

Folder = Annotated[str, Field(pattern=FOLDER_PATTERN)]
"""One component of a path in the storage."""
RandomId = Annotated[str, Field(pattern=r"^[0-9a-f]{0,32}$")]
"""The ID of a cluster or of a timeline."""


class MapVersion(NamedTuple):
    """Identifies a cluster map. Revisions are ordered only among maps that descend from each other."""

    timeline: RandomId = ""
    revision: int = 0


class LayoutRef(NamedTuple):
    """Stands for the names, shapes and dtypes of a table's arrays; see `paramserver.cluster.layouts`.

    Attributes:
        digest: The hash of their JSON.
        size: Its length in bytes.
        elements: The number of elements in the arrays.
    """

    digest: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
    size: Annotated[int, Field(gt=0, le=MAX_LAYOUT_BYTES)]
    elements: Count


@message(1000)
class GetMapReply:
    """Reply to `GetMap`: a serialized `ClusterMap`, or None if there is no newer map."""

    document: dict[str, object] | None


@message(1001)
class GetMap(RequestMessage[GetMapReply]):
    """Ask a peer for its cluster map, waiting up to ``wait`` seconds for one newer than ``after``.

    The reply may be a map of another timeline, which is not necessarily newer. The caller must check
    that with `ClusterMap.has_seen`.
    """

    after: MapVersion
    wait: Seconds


@message(1003)
class OfferMap(RequestMessage[Done]):
    """Send a shard a serialized `ClusterMap` directly, in case the coordinator cannot deliver it.

    The peer replies once it has that map or a newer one.
    """

    document: dict[str, object]


@message(1004)
class TablesChanged:
    """Reply to a request such as `CreateTable`: the version of a map that includes the change."""

    version: MapVersion


@message(1005)
class CreateTable(RequestMessage[TablesChanged]):
    """Create a table. Any peer forwards this request to the leader. Body: `SplitSpec.layout`.

    Attributes:
        name: The table name.
        spec: A serialized `SplitSpec.spec`.
        exist_ok: Accept an existing table with the same spec.
        creation: A random idempotency token, by which the leader recognizes retries.
        cluster_id: The ID of the cluster that the client has been using, if it knows one.
        any_rate: With ``exist_ok``, accept an existing table whatever its learning rate.
    """

    name: str
    spec: dict[str, object]
    exist_ok: bool = True
    creation: Annotated[int, Field(ge=0, lt=1 << 32)] = 0
    cluster_id: RandomId | None = None
    any_rate: bool = False


Size = Annotated[int, Field(ge=0, lt=1 << 63)]

ProblemKind = Literal[
    "peer_refused",
    "coordinator_disconnected",
    "invalid_document",
    "no_leader",
    "unavailable",
    "storage_unavailable",
    "restore_failed",
    "table_stopped",
    "shard_full",
    "driver_gone",
    "no_workers",
    "under_replicated",
    "peer_unreachable",
    "no_progress",
    "checkpoint_failed",
    "slow_link",
    "idle_gpu",
    "replay_mismatch",
    "replicas_differ",
    "lone_host",
]

PROBLEM_KINDS: tuple[ProblemKind, ...] = get_args(ProblemKind)
"""The kinds in the order in which problems are listed. While a problem of one of the first four kinds
lasts, the reports of other problems may be out of date.
"""


class Problem(TypedDict):
    """A condition of the cluster that needs an operator's attention.

    Attributes:
        kind: The category, for alerts.
        message: One line that says what is affected, and why.
        peers: The names of the peers that are the cause, if any.
    """

    kind: ProblemKind
    message: str
    peers: list[str]


class RunCheckpoint(TypedDict):
    """The time of a run's last checkpoint, to which it would go back if it lost a slice.

    Attributes:
        time: When the last checkpoint was written, in Unix seconds on the scheduler's clock. Without a
            checkpoint, it is the start of the run's attempt.
        saved: False if this attempt has not written a checkpoint yet.
    """

    time: float
    saved: bool


class PrimaryRows(TypedDict):
    """The sizes of the sparse tables in the slices of one table that a shard is the primary of.

    Attributes:
        slices: The number of these slices.
        rows: The number of rows of each sparse table, in the order of `TableSpec.sparse_tables`.
        bytes: The memory that each sparse table uses, including its admission counters.
    """

    slices: int
    rows: list[Size]
    bytes: list[Size]


class ShardRows(TypedDict):
    """The memory use and the row counts of a shard that holds sparse tables.

    Attributes:
        used: The bytes of all its replicas, including dense ones.
        limit: Its ``cluster.shard_memory``, beyond which it refuses new rows.
        tables: For each table, the sizes of the sparse tables in the slices that this shard is the
            primary of.
    """

    used: Size
    limit: Size
    tables: dict[str, PrimaryRows]


class LinkUsage(NamedTuple):
    """The speed of a host's link, and how much a peer uses it.

    Attributes:
        rate: The bytes per second that the link can carry in its slower direction.
        round_trip: The seconds of a round trip.
        traffic: The bytes per second that the peer has recently sent.
    """

    rate: float
    round_trip: Seconds
    traffic: float


class PeerHealth(NamedTuple):
    """One peer's observations about the cluster's health, which it sends in reply to a probe.

    Attributes:
        unreachable: The addresses that it keeps failing to connect to.
        problems: The problems of the slices and schedulers that it serves.
        checkpoints: The checkpoint of each run whose scheduler it serves.
        accepts_few_shards: True if this peer started the cluster, and does not require a shard for
            each replica: it is a run's driver, or its ``cluster.replicas`` is not set.
        rows: Set by a shard that holds slices with sparse tables.
        link: Set by the peer that measures its host's link.
        replicas: Its ``cluster.replicas``, if it may become the leader or its user has set the key.
    """

    unreachable: list[str]
    problems: list[Problem]
    checkpoints: dict[str, RunCheckpoint]
    accepts_few_shards: bool = False
    rows: ShardRows | None = None
    link: LinkUsage | None = None
    replicas: int | None = None


class CoordinatorDocument(TypedDict):
    """A peer's session with the coordinator.

    Attributes:
        kind: "embedded" or "zookeeper".
        hosted_by: The peer's own name if it hosts the embedded coordinator, or else None.
        leader: The leader's name, if there is one.
        faults: The errors of invalid documents in the coordinator, by path.
    """

    kind: str
    host: str
    hosted_by: str | None
    state: str
    session: str
    lag: float | None
    leader: str | None
    term: list[int] | None
    is_leader: bool
    faults: dict[str, str]


@message(1006)
class GetHealthReply:
    """Reply to `GetHealth`.

    Attributes:
        problems: The cluster's problems, the most serious first.
        checkpoints: The checkpoint of each active run whose scheduler has reported one, by name.
        rows: The memory use and row counts of each shard that has sparse tables, by the shard's name.
            They are a few seconds old.
        coordinator: The answering peer's session, or None while that peer starts.
        members: The fields of each `MemberInfo` that the peer knows. Unlike the coordinator's own
            list, they are available during an outage of the coordinator.
    """

    problems: list[Problem]
    checkpoints: dict[str, RunCheckpoint]
    rows: dict[str, ShardRows]
    coordinator: CoordinatorDocument | None = None
    members: tuple[dict[str, object], ...] = ()


@message(1007)
class GetHealth(RequestMessage[GetHealthReply]):
    """Ask any peer for the cluster's problems, and for the sizes of its sparse tables."""


@message(1008)
class ProbeReply:
    """Reply to `Probe`: the responding peer's identity, cluster map and health.

    Attributes:
        name: The peer's name.
        incarnation: The peer's incarnation.
        map_version: The version of its cached map.
        health: What it knows about the cluster's health.
    """

    name: str
    incarnation: int
    map_version: MapVersion
    health: PeerHealth


@message(1009)
class Probe(RequestMessage[ProbeReply]):
    """Check that a peer is alive."""


@message(1010)
class DropTable(RequestMessage[TablesChanged]):
    """Drop a table. Any peer forwards this request to the leader.

    ``attempt`` must match the table's map entry, so a retry never drops a recreated table. A leader
    that has not seen the map ``changed``, in which the table last changed, does not know whether the
    table still exists, and replies with `NotReady`.
    """

    name: str
    attempt: int
    changed: MapVersion = MapVersion()


@message(1011)
class DrainStatus:
    """Reply to `DrainPeer`: the slices and the work that the peer has not handed over yet.

    Attributes:
        slices: The number of slices of which it is a replica.
        schedulers: The number of schedulers of which it is a replica.
        working: True until its worker has left the run.
        receivers: The addresses of the shards that are catching up to replace it.
        hosts_coordinator: True if the peer hosts the coordinator, so the cluster needs it even after it
            has drained.
    """

    slices: int
    schedulers: int
    working: bool
    receivers: list[str]
    hosts_coordinator: bool


@message(1012)
class DrainPeer(RequestMessage[DrainStatus]):
    """Ask a peer to give up its slices and its work, so that it can leave the cluster.

    ``name`` and ``incarnation`` must be those of the receiving peer. The request is idempotent, and the
    sender repeats it to follow the progress.
    """

    name: str
    incarnation: int


class CleanShutdown(NamedTuple):
    """The state in which a versioned table was paused and saved, because its shards were stopping.

    Attributes:
        attempt: The table's attempt until then.
        version: The number of its newest version.
        writer: The fencing token of its last writer.
    """

    attempt: Count
    version: Count
    writer: Annotated[int, Field(ge=0, lt=1 << 63)]


class StoredTable(NamedTuple):
    """A table that can be restored.

    Attributes:
        name: The table's name.
        folder: Its folder in the storage.
        segment: The highest known segment number of its checkpoint log.
        manifest: The name of its newest manifest.
        time: When that checkpoint was taken, in Unix seconds.
        shards: The number of shards that held the table then.
        spec: A serialized `SplitSpec.spec`.
        shutdowns: Those of the manifest.
        layout: Its `SplitSpec.ref`.
    """

    name: str
    folder: Folder
    segment: Count
    manifest: str
    time: Seconds
    shards: Count
    spec: dict[str, object]
    shutdowns: tuple[CleanShutdown, ...] = ()
    layout: LayoutRef | None = None


@message(1013)
class AwaitRestore(RequestMessage[TablesChanged]):
    """Ask any peer whether the durable tables have been restored from ``cluster.storage``.

    The reply has the version of a cluster map that contains them all. Until the leader has restored
    them, the request fails with `NotReady`.
    """


@message(1014)
class SetSpareHosts(RequestMessage[TablesChanged]):
    """Ask the leader to keep a run's replicas and reducers off some hosts, and to use all others.

    Attributes:
        run: The run's name.
        attempt: Its attempt.
        scheduler: The name of the sender, which must be the primary of the run's scheduler.
        incarnation: The sender's incarnation.
        hosts: See `RunEntry.spare_hosts`.
        hosts_in_use: See `RunEntry.hosts_in_use`.
    """

    run: str
    attempt: int
    scheduler: str
    incarnation: int
    hosts: list[str]
    hosts_in_use: Size


@message(1015)
class StoreLayout(RequestMessage[Done]):
    """Give a shard the layout of a table that the next map after ``base`` may add. Body: the layout."""

    base: MapVersion


@message(1016)
class GetLayout(RequestMessage[Done]):
    """Ask a replica of a table for the layout with this ``digest``. The reply's body is the layout."""

    table: str
    digest: Annotated[str, Field(max_length=32)]
