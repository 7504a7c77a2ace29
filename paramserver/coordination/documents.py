"""Versioned JSON documents with compare-and-set updates and watches.

Each value is stored with the ID of the request that wrote it. If the reply to a write is lost, the
writer syncs and reads the znode: its own request ID means success, an unchanged version means that the
write was not applied, and anything else means that another writer has changed the document meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.base import STORE_RETRY_DELAY, STORE_RETRY_SESSIONS
from paramserver.coordination.layout import ParentNodes
from paramserver.coordination.node_data import NodeReader, check_version, encode
from paramserver.coordination.store.interface import (
    ANY,
    Create,
    Delete,
    Op,
    OpResult,
    SessionState,
    Set,
    Stat,
)
from paramserver.coordination.store.session import CoordinationStore
from paramserver.coordination.watching import (
    CONNECTION_ERRORS,
    WatchSet,
    wait_to_retry,
    with_retries,
)
from paramserver.errors import (
    BadVersion,
    Forbidden,
    InvalidDocument,
    NodeExists,
    NoNode,
    OutcomeUnknown,
    SessionExpired,
    StoreError,
    Unavailable,
)

ABSENT = -1
"""The version of a document that does not exist."""


Commit = Callable[[Sequence[Op]], Awaitable[list[OpResult]]]
"""Applies operations atomically: a store's ``multi`` or an election's ``fenced``."""


@dataclass(frozen=True, slots=True)
class Document:
    """A JSON value read from a znode.

    Attributes:
        value: The decoded value, or an `InvalidDocument` error if the znode's data is invalid.
        version: The znode's version, or `ABSENT` if this peer lacks read permission.
        request: ID of the request that wrote the value.
        mzxid: ID of the transaction that last modified the znode.
    """

    value: Any
    version: int
    request: str
    mzxid: int

    @property
    def written(self) -> tuple[int, str]:
        """A unique ID of the write that stored this document's value.

        The ID stays unique even if the store loses its data and is rebuilt.
        """
        return self.mzxid, self.request

    def parse[T](self, read: Callable[[Any], T]) -> T | InvalidDocument:
        """Parse the document's value with the function ``read``, and return the result.

        If the value is invalid, the `InvalidDocument` error is returned instead of raised.
        """
        try:
            return self.value if isinstance(self.value, InvalidDocument) else read(self.value)
        except InvalidDocument as error:
            return InvalidDocument(str(error))  # a copy has no traceback, so it can be cached


class Documents:
    """Reads, writes and watches documents by znode path."""

    def __init__(self, store: CoordinationStore, parents: ParentNodes, reader: NodeReader) -> None:
        self._store = store
        self._parents = parents
        self._reader = reader

    async def get(self, path: str) -> Document | None:
        """Return the document at ``path``, or None if it does not exist.

        Raises:
            Unavailable: The store was unreachable for two session timeouts.
        """
        return await with_retries(self._store.session, path, lambda: self._read(path))

    async def names(self, parent: str) -> list[str]:
        """Return the sorted names of the children of the znode ``parent``, or [] if it is absent."""
        try:
            return await with_retries(
                self._store.session, parent, lambda: self._store.children(parent)
            )
        except NoNode:
            return []

    async def compare_and_set(
        self, path: str, value: object, version: int, *, commit: Commit | None = None
    ) -> int:
        """Write a document only if its current version is ``version``.

        Args:
            path: The znode's path.
            value: A JSON-serializable value.
            version: The expected version, or `ABSENT` to create the document.
            commit: Applies the write; a leader passes `Election.fenced`. Defaults to ``multi``.

        Returns:
            The new version.

        Raises:
            BadVersion: Not written: another writer changed the document first.
            OutcomeUnknown: The reply was lost and the write may or may not have been applied.
            Unavailable: Not written: the store was unreachable for two session timeouts.
            ValueTooLarge: The encoded value exceeds the znode size limit.
            Fenced: Not written: this peer is not the leader.
        """
        request = uuid.uuid4().hex
        data = encode({"request": request, "value": value})
        op: Op = Create(path, data) if version == ABSENT else Set(path, data, version)
        write = commit if commit is not None else self._store.multi
        deadline = self._store.session.clock() + STORE_RETRY_SESSIONS * self._store.session.timeout
        while True:
            try:
                await self._parents.ensure()
                return _version(await write([op]))
            except (NodeExists, NoNode, BadVersion) as error:
                raise BadVersion(f"{path} is no longer at version {version}: {error}") from error
            except (Unavailable, SessionExpired) as error:
                if not await wait_to_retry(self._store.session, deadline):
                    raise Unavailable(f"{path} was not written: {error}") from error
            except OutcomeUnknown as lost:
                written = await self._find_outcome(path, request, version, deadline, lost)
                if written is not None:
                    return written

    async def put(self, path: str, value: object, *, commit: Commit | None = None) -> int:
        """Overwrite a document, even an unreadable one, and return its new version.

        Retries `compare_and_set` on version conflicts and raises the same errors.
        """
        deadline = self._store.session.clock() + STORE_RETRY_SESSIONS * self._store.session.timeout
        while True:
            document = await self.get(path)
            version = document.version if document is not None else ABSENT
            if document is not None and version == ABSENT:  # unreadable, but may be deletable
                await self.delete(path, commit=commit)
            try:
                return await self.compare_and_set(path, value, version, commit=commit)
            except BadVersion:
                if self._store.session.clock() >= deadline:
                    raise

    async def delete(self, path: str, *, version: int = ANY, commit: Commit | None = None) -> None:
        """Delete a document if it exists. ``commit`` is as in `compare_and_set`.

        Raises:
            BadVersion: The document is not at ``version``.
            Unavailable: The store was unreachable for two session timeouts.
            Fenced: This peer is not the leader.
        """
        write = commit if commit is not None else self._store.multi
        with contextlib.suppress(NoNode):
            await with_retries(self._store.session, path, lambda: write([Delete(path, version)]))

    def watch(self, path: str) -> DocumentWatcher:
        """Iterate over a document's current value (None if absent) and later changes.

        Changes in quick succession may be coalesced into the latest.
        """
        return DocumentWatcher(self._store, path, self._read)

    async def _read(self, path: str) -> Document | None:
        try:
            data, stat = await self._store.get(path)
        except NoNode:
            return None
        except Forbidden as error:
            return Document(InvalidDocument(str(error)), ABSENT, "", 0)
        return self.decode(data, stat)

    def decode(self, data: bytes, stat: Stat) -> Document:
        """Return the document that a znode holds."""
        try:
            content = self._reader.decode(data)
            check_version(content)
            value = content["value"]
            request = str(content["request"])
        except InvalidDocument as error:
            value = InvalidDocument(str(error))
            request = ""
        except KeyError as error:
            value = InvalidDocument(f"missing key {error}")
            request = ""
        return Document(value, stat.version, request, stat.mzxid)

    async def _find_outcome(
        self, path: str, request: str, version: int, deadline: float, lost: OutcomeUnknown
    ) -> int | None:
        """Find out whether a write whose reply was lost was applied.

        The result is the document's new version, or None if the write was not applied.
        """
        while True:
            if not await wait_to_retry(self._store.session, deadline):
                raise lost
            try:
                await self._store.sync(path)
                document = await self._read(path)
            except CONNECTION_ERRORS:
                continue
            now = document.version if document is not None else ABSENT
            if document is not None and document.request == request:
                return document.version
            if now == version:
                return None
            if now == version + 1:
                raise BadVersion(f"{path} is no longer at version {version}") from lost
            raise OutcomeUnknown(
                f"{path} went from version {version} to {now}: cannot determine whether "
                "this write was applied"
            ) from lost


class DocumentWatcher:
    """Async iterator over a document's versions; stops when the store is closed."""

    def __init__(
        self, store: CoordinationStore, path: str, read: Callable[[str], Awaitable[Document | None]]
    ) -> None:
        self._store = store
        self._path = path
        self._read = read
        self._watches = WatchSet(store)
        self._first = True
        self._last_write_id: tuple[int, str] | None = None

    def __aiter__(self) -> DocumentWatcher:
        return self

    async def __anext__(self) -> Document | None:
        session = self._store.session
        unsubscribe = session.changes.subscribe(self._watches.invalidate)
        try:
            while session.state is not SessionState.CLOSED:
                await self._watches.wait_until_stale()
                if session.state is not SessionState.CONNECTED:
                    continue
                try:
                    self._watches.arm(self._path, "data")
                    document = await self._read(self._path)
                except CONNECTION_ERRORS:
                    self._watches.invalidate()
                    await asyncio.sleep(STORE_RETRY_DELAY)
                    continue
                written = document.written if document is not None else None
                if self._first or written != self._last_write_id:
                    self._first = False
                    self._last_write_id = written
                    return document
            raise StopAsyncIteration
        except asyncio.CancelledError, StopAsyncIteration, StoreError:
            self._watches.close()
            raise
        finally:
            unsubscribe()


def _version(results: list[OpResult]) -> int:
    written = results[0]
    assert written is not None
    return written.stat.version
