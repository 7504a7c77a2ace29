"""The members that take nothing from this one, though others may reach them. Pure."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.base.clock import Clock
from paramserver.base.identity import PeerId
from paramserver.base.timing import REPORT_UNREACHABLE_AFTER
from paramserver.errors import OutOfMemory, ParamserverError, RequestFailed


class ReplicationLink(NamedTuple):
    """What this member passes on: the changes of a table, or the commands of the run if it is None.

    The ``snapshots`` of slices, which a newcomer gets first, are another matter than what follows them.
    """

    successor: PeerId
    table: str | None
    snapshots: bool = False


class LinkMonitor:
    """Remembers since when this member fails to pass something on to the next one of its chains.

    A member without memory for one table may well take another.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._failing_since: dict[ReplicationLink, float] = {}
        self._unreachable: dict[ReplicationLink, None] = {}

    def __repr__(self) -> str:
        return f"<LinkMonitor: {', '.join(map(str, self._unreachable)) or 'none'}>"

    def record_failure(self, link: ReplicationLink, error: ParamserverError) -> None:
        """Note a request that failed, or for which the member has no memory; others prove it well."""
        if not isinstance(error, RequestFailed | OutOfMemory):
            self.reset(link)
        elif (
            self._clock() - self._failing_since.setdefault(link, self._clock())
            >= REPORT_UNREACHABLE_AFTER
        ):
            self._unreachable[link] = None

    def reset(self, link: ReplicationLink) -> None:
        """Forget the failures: the member has answered, or the leader knows of them."""
        self._failing_since.pop(link, None)
        self._unreachable.pop(link, None)

    def remove_table(self, table: str) -> None:
        """Forget the failures of a table that is gone."""
        for link in [link for link in self._failing_since if link.table == table]:
            self.reset(link)

    @property
    def unreachable(self) -> tuple[ReplicationLink, ...]:
        """The members that the leader has to know of."""
        return tuple(self._unreachable)
