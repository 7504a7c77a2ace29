"""The `Joining` of a worker in a cluster, which passes the script's calls to the member's loop."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from nodes.frameworks.group import Cursor, Readiness
from nodes.frameworks.member.member import ScriptMember


class ClusterJoining:
    """Implements `Joining` for a member that has started from a preview.

    Args:
        member: That member.
        call: Awaits a coroutine function on the member's event loop, and returns its result.
        on_file: Receives each newer preview, and finally the state.
    """

    def __init__(
        self,
        member: ScriptMember,
        call: Callable[[Callable[[], Awaitable[Any]]], Any],
        on_file: Callable[[Path], None],
    ) -> None:
        self._member = member
        self._protocol = member.joins
        self._call = call
        self._on_file = on_file
        self._fetched_at = time.monotonic()

    @property
    def cursor(self) -> Cursor | None:
        """See `Joining.cursor`."""
        return self._protocol.cursor

    @property
    def must_wait_for_epoch(self) -> bool:
        """See `Joining.must_wait_for_epoch`."""
        return self._protocol.must_wait_for_epoch

    @property
    def preview_age(self) -> float:
        """See `Joining.preview_age`."""
        return time.monotonic() - self._fetched_at

    def fetch_preview(self) -> Path:
        """See `Joining.fetch_preview`."""
        file: Path = self._call(self._protocol.fetch_preview)
        self._fetched_at = time.monotonic()
        self._on_file(file)
        return file

    def await_state(self, readiness: Readiness, known: Cursor | None) -> Path | None:
        """See `Joining.await_state`."""
        file: Path | None = self._call(partial(self._member.await_state, readiness, known))
        if file is not None:
            self._on_file(file)
        return file

    def report_lag(self, reason: str) -> None:
        """See `Joining.report_lag`."""
        self._call(partial(self._protocol.report_lag, reason))
