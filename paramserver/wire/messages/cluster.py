"""Messages that any peer answers: the map, tables, signs of life. Kinds 128 to 159."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from paramserver.wire.registry import RequestMessage, message


@message(129)
class GetMapReply:
    """Answer to `GetMap`: see `paramserver.cluster.map.ClusterMap`; None if there is no newer map."""

    document: dict[str, object] | None


@message(128)
class GetMap(RequestMessage[GetMapReply]):
    """Ask for the map: once its serial is beyond ``after``, but after ``wait`` seconds at most."""

    after: int
    wait: float


@message(131)
class TablesChanged:
    """Answer to `CreateTable` and `DropTable`: done in the map of this serial."""

    serial: int


@message(130)
class CreateTable(RequestMessage[TablesChanged]):
    """Ask the leader for a table; any peer passes it on to the leader.

    If there is one of that name, it will do if ``exist_ok`` and if it is the same. ``creation`` is
    drawn at random for each creation, so a repeat of the request is known for what it is.
    """

    name: str
    spec: dict[str, object]
    exist_ok: bool = True
    creation: Annotated[int, Field(ge=0, lt=1 << 32)] = 0


@message(133)
class ProbeReply:
    """Answer to `Probe`."""

    name: str
    incarnation: int


@message(132)
class Probe(RequestMessage[ProbeReply]):
    """Ask a peer for a sign of life."""


@message(134)
class DropTable(RequestMessage[TablesChanged]):
    """Ask the leader to drop a table; any peer passes it on to the leader.

    ``attempt`` is that of the table's entry in the map, so a repeat never drops a later table.
    """

    name: str
    attempt: int
