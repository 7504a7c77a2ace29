"""Feeds a follow run its files after the first fit, and commits a version at the end of each.

The invariant is that every checkpoint after the first fit lies between two files, and names the
position of the last file that it has learned. The scheduler gets a file only once the previous one is
committed, so no other record of progress is needed to learn each file exactly once.

For example, version 8 has position 11, and the driver is killed during the file at position 12. The
next driver restores version 8, which has no step of that file, and asks the feed for the file after 11.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from paramserver.base import POLL_INTERVAL, Backoff, Notifier, escape_controls
from paramserver.checkpoint import MODEL_FILE, Checkpoint, Version, open_directory, parse_location
from paramserver.client import SCHEDULER_UNAVAILABLE
from paramserver.config import Phase, TableRunSpec
from paramserver.errors import Diverged, Moved, NonFinite, TryAgain, UserError
from paramserver.scheduler import RunDocument
from paramserver.scheduler.messages import (
    DataFile,
    FeedStatus,
    HeldFile,
    StartFilePass,
    VersionDone,
)
from paramserver.training.context import PeerContext, ask_scheduler
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.rollback import apply_rollback
from paramserver.training.driver.table_saver import TableSaver
from paramserver.training.feed import NewFile
from paramserver.training.task import Task

log = logging.getLogger(__name__)

T = TypeVar("T")

_TRANSIENT = (*SCHEDULER_UNAVAILABLE, Moved, TryAgain)


class Rewound(Exception):
    """Ends a follow run's attempt after a rollback or a bad file has made its weights obsolete.

    The driver then starts a new attempt from the newest version.
    """


class FileFollower:
    """The part of a follow run's driver that has each new file learned, and saves a version after it.

    Each attempt has its own follower, which is idle during the first fit.

    Args:
        plan: The run, with its feed and its log.
        spec: The attempt's specification.
        peer: The driver's peer.
        output: The run's directory.
        saver: Writes the versions.
        fetch_payloads: Returns the statistics of the last test pass, given its number of examples.

    Attributes:
        newest: The version that the attempt has last committed, or else restored.
        committing: Held while the log of checkpoints changes. A graceful stop waits for it.
    """

    def __init__(
        self,
        plan: Plan[Task],
        spec: TableRunSpec,
        peer: PeerContext,
        output: Path,
        saver: TableSaver,
        fetch_payloads: Callable[[int], Awaitable[list[bytes]]],
    ) -> None:
        if plan.feed is None or plan.log is None:
            raise UserError(f"run {spec.name} follows files: resume it with `paramserver train`")
        self._plan = plan
        self._feed = plan.feed
        self._log = plan.log
        self._spec = spec
        self._peer = peer
        self._output = output
        self._saver = saver
        self._fetch_payloads = fetch_payloads
        start = plan.resume.checkpoint if plan.resume is not None else None
        self.newest = start if start is not None and start.version is not None else None
        self.committing = asyncio.Lock()
        self._known = plan.log.newest  # the last commit that the table is known to reflect
        self._state: RunDocument | None = None
        self._changes = Notifier()
        self._file: NewFile | None = None
        self._held: HeldFile | None = None
        self._passes = 0
        self._quarantined: tuple[int, str | None] = 0, None
        self._warnings: dict[str, str] = {}
        self._skipped_rows = 0
        self._reported: FeedStatus | None = None
        self._call: asyncio.Future[Any] | None = None

    async def observe(self, state: RunDocument) -> None:
        """Pass the run's latest status to the follower.

        Call this for each status from the scheduler.

        Raises:
            Rewound: Training has diverged on a file, which is now quarantined.
        """
        self._state = state
        self._changes.notify()
        if state["cause"] == Diverged.__name__ and self._file is not None:
            await self._quarantine(self._file, str(state["error"]))

    async def run(self) -> None:
        """Learn one file after another, until cancelled.

        Raises:
            Rewound: The run was rolled back, or a file has made its table overflow.
            LockLost: Another driver has taken over.
        """
        score = await self._wait_for_pass()
        if self.newest is None:
            await self._commit(
                Version(position=self._feed.start, examples=self._spec.examples, score=score)
            )
        else:
            await self._take_over(self.newest)
            await self._blocking(self._saver.delete_leftovers)
        while True:
            file = self._file = await self._wait_for_file()
            await self._learn(file)
            self._file = None

    async def _learn(self, file: NewFile) -> None:
        """Score a file. Unless the feed then holds it back, train on it and commit a version."""
        score = await self._pass_over(file, trains=False)
        payloads = await self._retry(partial(self._fetch_payloads, file.examples))
        details, reason = await self._retry(
            partial(self._blocking, self._feed.judge, file, payloads)
        )
        score |= {name: float(value) for name, value in details.items() if math.isfinite(value)}
        if reason is not None:
            name = escape_controls(file.name)
            self._held = HeldFile(name, file.examples, score, escape_controls(reason))
            return
        self._held = None
        await self._pass_over(file, trains=True)
        version = Version(
            file=file.name, position=file.position, examples=file.examples, score=score
        )
        try:
            await self._commit(version)
        except NonFinite as error:
            await self._quarantine(file, str(error))

    async def _pass_over(self, file: NewFile, *, trains: bool) -> dict[str, float]:
        data = DataFile(escape_controls(file.name), file.fingerprint, file.examples)
        await self._send(
            StartFilePass(self._spec.name, self._spec.attempt, self._passes, data, trains)
        )
        self._passes += 1
        return await self._wait_for_pass()

    async def settle(self) -> None:
        """Wait for any blocking call that is still running on a thread after `run` was cancelled.

        Otherwise the next attempt could choose its version just before a rollback commits another.
        """
        if self._call is not None:
            await asyncio.gather(self._call, return_exceptions=True)

    async def _take_over(self, start: Checkpoint) -> None:
        """Fence earlier writers, and check that ``start`` was not rolled back since it was chosen."""
        if self._plan.upload is not None:  # the old result there would make the run seem stopped
            await self._retry(partial(self._blocking, self._plan.upload))
        _, head = await self._retry(partial(self._blocking, self._log.take_over))
        last = head.version if head is not None else None
        own = start.version
        if last and own and last.restored_from and last.number > own.number and not start.is_named:
            raise TryAgain(
                f"run {self._spec.name} was rolled back while it started: resume it again"
            )

    async def _wait_for_pass(self) -> dict[str, float]:
        """Wait for the end of the first fit and of all requested passes; return the last score."""
        while True:  # the driver cancels this wait if the run ends or is unreachable
            state = self._state
            follow = state["follow"] if state and state["phase"] == Phase.WAIT.value else None
            if state and follow and follow["passes"] >= self._passes:
                return dict(state["test_metrics"])
            await self._changes.until(partial(self._differs_from, state), self._spec.timeout)

    def _differs_from(self, state: RunDocument | None) -> bool:
        return self._state is not state

    async def _wait_for_file(self) -> NewFile:
        await self._report()
        while True:
            file = await self._retry(self._poll)
            await self._report()
            if file is not None:
                return file
            await asyncio.sleep(self._feed.poll_interval)

    async def _poll(self) -> NewFile | None:
        """Return the next file, if there is one; raise `Rewound` after a requested rollback."""
        assert self.newest is not None
        assert self.newest.version is not None
        async with self.committing:
            refusal = await self._blocking(
                apply_rollback, self._log, self._feed.rewind, self._delete_model
            )
        if refusal is not None:
            log.warning("rollback refused: %s", refusal)
        # The log decides, because an earlier try may have failed after it committed the rollback.
        if self._log.newest is not self._known:
            raise Rewound
        file = await self._blocking(self._feed.next_file, self.newest.version.position)
        self._quarantined = await self._blocking(self._feed.quarantined)
        warnings = await self._blocking(self._feed.warnings)
        self._warnings = {kind: escape_controls(text) for kind, text in warnings.items()}
        self._skipped_rows = await self._blocking(self._feed.skipped_rows)
        return file

    def _delete_model(self, _: Checkpoint) -> None:
        """Delete the run's model file, because it may have learned the files that a rollback undoes."""
        run = parse_location(self._plan.url) if self._plan.url else self._output
        open_directory(run).delete([MODEL_FILE])

    async def _commit(self, version: Version) -> None:
        async def commit() -> None:
            async with self.committing:
                self.newest = await self._saver.save_version(version)
                self._known = self._log.newest

        await self._retry(commit)

    async def _quarantine(self, file: NewFile, reason: str) -> None:
        await self._blocking(self._feed.quarantine, file, reason)
        raise Rewound

    async def _retry(self, work: Callable[[], Awaitable[T]]) -> T:
        """Await ``work`` until it succeeds, and report a repeated failure as a problem of health.

        A follow run outlasts an outage of its files or its output, and loses nothing by waiting. If the
        cluster is what fails, the driver cancels this call after ``recovery_timeout``.
        """
        backoff = Backoff(POLL_INTERVAL, self._spec.timeout)
        failures = 0
        while True:
            try:
                return await work()
            except _TRANSIENT as error:
                failures += 1  # one failure is normal in a failover
                if failures == 2:
                    log.warning("%s; retrying", error)
                if failures >= 2:
                    await self._report(str(error))
            await backoff.sleep()

    async def _report(self, error: str | None = None) -> None:
        """Tell the scheduler the newest version and the feed's problems, if they have changed."""
        done = None
        if self.newest is not None and self.newest.version is not None:
            version = self.newest.version
            name = None if version.file is None else escape_controls(version.file)
            path = self.newest.directory
            done = VersionDone(
                version.number, name, version.score, version.restored_from, str(path.absolute())
            )
        status = FeedStatus(
            self._spec.name,
            self._spec.attempt,
            done,
            *self._quarantined,
            error,
            self._warnings,
            self._skipped_rows,
            self._held,
        )
        if status != self._reported:
            await self._send(status)
            self._reported = status

    async def _send(self, message: StartFilePass | FeedStatus) -> None:
        """Send a request to the scheduler, through failovers. The driver bounds the wait."""
        backoff = Backoff()
        while True:
            try:
                await ask_scheduler(self._peer, self._spec, message)
                return
            except SCHEDULER_UNAVAILABLE:
                await backoff.sleep()

    async def _blocking(self, function: Callable[..., T], *arguments: object) -> T:
        call = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
        self._call = call
        return await asyncio.shield(call)
