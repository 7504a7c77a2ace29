"""Messages that every peer serves: cluster map, tables and probes. Kinds 128 to 159."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from paramserver.wire.registry import RequestMessage, message


@message(129)
class GetMapReply:
    """Reply to `GetMap`: a serialized `paramserver.cluster.map.ClusterMap`, or None if not newer."""

    document: dict[str, object] | None


@message(128)
class GetMap(RequestMessage[GetMapReply]):
    """Long poll, for at most ``wait`` seconds, for a cluster map with a serial above ``after``."""

    after: int
    wait: float


@message(131)
class TablesChanged:
    """Reply to `CreateTable` and `DropTable`: the change is in the cluster map ``serial``."""

    serial: int


@message(130)
class CreateTable(RequestMessage[TablesChanged]):
    """Ask the leader to create a table; any peer forwards the request to the leader.

    With ``exist_ok``, an existing table with the same name and spec is accepted. ``creation`` is a
    random idempotency token, by which the leader recognizes a retry.
    """

    name: str
    spec: dict[str, object]
    exist_ok: bool = True
    creation: Annotated[int, Field(ge=0, lt=1 << 32)] = 0


@message(133)
class ProbeReply:
    """Reply to `Probe`: the identity of the responding peer."""

    name: str
    incarnation: int


@message(132)
class Probe(RequestMessage[ProbeReply]):
    """Check whether a peer is alive."""


@message(134)
class DropTable(RequestMessage[TablesChanged]):
    """Ask the leader to drop a table; any peer forwards the request to the leader.

    ``attempt`` comes from the table's entry in the cluster map, so a retry never drops a newer
    table of the same name.
    """

    name: str
    attempt: int
