"""A cluster's persistent records: run configurations, run outcomes, the cluster map and its health."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass

from paramserver.coordination.documents import ABSENT, Document, Documents
from paramserver.coordination.election import Election
from paramserver.coordination.layout import Layout, is_name
from paramserver.coordination.node_data import NodeReader
from paramserver.errors import InvalidDocument


@dataclass(eq=False, repr=False)
class Records:
    """Typed access to a cluster's documents. Leader writes are fenced by ``election``.

    Methods that list documents return an `InvalidDocument` error in place of each invalid value.
    All requests raise `Unavailable` if the store is unreachable for two session timeouts.
    """

    documents: Documents
    layout: Layout
    election: Election
    reader: NodeReader

    async def exist(self) -> bool:
        """Return True if any peer has created this cluster's znodes."""
        return bool(await self.documents.names(self.layout.base))

    def report(self, source: str, faults: Mapping[str, str]) -> None:
        """Replace the document errors reported by ``source``, for the log and the status page.

        Args:
            source: Identifies the reporter.
            faults: Error messages by path relative to the cluster's root, such as "config/run".
        """
        self.reader.report(
            source, {f"{self.layout.base}/{path}": text for path, text in faults.items()}
        )

    # Run configurations

    async def config_document(self, run: str) -> Document | None:
        """Return a run's configuration with its version, or None if there is none."""
        return await self.documents.get(self.layout.config(run))

    async def replace_config(
        self, run: str, config: dict[str, object] | None, previous: Document | None
    ) -> None:
        """Write a run's configuration, or delete it if None, unless it changed since ``previous``.

        Raises:
            BadVersion: The stored configuration is no longer ``previous``.
            StoreError: See `Documents.compare_and_set`.
        """
        path = self.layout.config(run)
        version = previous.version if previous else ABSENT
        if previous is not None and version == ABSENT:  # unreadable, but may be deletable
            await self.documents.delete(path)
        if config is not None:
            await self.documents.compare_and_set(path, config, version)
        elif version != ABSENT:
            await self.documents.delete(path, version=version)

    async def get_config(self, run: str) -> dict[str, object] | None:
        """Return a run's configuration, or None if there is none.

        Raises:
            InvalidDocument: The stored configuration is invalid.
        """
        path = self.layout.config(run)
        document = await self.documents.get(path)
        if document is not None and isinstance(document.value, InvalidDocument):
            raise InvalidDocument(f"{path} cannot be read: {document.value}")
        return document.value if document is not None else None

    async def configs(self) -> dict[str, object]:
        """Return the configurations of all submitted runs, by run name."""
        return {name: stored.value for name, stored in (await self.config_documents()).items()}

    async def config_documents(self) -> dict[str, Document]:
        """Return the configurations of all submitted runs with their versions, by run name."""
        return await self._documents_in(self.layout.configs)

    async def delete_config(self, run: str, *, as_leader: bool = False) -> None:
        """Delete a run's configuration, which withdraws the run.

        Raises:
            Fenced: ``as_leader`` is set and this peer is not the leader.
        """
        await self._delete(self.layout.config(run), as_leader)

    # Run outcomes

    async def put_outcome(self, run: str, outcome: dict[str, object]) -> int:
        """Write a run's outcome as the leader; return the new version.

        Raises:
            Fenced: This peer is not the leader.
            StoreError: See `Documents.put`.
        """
        path = self.layout.outcome(run)
        return await self.documents.put(path, outcome, commit=self.election.fenced)

    async def put_withdrawal(self, run: str, attempt: int, reason: str | None = None) -> None:
        """Write the outcome of a run that was withdrawn.

        If someone other than the run's driver withdrew it, ``reason`` tells the driver why.

        Raises:
            StoreError: See `Documents.put`.
        """
        outcome = {"status": "withdrawn", "attempt": attempt}
        outcome |= {"error": reason} if reason is not None else {}
        await self.documents.put(self.layout.outcome(run), outcome)

    async def get_outcome(self, run: str) -> dict[str, object] | None:
        """Return a run's outcome, or None if it is missing or invalid."""
        result = await self.documents.get(self.layout.outcome(run))
        return result.value if result is not None and isinstance(result.value, dict) else None

    async def outcomes(self) -> dict[str, dict[str, object] | InvalidDocument]:
        """Return the outcomes of all finished runs, by run name."""
        documents = await self._documents_in(self.layout.outcomes)
        invalid = InvalidDocument("outcome is not a JSON object")
        return {
            name: stored.value if isinstance(stored.value, dict | InvalidDocument) else invalid
            for name, stored in documents.items()
        }

    async def delete_outcome(self, run: str, *, as_leader: bool = False) -> None:
        """Delete a run's outcome.

        Raises:
            Fenced: ``as_leader`` is set and this peer is not the leader.
        """
        await self._delete(self.layout.outcome(run), as_leader)

    # The cluster map

    async def map_document(self) -> Document | None:
        """Return the cluster map's document, or None if there is none."""
        return await self.documents.get(self.layout.map)

    async def create_map(self, document: dict[str, object]) -> None:
        """Write the initial cluster map, before other peers can join.

        Unlike later writes of the map, this write does not require this peer to be the leader.

        Raises:
            StoreError: See `Documents.compare_and_set`.
        """
        await self.documents.compare_and_set(self.layout.map, document, ABSENT)

    async def put_saved_map(self, document: dict[str, object]) -> None:
        """Store the cluster map that the embedded coordinator saved on disk before it restarted.

        Leaders read it with `saved_map_document` while they recover the cluster map.

        Raises:
            StoreError: See `Documents.put`.
        """
        await self.documents.put(self.layout.saved_map, document)

    async def saved_map_document(self) -> Document | None:
        """Return the cluster map that the coordinator saved before it restarted, or None."""
        return await self.documents.get(self.layout.saved_map)

    async def put_map(self, document: dict[str, object], version: int) -> int:
        """Compare-and-set the cluster map as the leader; return its new version.

        Raises:
            Fenced: This peer is not the leader.
            BadVersion: The stored map is no longer at ``version``.
            StoreError: See `Documents.compare_and_set`.
        """
        return await self.documents.compare_and_set(
            self.layout.map, document, version, commit=self.election.fenced
        )

    def watch_map(self) -> AsyncIterator[Document | None]:
        """Iterate over the current cluster map (None if absent) and its later changes."""
        return self.documents.watch(self.layout.map)

    # The health report

    async def put_health(self, report: dict[str, object]) -> None:
        """Write the cluster's health report as the leader.

        Raises:
            Fenced: This peer is not the leader.
            StoreError: See `Documents.put`.
        """
        await self.documents.put(self.layout.health, report, commit=self.election.fenced)

    def watch_health(self) -> AsyncIterator[Document | None]:
        """Iterate over the current health report (None if absent) and its later changes."""
        return self.documents.watch(self.layout.health)

    async def _delete(self, path: str, as_leader: bool) -> None:
        await self.documents.delete(path, commit=self.election.fenced if as_leader else None)

    async def _documents_in(self, folder: str) -> dict[str, Document]:
        result: dict[str, Document] = {}
        for name in await self.documents.names(folder):
            if not is_name(name):
                result[name] = Document(InvalidDocument("invalid run name"), ABSENT, "", 0)
            elif (document := await self.documents.get(f"{folder}/{name}")) is not None:
                result[name] = document
        return result
