"""Documents: JSON values with versions, changed by compare-and-set, followed as they change.

Every value carries the id of the request that wrote it. If the answer to a write is lost, a sync and a
read decide: the id there is its own, or the version is still the old one, or another writer won.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.base.timing import STORE_RETRY_DELAY, STORE_RETRY_SESSIONS
from paramserver.coordination.layout import ParentNodes
from paramserver.coordination.node_data import NodeReader, encode
from paramserver.coordination.store.interface import (
    ANY,
    CoordinationStore,
    Create,
    Delete,
    Op,
    OpResult,
    SessionState,
    Set,
)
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
"""Carries out operations, all or none: a store's ``multi`` or an election's ``fenced``."""


@dataclass(frozen=True, slots=True)
class Document:
    """A value, the version of its node, and the request that wrote it.

    ``written`` is another one after each write, also in a coordinator that began anew.

    The value is an `InvalidDocument` error if the node holds no document. If this peer may not even read the
    node, its version is `ABSENT`.
    """

    value: Any
    version: int
    request: str
    mzxid: int

    @property
    def written(self) -> tuple[int, str]:
        """Tells one write from another."""
        return self.mzxid, self.request


class Documents:
    """Reads, writes and follows documents by path."""

    def __init__(self, store: CoordinationStore, parents: ParentNodes, reader: NodeReader) -> None:
        self._store = store
        self._parents = parents
        self._reader = reader

    def __repr__(self) -> str:
        return f"<Documents at {self._store.host}>"

    async def get(self, path: str) -> Document | None:
        """Return a document, None if it does not exist.

        Raises:
            Unavailable: the store could not be reached for two session timeouts.
        """
        return await with_retries(self._store.session, path, lambda: self._read(path))

    async def names(self, folder: str) -> list[str]:
        """Return the names of the documents right below ``folder``, sorted; see `get`."""
        try:
            return await with_retries(
                self._store.session, folder, lambda: self._store.children(folder)
            )
        except NoNode:
            return []

    async def compare_and_set(
        self, path: str, value: object, version: int, *, commit: Commit | None = None
    ) -> int:
        """Write a document if it still has ``version`` (`ABSENT`: if there is none).

        Returns its new version. ``commit`` carries out the write; a leader gives its
        `paramserver.coordination.election.Election.fenced`.

        Raises:
            BadVersion: not written; another writer was first.
            OutcomeUnknown: this value may have been written before another one was.
            Unavailable: not written; the store could not be reached for two session timeouts.
            ValueTooLarge
            Fenced: not written; ``commit`` refused.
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
                raise BadVersion(f"{path} is not at version {version} any more: {error}") from error
            except (Unavailable, SessionExpired) as error:
                if not await wait_to_retry(self._store.session, deadline):
                    raise Unavailable(f"{path} was not written: {error}") from error
            except OutcomeUnknown as lost:
                written = await self._find_outcome(path, request, version, deadline, lost)
                if written is not None:
                    return written

    async def put(self, path: str, value: object, *, commit: Commit | None = None) -> int:
        """Write a document over any value, also over one that this peer may not read; see `compare_and_set`.

        Returns its new version.
        """
        deadline = self._store.session.clock() + STORE_RETRY_SESSIONS * self._store.session.timeout
        while True:
            document = await self.get(path)
            version = document.version if document is not None else ABSENT
            if document is not None and version == ABSENT:  # the node is closed, and not its folder
                await self.delete(path, commit=commit)
            try:
                return await self.compare_and_set(path, value, version, commit=commit)
            except BadVersion:
                if self._store.session.clock() >= deadline:
                    raise

    async def delete(self, path: str, *, commit: Commit | None = None) -> None:
        """Delete a document, if there is one. ``commit`` is as in `compare_and_set`.

        Raises:
            Unavailable: the store could not be reached for two session timeouts.
            Fenced: ``commit`` refused.
        """
        write = commit if commit is not None else self._store.multi

        async def attempt() -> None:
            await write([Delete(path, ANY)])

        try:
            await with_retries(self._store.session, path, attempt)
        except NoNode:
            return

    def watch(self, path: str) -> DocumentWatcher:
        """Follow a document: as it is now, None if it is absent, and at each change.

        A burst of changes may show only the last one.
        """
        return DocumentWatcher(self._store, path, self._read)

    async def _read(self, path: str) -> Document | None:
        try:
            data, stat = await self._store.get(path)
        except NoNode:
            return None
        except Forbidden as error:
            return Document(InvalidDocument(str(error)), ABSENT, "", 0)
        try:
            content = self._reader.decode(data)
            value, request = content["value"], str(content["request"])
        except InvalidDocument as error:
            value, request = InvalidDocument(str(error)), ""
        except KeyError as error:
            value, request = InvalidDocument(f"it has no {error}"), ""
        return Document(value, stat.version, request, stat.mzxid)

    async def _find_outcome(
        self, path: str, request: str, version: int, deadline: float, lost: OutcomeUnknown
    ) -> int | None:
        """Find out if a write without an answer was done: return its version, or None if not."""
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
                raise BadVersion(f"{path} is not at version {version} any more") from lost
            raise OutcomeUnknown(
                f"{path} went from version {version} to {now}: it cannot be told if this write was one "
                "of those in between"
            ) from lost


class DocumentWatcher:
    """An endless iterator over a document's versions; it ends when the store is closed."""

    def __init__(
        self, store: CoordinationStore, path: str, read: Callable[[str], Awaitable[Document | None]]
    ) -> None:
        self._store = store
        self._path = path
        self._read = read
        self._watches = WatchSet(store)
        self._first = True
        self._last_write_id: tuple[int, str] | None = None

    def __repr__(self) -> str:
        return f"<DocumentWatcher {self._path}>"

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
        except (asyncio.CancelledError, StopAsyncIteration, StoreError):
            self._watches.close()
            raise
        finally:
            unsubscribe()


def _version(results: list[OpResult]) -> int:
    written = results[0]
    assert written is not None
    return written.stat.version
