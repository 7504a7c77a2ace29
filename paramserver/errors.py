"""The package's exception hierarchy.

    ParamserverError                   exit 1   the run failed
    ├── Diverged
    ├── FaultyDevice                   exit 3
    ├── ScriptFailed
    ├── UserError                      exit 2   invalid user input
    │   ├── ConfigurationError
    │   ├── ModelTooLarge
    │   ├── BadCheckpoint
    │   ├── UnsupportedFormat
    │   ├── DirectoryInUse
    │   ├── LockLost
    │   └── ClientClosed
    ├── NotReady                       exit 3   the machine or the cluster is not ready
    │   ├── AddressInUse
    │   ├── VersionMismatch
    │   ├── AuthenticationFailed
    │   ├── WrongCluster
    │   ├── StorageFailed
    │   │   └── StorageFull
    │   ├── Overloaded
    │   └── OutOfMemory
    ├── TryAgain                       exit 75  transient failure: start again
    │   ├── Evicted
    │   │   └── Banned
    │   ├── NoWorkers
    │   │   └── NoContact
    │   └── SlicesLost
    │       └── WorkersOutOfMemory
    ├── RunEnded                                a script's worker has no more work
    ├── ProtocolError                           the remote side violated the protocol
    │   ├── BadFrame
    │   ├── TooLarge
    │   └── BadMessage
    ├── RequestFailed                           a request got no reply
    │   ├── DeadlineExceeded
    │   ├── ConnectionLost
    │   └── Unreachable
    ├── Rejected                                a request was rejected
    │   ├── Moved
    │   ├── NonFinite
    │   ├── Quarantined
    │   ├── ShardFull                  exit 3
    │   ├── StaleSequence
    │   ├── StepNotOpen
    │   ├── StepGone
    │   ├── NotStaged
    │   ├── ShadowLost
    │   ├── WrongAttempt
    │   ├── TableExists
    │   ├── UnknownTable
    │   │   └── RolledBack
    │   ├── Fenced
    │   ├── PermissionDenied           exit 2
    │   ├── BlobUnavailable
    │   └── Unsupported
    └── StoreError                              a coordination store operation failed
        ├── InvalidDocument
        ├── NoNode
        ├── NodeExists
        ├── BadVersion
        ├── NotEmpty
        ├── Forbidden
        ├── ValueTooLarge
        ├── Unavailable
        ├── OutcomeUnknown
        └── SessionExpired

An error's class is its cause, and its text is only for people. The class's name accompanies the text
wherever an error leaves a process: in a reply, in a run's status and in ``result.json``. The receiver
raises the same class again; see `from_wire` and `error_class`. A reply also carries the ``detail``.
"""

from __future__ import annotations

import errno
from typing import Any, ClassVar, Self


class ParamserverError(Exception):
    """Base class of all errors.

    Attributes:
        text: What failed, on which peer or shard, and what to do about it.
        detail: Machine-readable context; small scalar values are preserved across the network.
        exit_code: Exit status of a command that fails with this error.
    """

    exit_code: ClassVar[int] = 1
    kinds: ClassVar[dict[str, type[ParamserverError]]] = {}
    """All subclasses by name, for deserialization."""

    def __init_subclass__(cls) -> None:
        ParamserverError.kinds[cls.__name__] = cls

    def __init__(self, text: str, /, **detail: Any) -> None:
        super().__init__(text)
        self.text = text
        self.detail = detail

    def __str__(self) -> str:
        return self.text

    @property
    def cause(self) -> str:
        """The name of the error's class, such as "Diverged"."""
        return type(self).__name__

    @property
    def problem(self) -> str:
        """The text without the advice that `with_advice` has added."""
        return str(self.detail.get("problem", self.text))

    def with_advice(self, advice: str) -> Self:
        """Return a copy whose text ends with ``advice``, in place of any advice that was added before.

        ``advice`` starts with its own punctuation, as in "; start it again".
        """
        return type(self)(self.problem + advice, **{**self.detail, "problem": self.problem})

    def copy(self) -> Self:
        """Return a copy without the traceback, which would keep its frames' locals alive."""
        return type(self)(self.text, **self.detail)


