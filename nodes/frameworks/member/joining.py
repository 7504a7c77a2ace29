"""The protocol by which a newcomer catches up with the members, and then fetches their state.

A *preview* is a saved state without its large tensors. It tells the newcomer where the script is, so
that the newcomer can seek in its data while the members train on. The *cursor* is their position.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from pathlib import Path
from typing import NamedTuple

from nodes.frameworks.member.interface import SavedState, StateKey, StateStore
from nodes.frameworks.member.session import SchedulerSession
from paramserver.base import cancel_and_wait
from paramserver.errors import ParamserverError, StorageFailed, TryAgain, UserError
from paramserver.scheduler.messages import Cursor, MemberPlan, Preview, Readiness

log = logging.getLogger(__name__)

MAX_PREVIEW_FAILURES = 3
"""A newcomer joins anew once it has failed to fetch this many previews in a row."""


class Start(NamedTuple):
    """The plan under which a worker starts, and its state, or None to start at the script's top."""

    plan: MemberPlan
    file: Path | None


class JoinProtocol:
    """Fetches a worker's previews and its first state, and later offers previews to other workers.

    The coroutines raise like those of `ScriptMember`. Any thread may read the properties.

    Attributes:
        start: What the worker starts from, once it has fetched that. The transfer begins as soon as the
            scheduler allows it, whatever the script is doing, because the members wait for it.
    """

    def __init__(self, session: SchedulerSession, store: StateStore) -> None:
        self.start: Start | None = None
        self._session = session
        self._store = store
        self._last_fetched = 0
        self._last_offered = 0
        self._served: set[int] = set()
        session.spawn(store.serve())
        session.spawn(self._fetch_start())
        session.changes.subscribe(self._release_unused)

    # The newcomer's side

    @property
    def cursor(self) -> Cursor | None:
        """The members' last known position."""
        return self._session.state.cursor

    @property
    def must_wait_for_epoch(self) -> bool:
        """True if an earlier process of this worker has failed, or fallen behind, within an epoch."""
        return self._session.join_status.is_deferred or self._session.state.fell_behind

    async def fetch_preview(self) -> Path | None:
        """Fetch a newer preview and return its file, or return None once `start` is set instead."""
        session = self._session
        failures = 0
        while True:
            session.wanted_preview = self._last_fetched + 1
            session.report_soon()
            await session.until(lambda: self.start or self._new_preview())
            preview = self._new_preview()
            if preview is None:
                return None
            self._last_fetched = preview.number
            key = None if preview.source is None else StateKey("preview", preview.number)
            try:
                file = await self._fetch(key, preview)
            except TryAgain:
                failures += 1
                if failures == MAX_PREVIEW_FAILURES:
                    raise
                continue
            finally:
                self._served.add(preview.number)
            session.wanted_preview = 0
            session.has_preview = True
            session.report_soon()
            return file

    def _new_preview(self) -> Preview | None:
        """Return the preview that the scheduler has assigned, unless it was already fetched."""
        preview = self._session.state.preview
        if preview is None or preview.number <= self._last_fetched:
            return None
        return preview

    async def _fetch_start(self) -> None:
        """Wait until the scheduler admits this worker, fetch its first state, and set `start`."""
        session = self._session
        await session.until(lambda: session.state.start)
        plan = session.state.start
        assert plan is not None
        session.join_status.joined_at = session.state.place
        is_first_worker = plan.generation == 1
        key = None if is_first_worker else StateKey("admission", plan.generation)
        self.start = Start(plan, await self._fetch(key, plan))
        session.changes.notify()

    async def _fetch(self, key: StateKey | None, origin: Preview | MemberPlan) -> Path | None:
        """Fetch a state, or raise `TryAgain` if that fails or the source of ``origin`` is lost."""
        session = self._session
        results: list[Path | ParamserverError | None] = []

        async def fetch() -> None:
            try:
                results.append(await self._store.fetch(key, session.record_progress))
            except UserError as error:
                session.fail(error)
            except ParamserverError as error:
                results.append(error)
            session.changes.notify()

        task = session.spawn(fetch())
        await session.until(
            lambda: results or (key and origin.source not in session.latest.members)
        )
        if not results:
            await cancel_and_wait(task)
            raise TryAgain("the worker from which it was fetching the script's state is gone")
        if isinstance(results[0], StorageFailed) and key is not None:
            # Only a checkpoint comes from the driver's storage, so this worker's own disk has failed.
            # Unlike a restart, a failure is shown and counted, and the run then does without it.
            session.end(results[0])
        if isinstance(results[0], ParamserverError):
            raise TryAgain(f"could not fetch the script's state: {results[0]}") from results[0]
        return results[0]

    async def await_start(self, readiness: Readiness, known: Cursor | None) -> None:
        """Ask to enter the plan, and wait until `start` is set or `cursor` differs from ``known``."""
        session = self._session
        if session.readiness != readiness:
            session.readiness = readiness
            session.report_soon()
        await session.until(lambda: self.start or self.cursor != known)

    async def report_lag(self, reason: str) -> None:
        """Have the run tell its user why this worker does not take part yet."""
        self._session.report_soon(lag=reason)

    async def start_again(self, reason: str, *, waits_for_epoch: bool) -> None:
        """Leave the run and raise `TryAgain`, because this newcomer cannot join the current epoch."""
        error = TryAgain(f"{self._session.me.name} {reason}")
        await self.report_lag(reason)
        await self._session.say_goodbye(error, "behind" if waits_for_epoch else "left")
        raise error

    # The members' side

    @property
    def due_preview(self) -> int | None:
        """The number of the preview that this member must save at its current boundary, if any."""
        number = self._session.state.preview_request
        return number if number > self._last_offered else None

    async def offer_preview(self, number: int, file: Path) -> None:
        """Offer the ``file`` that the script has written as its `due_preview`, in the background."""
        session = self._session
        state = SavedState(file, session.step, checkpoint=False)

        async def offer() -> None:
            try:
                await self._store.offer(StateKey("preview", number), state)
            except ParamserverError as error:  # the newcomers will fail to fetch it, and ask again
                log.warning("could not offer a preview to the new workers: %s", error)
                with contextlib.suppress(OSError):
                    await asyncio.to_thread(file.unlink)
            self._served.add(number)
            session.report_soon(saved_preview=max(number, session.news.get("saved_preview", 0)))

        self._last_offered = number
        session.spawn(offer())

    def _release_unused(self) -> None:
        """Delete the previews that no newcomer needs any more."""
        if self._served and self._session.error is None:
            for number in sorted(self._served.difference(self._session.state.previews_in_use)):
                self._served.remove(number)
                self._store.release(StateKey("preview", number))
