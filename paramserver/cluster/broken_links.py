"""The members that take nothing from this one, though others may reach them. Pure."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.base.clock import Clock
from paramserver.base.identity import PeerId
from paramserver.base.timing import REPORT_UNREACHABLE_AFTER
from paramserver.errors import OutOfMemory, ParamserverError, RequestFailed


class Feed(NamedTuple):
    """What this member passes on: the changes of a table, or the commands of the run if it is None.

    The ``images`` of slices, which a newcomer gets first, are another matter than what follows them.
    """

    member: PeerId
    table: str | None
    images: bool = False


class BrokenLinks:
    """Remembers since when this member fails to pass something on to the next one of its chains.

    A member without memory for one table may well take another.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._failing: dict[Feed, float] = {}
        self._cut_off: dict[Feed, None] = {}

    def __repr__(self) -> str:
        return f"<BrokenLinks: {', '.join(map(str, self._cut_off)) or 'none'}>"

    def failed(self, feed: Feed, error: ParamserverError) -> None:
        """Note a request that failed, or for which the member has no memory; others prove it well."""
        if not isinstance(error, RequestFailed | OutOfMemory):
            self.forget(feed)
        elif (
            self._clock() - self._failing.setdefault(feed, self._clock())
            >= REPORT_UNREACHABLE_AFTER
        ):
            self._cut_off[feed] = None

    def forget(self, feed: Feed) -> None:
        """Forget the failures: the member has answered, or the leader knows of them."""
        self._failing.pop(feed, None)
        self._cut_off.pop(feed, None)

    def forget_table(self, table: str) -> None:
        """Forget the failures of a table that is gone."""
        for feed in [feed for feed in self._failing if feed.table == table]:
            self.forget(feed)

    @property
    def cut_off(self) -> tuple[Feed, ...]:
        """The members that the leader has to know of."""
        return tuple(self._cut_off)
