"""Every error that this package raises.

    ParamserverError                   exit 1   the run failed
    ├── UserError                      exit 2   the user's input is wrong
    │   ├── ConfigurationError
    │   ├── BadCheckpoint
    │   └── ClientClosed
    ├── NotReady                       exit 3   the machine or the cluster is not ready
    │   ├── AddressInUse
    │   ├── VersionMismatch
    │   ├── AuthenticationFailed
    │   └── OutOfMemory
    ├── TryAgain                       exit 75  the input is right: start again
    │   ├── Evicted
    │   │   └── Barred
    │   └── SlicesLost
    ├── ProtocolError                           the other side broke the protocol
    │   ├── BadFrame
    │   ├── TooLarge
    │   └── BadMessage
    ├── RequestFailed                           one request got no answer
    │   ├── DeadlineExceeded
    │   ├── ConnectionLost
    │   └── Unreachable
    ├── Refused                                 one request was refused
    │   ├── Moved
    │   ├── NonFinite
    │   ├── Quarantined
    │   ├── StaleSequence
    │   ├── WrongAttempt
    │   ├── TableExists
    │   ├── UnknownTable
    │   ├── Fenced
    │   └── Unsupported
    └── StoreError                              the coordination store refused or failed
        ├── Unreadable
        ├── NoNode
        ├── NodeExists
        ├── BadVersion
        ├── NotEmpty
        ├── Forbidden
        ├── ValueTooLarge
        ├── Unavailable
        ├── OutcomeUnknown
        └── SessionExpired

An error crosses the wire as its ``code`` (the class's name), its text and its ``detail`` (a small
map). The other side raises it again as the same class: see `from_wire`.
"""

from __future__ import annotations

from typing import Any, ClassVar, Self


class ParamserverError(Exception):
    """The root of all errors. The text says what failed, which peer or shard, and what to do."""

    exit_code: ClassVar[int] = 1
    kinds: ClassVar[dict[str, type[ParamserverError]]] = {}
    """All classes of errors by their names, as they cross the wire."""

    def __init_subclass__(cls) -> None:
        ParamserverError.kinds[cls.__name__] = cls

    def __init__(self, text: str, /, **detail: Any) -> None:
        super().__init__(text)
        self.text = text
        self.detail = detail

    def __str__(self) -> str:
        return self.text

    def copy(self) -> Self:
        """Return the same error anew. One that was raised keeps all that its callers had at hand."""
        return type(self)(self.text, **self.detail)


class UserError(ParamserverError):
    """The user's input is wrong: arguments, configuration, data or checkpoint."""

    exit_code = 2


class ConfigurationError(UserError):
    """A configuration key or value is wrong."""


class BadCheckpoint(UserError):
    """A checkpoint is damaged, incomplete, or of another run."""


class ClientClosed(UserError):
    """A program uses a client, or a table of it, that it has closed."""


class NotReady(ParamserverError):
    """The machine or the cluster is not ready: device, port, ZooKeeper, protocol version."""

    exit_code = 3


class AddressInUse(NotReady):
    """The address to listen on belongs to another process."""


class VersionMismatch(NotReady):
    """The other side speaks another version of the protocol."""


class AuthenticationFailed(NotReady):
    """The other side holds another secret, or belongs to another cluster."""


class OutOfMemory(NotReady):
    """A peer has no memory for a request now: the request may be repeated."""


class TryAgain(ParamserverError):
    """The input is right, and a new start may succeed."""

    exit_code = 75


class Evicted(TryAgain):
    """The run dropped this incarnation, and refuses it from now on; the worker may join anew."""


class Banned(Evicted):
    """The run dropped this worker for a fault of its own, or for its successor: it must stay away."""


class SlicesLost(TryAgain):
    """The last peer with a current copy of some slices is dead."""


class ProtocolError(ParamserverError):
    """The other side broke the protocol. The connection ends, the peer goes on."""


class BadFrame(ProtocolError):
    """The bytes are no frame."""


class TooLarge(ProtocolError):
    """A frame exceeds the limits; it is refused before memory is taken for it."""


class BadMessage(ProtocolError):
    """A frame's meta is no valid message."""


class RequestFailed(ParamserverError):
    """One request got no answer. It may or may not have been carried out."""


class DeadlineExceeded(RequestFailed):
    """The answer did not come within the timeout; the text names the peer that owes it."""


class ConnectionLost(RequestFailed):
    """The connection ended before the answer came."""


class Unreachable(RequestFailed):
    """No connection could be made; the request was not sent."""


class Rejected(ParamserverError):
    """The other side understood the request and refuses it."""


class Moved(Rejected):
    """The slice is on another peer, or its chain has another chain version; ``detail`` has the newer entry."""


class NonFinite(Rejected):
    """A push holds NaN or infinity, or would lead to them; nothing of it was applied."""


class Quarantined(Rejected):
    """The table takes no more updates, because one failed in an unforeseen way."""


class StaleSequence(Rejected):
    """A push id is below the window in which repeated pushes are recognized."""


class WrongAttempt(Rejected):
    """The frame belongs to another attempt of the run."""


class TableExists(Rejected):
    """There is a table of that name already."""


class UnknownTable(Rejected):
    """The peer has no such table."""


class Fenced(Rejected):
    """A leader or primary of an earlier term tried to write."""


class Unsupported(Rejected):
    """The peer does not serve this kind of request."""


class StoreError(ParamserverError):
    """The coordination store refused or failed."""


class InvalidDocument(StoreError):
    """A document of another process is none that this release can read."""


class NoNode(StoreError):
    """The path does not exist."""


class NodeExists(StoreError):
    """The path already exists."""


class BadVersion(StoreError):
    """The node has another version: it was written in between."""


class NotEmpty(StoreError):
    """The node has children."""


class Forbidden(StoreError):
    """The node belongs to other credentials, or a quota is used up."""

    exit_code = 3


class ValueTooLarge(StoreError):
    """A value exceeds 512 KiB; it is refused before it is sent."""


class Unavailable(StoreError):
    """The request was not sent: the store cannot be reached now."""


class OutcomeUnknown(StoreError):
    """The answer to a request is lost: it may or may not have been carried out."""


class SessionExpired(StoreError):
    """The session has ended, and its ephemeral nodes and watches with it."""


def from_wire(code: str, text: str, detail: dict[str, object]) -> ParamserverError:
    """Rebuild an error from its code, text and detail; an unknown code becomes `Rejected`."""
    return ParamserverError.kinds.get(code, Rejected)(text, **detail)


def error_class(exit_code: int) -> type[ParamserverError]:
    """Return the class of the error that a run or a process ended with."""
    classes = {one.exit_code: one for one in (UserError, NotReady, TryAgain)}
    return classes.get(exit_code, ParamserverError)