class Diverged(ParamserverError):
    """Training has diverged: the loss or a gradient is not finite, or the loss has exploded."""


class FaultyDevice(ParamserverError):
    """A device computes wrong results, and no worker is left that is known to be right."""

    exit_code = 3


class ScriptFailed(ParamserverError):
    """A user's script has raised an exception, or has exited with an error while it trained."""


class UserError(ParamserverError):
    """Invalid user input: arguments, configuration, data or checkpoint."""

    exit_code = 2


class ConfigurationError(UserError):
    """A configuration key or value is invalid."""


class ModelTooLarge(UserError):
    """A worker or its device has too little memory for the model and its minibatch."""


class BadCheckpoint(UserError):
    """A checkpoint is corrupt, incomplete, or belongs to another run."""


class UnsupportedFormat(UserError):
    """A stored file is intact, but has a format that this release cannot read, such as a newer one.

    This is deliberately not a `BadCheckpoint`, whose handlers fall back to an older checkpoint and let
    the damaged one be deleted.
    """


class DirectoryInUse(UserError):
    """Another process holds the lock of a run's directory."""


class LockLost(UserError):
    """Another driver has taken over this run, or the run's location in an object store."""


class ClientClosed(UserError):
    """A client, or one of its tables, was used after the client was closed."""


class NotReady(ParamserverError):
    """Something that the command needs is not available, such as a device, a port or the cluster."""

    exit_code = 3


class AddressInUse(NotReady):
    """Another process is already listening on the address."""


class VersionMismatch(NotReady):
    """The remote end has another protocol version. A client or a peer needs its cluster's release."""


class WrongCluster(NotReady):
    """An address now leads to a cluster with another ID than the one that the client was using."""


class AuthenticationFailed(NotReady):
    """The remote peer has a different secret, or belongs to a different cluster."""


class StorageFailed(NotReady):
    """``cluster.storage`` is full, unreachable or not mounted. The checkpoints in it are intact."""


class StorageFull(StorageFailed):
    """A disk or a quota has no room left, so that deleting files may help."""


class Overloaded(NotReady):
    """A shard holds too many unread replies to serve a pull. Clients retry for some minutes."""


class OutOfMemory(NotReady):
    """A peer is out of memory for this request; the request may be retried."""


class TryAgain(ParamserverError):
    """A transient failure: the input is valid, and running the command again may succeed."""

    exit_code = 75


class Evicted(TryAgain):
    """This worker incarnation was evicted from the run; it may rejoin as a new incarnation."""


class Banned(Evicted):
    """The worker was evicted and must not rejoin, because it was at fault or has been restarted."""


class NoWorkers(TryAgain):
    """A run has had no enabled worker for ``cluster.recovery_timeout`` seconds."""


class NoContact(NoWorkers):
    """No worker has ever reached the run's scheduler."""


class SlicesLost(TryAgain):
    """The last in-sync replica of some slices has died."""


class WorkersOutOfMemory(SlicesLost):
    """The last worker with a script's state has run out of memory."""


class RunEnded(ParamserverError):
    """A script's worker has no more work.

    ``detail["status"]`` is "done", "stopped" or "failed" if the run has ended, or "left" if the worker
    has left it.
    """


class ProtocolError(ParamserverError):
    """The remote side violated the protocol. The connection closes; the peer keeps running."""


class BadFrame(ProtocolError):
    """The received bytes are not a valid frame."""


class TooLarge(ProtocolError):
    """A frame exceeds the size limits; it is rejected before any memory is allocated."""


class BadMessage(ProtocolError):
    """A frame's metadata is not a valid message."""


class RequestFailed(ParamserverError):
    """A request got no reply. It may or may not have been executed."""


class DeadlineExceeded(RequestFailed):
    """A request made no progress within its timeout; the message names the unresponsive peer."""


class ConnectionLost(RequestFailed):
    """The connection closed before the reply arrived."""


class Unreachable(RequestFailed):
    """The peer did not receive the request, because no connection could be opened or kept open."""


class Rejected(ParamserverError):
    """The remote peer understood the request and rejected it."""


class Moved(Rejected):
    """The slice has moved to another peer, or its chain version changed; see ``detail``."""


