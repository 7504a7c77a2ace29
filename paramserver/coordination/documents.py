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
from paramserver.coordination.layout import Folders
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
from paramserver.coordination.watching import INTERRUPTIONS, Watching, patiently, try_again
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


Through = Callable[[Sequence[Op]], Awaitable[list[OpResult]]]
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

    def __init__(self, store: CoordinationStore, folders: Folders, reader: NodeReader) -> None:
        self._store = store
        self._folders = folders
        self._reader = reader

    def __repr__(self) -> str:
        return f"<Documents at {self._store.host}>"

    async def get(self, path: str) -> Document | None:
        """Return a document, None if it does not exist.

        Raises:
            Unavailable: the store could not be reached for two session timeouts.
        """
        return await patiently(self._store.session, path, lambda: self._read(path))

    async def names(self, folder: str) -> list[str]:
        """Return the names of the documents right below ``folder``, sorted; see `get`."""
        try:
            return await patiently(
                self._store.session, folder, lambda: self._store.children(folder)
            )
        except NoNode:
            return []

    async def swap(
        self, path: str, value: object, version: int, *, through: Through | None = None
    ) -> int:
        """Write a document if it still has ``version`` (`ABSENT`: if there is none).

        Returns its new version. ``through`` carries out the write; a leader gives its
        `paramserver.coordination.election.Election.fenced`.

        Raises:
            BadVersion: not written; another writer was first.
            OutcomeUnknown: this value may have been written before another one was.
            Unavailable: not written; the store could not be reached for two session timeouts.
            ValueTooLarge
            Fenced: not written; ``through`` refused.
        """
        request = uuid.uuid4().hex
        data = encode({"request": request, "value": value})
        op: Op = Create(path, data) if version == ABSENT else Set(path, data, version)
        write = through if through is not None else self._store.multi
        end = self._store.session.clock() + STORE_RETRY_SESSIONS * self._store.session.timeout
        while True:
            try:
                await self._folders.ready()
                return _version(await write([op]))
            except (NodeExists, NoNode, BadVersion) as error:
                raise BadVersion(f"{path} is not at version {version} any more: {error}") from error
            except (Unavailable, SessionExpired) as error:
                if not await try_again(self._store.session, end):
                    raise Unavailable(f"{path} was not written: {error}") from error
            except OutcomeUnknown as lost:
                written = await self._find_outcome(path, request, version, end, lost)
                if written is not None:
                    return written

    async def put(self, path: str, value: object, *, through: Through | None = None) -> int:
        """Write a document over any value, also over one that this peer may not read; see `swap`.

        Returns its new version.
        """
        end = self._store.session.clock() + STORE_RETRY_SESSIONS * self._store.session.timeout
        while True:
            document = await self.get(path)
            version = document.version if document is not None else ABSENT
            if document is not None and version == ABSENT:  # the node is closed, and not its folder
                await self.drop(path, through=through)
            try:
                return await self.swap(path, value, version, through=through)
            except BadVersion:
                if self._store.session.clock() >= end:
                    raise

    async def drop(self, path: str, *, through: Through | None = None) -> None:
        """Delete a document, if there is one. ``through`` is as in `swap`.

        Raises:
            Unavailable: the store could not be reached for two session timeouts.
            Fenced: ``through`` refused.
        """
        write = through if through is not None else self._store.multi

        async def delete() -> None:
            await write([Delete(path, ANY)])

        try:
            await patiently(self._store.session, path, delete)
        except NoNode:
            return

    def follow(self, path: str) -> Following:
        """Follow a document: as it is now, None if it is absent, and at each change.

        A burst of changes may show only the last one.
        """
        return Following(self._store, path, self._read)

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
        self, path: str, request: str, version: int, end: float, lost: OutcomeUnknown
    ) -> int | None:
        """Find out if a write without an answer was done: return its version, or None if not."""
        while True:
            if not await try_again(self._store.session, end):
                raise lost
            try:
                await self._store.sync(path)
                found = await self._read(path)
            except INTERRUPTIONS:
                continue
            now = found.version if found is not None else ABSENT
            if found is not None and found.request == request:
                return found.version
            if now == version:
                return None
            if now == version + 1:
                raise BadVersion(f"{path} is not at version {version} any more") from lost
            raise OutcomeUnknown(
                f"{path} went from version {version} to {now}: it cannot be told if this write was one "
                "of those in between"
            ) from lost


class Following:
    """An endless iterator over a document's versions; it ends when the store is closed."""

    def __init__(
        self, store: CoordinationStore, path: str, read: Callable[[str], Awaitable[Document | None]]
    ) -> None:
        self._store = store
        self._path = path
        self._read = read
        self._watching = Watching(store)
        self._first = True
        self._shown: tuple[int, str] | None = None

    def __repr__(self) -> str:
        return f"<Following {self._path}>"

    def __aiter__(self) -> Following:
        return self

    async def __anext__(self) -> Document | None:
        session = self._store.session
        unlisten = session.changes.subscribe(self._watching.look_again)
        try:
            while session.state is not SessionState.CLOSED:
                await self._watching.stale()
                if session.state is not SessionState.CONNECTED:
                    continue
                try:
                    self._watching.arm(self._path, "data")
                    found = await self._read(self._path)
                except INTERRUPTIONS:
                    self._watching.look_again()
                    await asyncio.sleep(STORE_RETRY_DELAY)
                    continue
                written = found.written if found is not None else None
                if self._first or written != self._shown:
                    self._first = False
                    self._shown = written
                    return found
            raise StopAsyncIteration
        except (asyncio.CancelledError, StopAsyncIteration, StoreError):
            self._watching.close()
            raise
        finally:
            unlisten()


def _version(results: list[OpResult]) -> int:
    made = results[0]
    assert made is not None
    return made.stat.version
