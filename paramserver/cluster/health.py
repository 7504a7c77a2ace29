"""Messages about a cluster's health and its peers' reachability. Kinds 150 to 153."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple, get_args

from pydantic import Field
from typing_extensions import TypedDict

from paramserver.rpc.transfer_times import Transfers
from paramserver.rpc.wire.registry import RequestMessage, message

Size = Annotated[int, Field(ge=0, lt=1 << 63)]
ProblemKind = Literal[
    "coordinator_disconnected",
    "invalid_document",
    "no_leader",
    "unavailable",
    "restore_failed",
    "table_stopped",
    "shard_full",
    "under_replicated",
    "peer_unreachable",
    "checkpoint_failed",
    "slow_link",
]
PROBLEM_KINDS: tuple[ProblemKind, ...] = get_args(ProblemKind)
"""In the order in which problems are listed. The first three make the others less reliable."""


class Problem(TypedDict):
    """Something that an operator should look at.

    Attributes:
        kind: The category, for alerts.
        message: One line that says what is affected, and why.
        peers: The names of the peers that are the cause, if any.
    """

    kind: ProblemKind
    message: str
    peers: list[str]


class RunCheckpoint(TypedDict):
    """What a run would fall back to if it lost all replicas.

    Attributes:
        time: When its last checkpoint was written, or else when its attempt started, in Unix seconds
            on the scheduler's clock.
        saved: False if this attempt has not written a checkpoint yet.
    """

    time: float
    saved: bool


class PrimaryRows(TypedDict):
    """The rows in those slices of a table of which one shard is the primary.

    Attributes:
        slices: The number of these slices.
        rows: The rows of each sparse table, in the order of `TableSpec.sparse_tables`.
        bytes: The memory of each, with its admission counters.
    """

    slices: int
    rows: list[Size]
    bytes: list[Size]


class ShardRows(TypedDict):
    """What a shard with sparse tables holds.

    Attributes:
        used: The bytes of all its replicas, including dense ones.
        limit: Its ``cluster.shard_memory``, beyond which it refuses new rows.
        tables: Its primary slices with rows, by table.
    """

    used: Size
    limit: Size
    tables: dict[str, PrimaryRows]


class PeerHealth(NamedTuple):
    """What only one peer knows about the cluster's health; it tells the leader when it is probed.

    Attributes:
        unreachable: The addresses that it keeps failing to connect to.
        problems: The problems of the slices and schedulers that it serves.
        checkpoints: The checkpoint of each run whose scheduler it serves.
        owns_cluster: True for a driver that started the cluster for its own run.
        rows: Set by a shard that holds slices with sparse tables.
        transfers: How long its recent transfers to each host took.
    """

    unreachable: list[str]
    problems: list[Problem]
    checkpoints: dict[str, RunCheckpoint]
    owns_cluster: bool = False
    rows: ShardRows | None = None
    transfers: tuple[Transfers, ...] = ()


@message(151)
class GetHealthReply:
    """Reply to `GetHealth`.

    Attributes:
        problems: The most serious first; none if the cluster is healthy.
        rows: What each shard with sparse tables held a few seconds ago, by name.
    """

    problems: list[Problem]
    rows: dict[str, ShardRows]


@message(150)
class GetHealth(RequestMessage[GetHealthReply]):
    """Ask any peer for the cluster's problems, and for the sizes of its sparse tables."""


@message(153)
class DialBackReply:
    """Reply to `DialBack`.

    Attributes:
        address: The address that the peer dialed.
        connected: True if the requester itself accepted the connection.
        resolves: What the request's ``host`` resolves to on the peer: the "same" IP address as in
            ``address``, only "other" ones, or "nothing".
    """

    address: str
    connected: bool
    resolves: Literal["same", "other", "nothing"]


@message(152)
class DialBack(RequestMessage[DialBackReply]):
    """Ask a peer to connect to ``port`` at the IP address that this request comes from.

    ``host`` is the name that the requester would advertise. It is looked up, but never dialed.
    """

    port: Annotated[int, Field(gt=0, lt=1 << 16)]
    host: Annotated[str, Field(max_length=255)]
