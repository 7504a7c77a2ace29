"""Messages with which ``paramserver doctor`` tests a cluster."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from paramserver.rpc import Done, Fingerprints, RequestMessage, message

MAX_REPLY_BYTES = 16 << 20


@message(6001)
class BytesRequest(RequestMessage[Done]):
    """Request a reply body of ``size`` bytes. The request's own body is discarded."""

    size: Annotated[int, Field(ge=0)]


@message(6002)
class DialBackReply:
    """Reply to `DialBack`.

    Attributes:
        address: The address that the peer dialed.
        connected: True if the requester itself accepted the connection.
        resolves: How the peer resolves the request's ``host``. It is "same" if the name resolves to the
            IP address in ``address``, "other" if it resolves only to other addresses, and "nothing" if
            it does not resolve.
    """

    address: str
    connected: bool
    resolves: Literal["same", "other", "nothing"]


@message(6003)
class DialBack(RequestMessage[DialBackReply]):
    """Ask a peer to connect to ``port`` at the IP address that this request comes from.

    ``host`` is the name that the requester would advertise. It is looked up, but never dialed.
    """

    port: Annotated[int, Field(gt=0, lt=1 << 16)]
    host: Annotated[str, Field(max_length=255)]


@message(6004)
class GetFingerprintsReply:
    """Reply to `GetFingerprints`.

    Attributes:
        own: The fingerprints of the peer's secrets.
        clients: The name of each process that is connected to the peer, and its fingerprints.
        problem: Why the peer ignores its secret file; empty if it does not.
    """

    own: Fingerprints
    clients: list[tuple[str, Fingerprints]]
    problem: str


@message(6005)
class GetFingerprints(RequestMessage[GetFingerprintsReply]):
    """Ask a peer which secrets it and the processes that are connected to it hold."""