class NonFinite(Rejected):
    """A gradient or an update contains NaN or infinity.

    If the client detects this, it sends nothing. If a shard detects it, that shard keeps its weights,
    but other shards may have applied their parts of the push.
    """


class Quarantined(Rejected):
    """The table is read-only because an update failed unexpectedly."""


class ShardFull(Rejected):
    """A shard has no memory for a new table, or for new rows. It still serves the ones that it has.

    After `SparseTableClient.push` or ``set``, ``detail["ids"]`` has the ids that were not updated.
    """

    exit_code = 3


class StaleSequence(Rejected):
    """A request's sequence number is outside the window in which the shard can recognize retries."""


class StepNotOpen(Rejected):
    """A request is for a BSP step that a slice has not reached, as happens after a failover.

    ``detail["step"]`` is the step that the slice is at.
    """


class StepGone(Rejected):
    """A pull names a BSP step whose weights the shards no longer have.

    ``detail["step"]`` is the newest step that the pull has found.
    """


class NotStaged(Rejected):
    """A push refers to sums that its worker has sent ahead, but the shard does not have them.

    The worker then sends the push again, with the sums.
    """


class ShadowLost(Rejected):
    """A shard cannot answer a compressed pull with a difference to the weights that the worker holds.

    The worker then pulls the weights in full.
    """


class WrongAttempt(Rejected):
    """The request belongs to a different attempt of the run."""


class TableExists(Rejected):
    """A table with that name already exists."""


class UnknownTable(Rejected):
    """The peer has no such table."""


class RolledBack(UnknownTable):
    """The table was reset to its last checkpoint, so later pushes are lost. Open the table again."""


class Fenced(Rejected):
    """A write was rejected because the writer has been replaced.

    The writer is a client whose versioned table another client has taken over, a deposed leader, or a
    shard whose table has since been restored elsewhere.
    """


class PermissionDenied(Rejected):
    """The client's credential does not permit the request, or the cluster does not accept it."""

    exit_code = 2


class BlobUnavailable(Rejected):
    """A blob is not part of the run, or the driver's copy is unreadable or damaged."""


class Unsupported(Rejected):
    """The peer does not serve this kind of request."""


class StoreError(ParamserverError):
    """A coordination store operation failed."""


class InvalidDocument(StoreError):
    """A document written by another process is malformed, or from an incompatible release."""


class NoNode(StoreError):
    """The path does not exist."""


class NodeExists(StoreError):
    """The path already exists."""


class BadVersion(StoreError):
    """A conditional write failed because the node was modified concurrently."""


class NotEmpty(StoreError):
    """The node has children."""


class Forbidden(StoreError):
    """Access to the node was denied, or a quota is exhausted."""

    exit_code = 3


class ValueTooLarge(StoreError):
    """A value exceeds the store's limit of 512 KiB; it was not sent."""


class Unavailable(StoreError):
    """The store is unreachable; the request was not sent."""


class OutcomeUnknown(StoreError):
    """The store's reply was lost; the request may or may not have been executed."""


class SessionExpired(StoreError):
    """The session has expired, along with its ephemeral nodes and watches."""


def from_wire(code: str, text: str, detail: dict[str, object]) -> ParamserverError:
    """Rebuild an error from its code, text and detail; an unknown code becomes `Rejected`."""
    return ParamserverError.kinds.get(code, Rejected)(text, **detail)


def storage_error(text: str, error: OSError) -> StorageFailed:
    """Return the error with ``text`` for a file operation that has failed with ``error``."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageFull(text)
    return StorageFailed(text)


def error_class(exit_code: int, cause: str | None = None) -> type[ParamserverError]:
    """Return the class of the error with which a run or a process has failed.

    Args:
        exit_code: The exit code. It selects a base class if the cause is missing or unknown.
        cause: The error's `ParamserverError.cause`, which may be from a newer release.
    """
    if cause in ParamserverError.kinds:
        return ParamserverError.kinds[cause]
    classes = {cls.exit_code: cls for cls in (UserError, NotReady, TryAgain)}
    return classes.get(exit_code, ParamserverError)
