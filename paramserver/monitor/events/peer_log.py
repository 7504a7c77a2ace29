"""A peer's operator log: membership changes, coordinator outages, and the events of its runs."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import cast

from paramserver.base import POLL_INTERVAL, Clock, pluralize
from paramserver.coordination import Coordinator
from paramserver.monitor.events.membership import DEBOUNCE
from paramserver.monitor.events.progress import EventLines
from paramserver.monitor.status.snapshot import StatusSource
from paramserver.scheduler import RunDocument
from paramserver.training import EventStream

log = logging.getLogger(__name__)

EPOCH_LOG_INTERVAL = 5.0
"""Minimum average seconds between two epoch lines."""
MAX_POLL_RATE = 10
"""Status requests per second that all peers of a cluster together send to the scheduler."""


async def log_cluster_events(peer: StatusSource) -> None:
    """Log membership, coordinator and run events as `peer` observes them, until cancelled."""
    session = peer.coordinator.session
    outages = OutageLog(peer.coordinator)
    unsubscribe = session.changes.subscribe(outages.update)  # a poll would miss a quick restart
    try:
        await _log_members_and_runs(peer)
    finally:
        unsubscribe()


async def _log_members_and_runs(peer: StatusSource) -> None:
    """Poll the cluster's members and runs, and log what has changed, until cancelled."""
    coordinator = peer.coordinator
    runs = peer.runs
    view = peer.view
    run_logs: dict[str, AttemptLog] = {}
    loop = asyncio.get_running_loop()
    next_poll = 0.0
    cluster_map = view.map
    under_way = {(name, run.attempt) for name, run in cluster_map.runs.items()}

    def map_changed() -> bool:
        return view.map is not cluster_map

    def write_event(run: str, line: str) -> None:
        log.info("%s", f"run {run}: {line}" if len(run_logs) > 1 else line)

    async def fetch_news(run: str) -> Mapping[str, object] | None:
        attempt = run, cluster_map.runs[run].attempt
        return await runs.fetch_summary(run, run_logs[run].seen(attempt) if run in run_logs else 0)

    while True:
        cluster_map = view.map
        documents: dict[str, Mapping[str, object] | None] = {
            name: runs.document(name) for name in cluster_map.runs
        }
        remote = [name for name in documents if not runs.is_primary(name)]
        if remote and loop.time() >= next_poll:
            summaries = await asyncio.gather(*map(fetch_news, remote))
            documents |= {name: one for name, one in zip(remote, summaries, strict=True) if one}
            peers = len(coordinator.members.current)
            next_poll = loop.time() + max(EPOCH_LOG_INTERVAL, peers / MAX_POLL_RATE)
        if (line := peer.membership.poll(coordinator)) is not None:
            log.info("%s", line)
        for name in [name for name in run_logs if name not in documents]:
            run_logs[name].update(None, runs.ended.document if runs.ended else None)
            del run_logs[name]
        for name, document in documents.items():
            if name not in run_logs:
                run_logs[name] = AttemptLog(
                    partial(log.info, "%s"), partial(write_event, name), under_way=under_way
                )
            run_logs[name].update((name, cluster_map.runs[name].attempt), document)
        await view.changes.until(map_changed, POLL_INTERVAL)  # a run may be shorter than one poll


class OutageLog:
    """Logs each loss of the connection to the ``coordinator``, and whether the session survived it."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._lost_session: int | None = None

    def update(self) -> None:
        """Log a line if the connection was lost or has returned since the last call."""
        coordinator = self._coordinator
        subject = f"the coordinator at {coordinator.host}"
        if coordinator.state in ("suspended", "expired") and self._lost_session is None:
            self._lost_session = coordinator.session.id
            log.info("%s is unreachable: waiting for it", subject)
        elif coordinator.state == "connected" and self._lost_session is not None:
            fate = "continues" if coordinator.session.id == self._lost_session else "is new"
            self._lost_session = None
            log.info("%s is reachable again: this peer's session %s", subject, fate)


class AttemptLog:
    """Writes the start, the events and the outcome of each attempt of a run.

    Args:
        write: Called with each line that names the run.
        write_event: Called with the line of each event, which does not.
        clock: Returns monotonic seconds.
        under_way: The attempts that began before this peer did. The events in the first document of
            such an attempt are history, and are not written.
    """

    def __init__(
        self,
        write: Callable[[str], None],
        write_event: Callable[[str], None],
        clock: Clock = time.monotonic,
        under_way: Collection[tuple[str, int]] = (),
    ) -> None:
        self._write = write
        self._write_event = write_event
        self._clock = clock
        self._under_way = under_way
        self._select(None)

    def _select(self, attempt: tuple[str, int] | None) -> None:
        self._attempt = attempt
        self._ended = attempt is None
        self._lines = EventLines(self._write_event, EPOCH_LOG_INTERVAL, self._clock)
        self._stream = EventStream(self._lines)
        self._report_idle_at: float | None = None  # None with workers, infinite once reported

    def seen(self, attempt: tuple[str, int]) -> int:
        """Return the number of the last event of an ``attempt`` that needs no more logging."""
        return self._stream.cursor if attempt == self._attempt else 0

    def update(
        self, attempt: tuple[str, int] | None, document: Mapping[str, object] | None
    ) -> None:
        """Log what has happened in the run since the last call.

        Args:
            attempt: Name and attempt number of the run in the cluster map, or None.
            document: Status of that run or of the previous run, if known.
        """
        if attempt != self._attempt:
            self._follow(document, removed=True)
            self._select(attempt)
            if attempt is not None and attempt in self._under_way:
                self._write(f"run {attempt[0]} is in progress")
            elif attempt is not None:
                self._write(f"run {attempt[0]} {'started' if attempt[1] == 1 else 'resumed'}")
        self._follow(document, removed=False)

    def _follow(self, document: Mapping[str, object] | None, *, removed: bool) -> None:
        """Log the new events in a run's status ``document``, and the run's outcome once it has ended.

        ``removed`` is True if the run is no longer in the cluster map.
        """
        if self._attempt is None or self._ended:
            return
        name = self._attempt[0]
        outcome = "ended"
        if document is not None and (document["run"], document.get("attempt")) == self._attempt:
            run = cast(RunDocument, document)
            if self._stream.run is None and self._attempt in self._under_way:
                self._stream.skip(run)
            self._stream(run)
            removed = removed or run["phase"] == "finished"
            outcome = _format_outcome(run)
            if run["workers"] or removed:
                self._report_idle_at = None
            elif self._report_idle_at is None:
                self._report_idle_at = self._clock() + DEBOUNCE
            elif self._clock() >= self._report_idle_at:
                self._report_idle_at = math.inf
                self._write(f"run {name} is waiting for {run['waits_for'] or 'a worker'}")
        if removed:
            self._ended = True
            self._lines.flush()
            self._write(f"run {name} {outcome}")


def _format_outcome(run: RunDocument) -> str:
    after = f"after {pluralize(run['epochs'], 'epoch')}"
    if run["status"] == "done":
        loss = f", loss {run['loss']:.4f}" if run["loss"] is not None else ""
        return f"finished {after}{loss}"
    if run["status"] == "failed":
        return f"failed {after}: {run['error']}"
    # The scheduler is not told why a run is removed. If its driver is gone, health has reported that.
    reason = f": {run['stopped_because']}" if run["stopped_because"] else ""
    return f"was stopped {after}{reason}"
