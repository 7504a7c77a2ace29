"""Znode paths of a cluster, all under ``/<cluster>/<generation>``.

After wiping the store, the operator increments the generation so that terms keep increasing.
"""

from __future__ import annotations

import asyncio
import re

from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import ConfigurationError, NodeExists, OutcomeUnknown, Unavailable

_NAME = re.compile(r"(?!\.{1,2}\Z)[A-Za-z0-9._-]{1,128}\Z")


class Layout:
    """The znode paths of one cluster."""

    def __init__(self, cluster: str, generation: int = 1) -> None:
        self.cluster = _validate_name(cluster, "cluster")
        self.generation = generation
        self.base = f"/{cluster}/{generation}"
        self.members = f"{self.base}/members"
        self.election = f"{self.base}/election"
        self.configs = f"{self.base}/config"
        self.outcomes = f"{self.base}/outcomes"
        self.map = f"{self.base}/map"
        self.saved_map = f"{self.base}/saved-map"
        self.health = f"{self.base}/health"

    def member(self, name: str) -> str:
        """Return the path of the znode that registers the peer ``name`` as a member."""
        return f"{self.members}/{_validate_name(name, 'peer')}"

    def config(self, run: str) -> str:
        """Return the path of a run's configuration."""
        return f"{self.configs}/{_validate_name(run, 'run')}"

    def outcome(self, run: str) -> str:
        """Return the path of a run's outcome."""
        return f"{self.outcomes}/{_validate_name(run, 'run')}"


class ParentNodes:
    """Creates the persistent parent znodes of a cluster on demand."""

    def __init__(self, store: CoordinationStore, layout: Layout) -> None:
        self._store = store
        self._layout = layout
        self._session: int | None = None
        self._lock = asyncio.Lock()

    def invalidate_cache(self) -> None:
        """Make the next `ensure` call check the parent znodes again, as they may have been deleted."""
        self._session = None

    async def ensure(self) -> None:
        """Create missing parent znodes, once per session.

        Raises:
            Unavailable, SessionExpired: The connection to the store was lost.
        """
        async with self._lock:
            session = self._store.session.id
            layout = self._layout
            if self._session == session:
                return
            folders = layout.members, layout.election, layout.configs, layout.outcomes
            for path in (f"/{layout.cluster}", layout.base, *folders):
                try:
                    await self._store.create(path, b"")
                except NodeExists:
                    continue
                except OutcomeUnknown as lost:
                    raise Unavailable(f"{path} may not exist yet: {lost}") from lost
            self._session = session


def is_name(name: str) -> bool:
    """Return True if ``name`` is a valid cluster, peer or run name."""
    return _NAME.match(name) is not None


def _validate_name(name: str, what: str) -> str:
    if not is_name(name):
        raise ConfigurationError(
            f"invalid {what} name {name!r}: use up to 128 letters, digits, dots, dashes or _"
        )
    return name
