"""What a cluster writes down: the runs asked for, how each ended, and the map."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Any

from paramserver.coordination.documents import ABSENT, Document, Documents
from paramserver.coordination.election import Election
from paramserver.coordination.layout import Layout, is_name
from paramserver.coordination.node_data import NodeReader
from paramserver.errors import InvalidDocument


class Records:
    """The documents of one cluster by their meaning; ``election`` fences a leader's writes.

    A document that cannot be read is an `InvalidDocument` error: raised where it is asked for by its name,
    a value among others.
    """

    def __init__(
        self, documents: Documents, layout: Layout, election: Election, reader: NodeReader
    ) -> None:
        self._documents = documents
        self._layout = layout
        self._election = election
        self._reader = reader

    def __repr__(self) -> str:
        return f"<Records of {self._layout.base}>"

    async def exist(self) -> bool:
        """Return True if any peer has made this cluster yet.

        Raises:
            Unavailable
        """
        return bool(await self._documents.names(self._layout.base))

    def report(self, source: str, faults: Mapping[str, str]) -> None:
        """Replace what a ``source`` found wrong before, for the log and the status page.

        ``faults`` is by the path of a document below the cluster's, such as "config/run".
        """
        self._reader.report(
            source, {f"{self._layout.base}/{path}": text for path, text in faults.items()}
        )

    # Configurations: the runs asked for

    async def put_config(self, run: str, config: dict[str, object]) -> int:
        """Ask for a run, or change its configuration; return the new version.

        Raises:
            StoreError: see `paramserver.coordination.documents.Documents.put`.
        """
        return await self._documents.put(self._layout.config(run), config)

    async def get_config(self, run: str) -> dict[str, object] | None:
        """Return a run's configuration, None if there is none.

        Raises:
            Unavailable, Unreadable
        """
        return await self._value(self._layout.config(run))

    async def configs(self) -> dict[str, object]:
        """Return the configuration of every run asked for, by name.

        Raises:
            Unavailable
        """
        return _values(await self.config_documents())

    async def config_documents(self) -> dict[str, Document]:
        """Return every run asked for with the version of its configuration, by name.

        Raises:
            Unavailable
        """
        return await self._documents_in(self._layout.configs)

    async def delete_config(self, run: str, *, as_leader: bool = False) -> None:
        """Withdraw a run; ``as_leader``: as the leader.

        Raises:
            Unavailable
            Fenced: this peer does not lead, or no longer.
        """
        await self._delete(self._layout.config(run), as_leader)

    # Outcomes: how runs ended

    async def put_outcome(self, run: str, outcome: dict[str, object]) -> int:
        """Write how a run ended, as the leader; return the new version.

        Raises:
            Fenced: this peer does not lead, or no longer.
            StoreError: see `paramserver.coordination.documents.Documents.compare_and_set`.
        """
        path = self._layout.outcome(run)
        return await self._documents.put(path, outcome, commit=self._election.fenced)

    async def get_outcome(self, run: str) -> dict[str, object] | None:
        """Return how a run ended, None if that is not known or cannot be read.

        Raises:
            Unavailable
        """
        result = await self._documents.get(self._layout.outcome(run))
        return result.value if result is not None and isinstance(result.value, dict) else None

    async def outcomes(self) -> dict[str, dict[str, object] | InvalidDocument]:
        """Return how runs ended, by name.

        Raises:
            Unavailable
        """
        result = _values(await self._documents_in(self._layout.outcomes))
        return {
            name: value
            if isinstance(value, dict | InvalidDocument)
            else InvalidDocument("it is no outcome")
            for name, value in result.items()
        }

    async def delete_outcome(self, run: str, *, as_leader: bool = False) -> None:
        """Forget how a run ended; ``as_leader``: as the leader.

        Raises:
            Unavailable
            Fenced: this peer does not lead, or no longer.
        """
        await self._delete(self._layout.outcome(run), as_leader)

    # The map

    async def map_document(self) -> Document | None:
        """Return the map as a document, None if there is none.

        Raises:
            Unavailable
        """
        return await self._documents.get(self._layout.map)

    async def create_map(self, document: dict[str, object]) -> None:
        """Write the first map of a cluster that no other peer knows of yet.

        Raises:
            StoreError: see `paramserver.coordination.documents.Documents.compare_and_set`.
        """
        await self._documents.compare_and_set(self._layout.map, document, ABSENT)

    async def put_map(self, document: dict[str, object], version: int) -> int:
        """Write the map, as the leader, if it still has ``version``; return its new version.

        Raises:
            Fenced: this peer does not lead, or no longer.
            BadVersion: the map is another meanwhile.
            StoreError: see `paramserver.coordination.documents.Documents.compare_and_set`.
        """
        return await self._documents.compare_and_set(
            self._layout.map, document, version, commit=self._election.fenced
        )

    def watch_map(self) -> AsyncIterator[Document | None]:
        """Follow the map: as it is now, None if absent, and at each change."""
        return self._documents.watch(self._layout.map)

    async def _delete(self, path: str, as_leader: bool) -> None:
        if as_leader:
            await self._documents.delete(path, commit=self._election.fenced)
        else:
            await self._documents.delete(path)

    async def _value(self, path: str) -> dict[str, object] | None:
        result = await self._documents.get(path)
        return _read(result, path) if result is not None else None

    async def _documents_in(self, folder: str) -> dict[str, Document]:
        result: dict[str, Document] = {}
        for name in await self._documents.names(folder):
            if not is_name(name):
                result[name] = Document(InvalidDocument("no run can have this name"), ABSENT, "", 0)
            elif (document := await self._documents.get(f"{folder}/{name}")) is not None:
                result[name] = document
        return result


def _values(documents: Mapping[str, Document]) -> dict[str, object]:
    return {name: document.value for name, document in documents.items()}


def _read(document: Document, path: str) -> Any:
    """Return a document's value.

    Raises:
        Unreadable
    """
    if isinstance(document.value, InvalidDocument):
        raise InvalidDocument(f"{path} cannot be read: {document.value}")
    return document.value
