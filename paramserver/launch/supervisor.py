"""Supervises a run's peers through their launcher: restarts them, and reports queues and errors."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Literal

from paramserver.base import TERMINATION_SIGNALS, echo, in_background, pluralize, private_opener
from paramserver.errors import NotReady, ParamserverError, TryAgain
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import Launcher, LaunchJob, PeerStatus
from paramserver.launch.logs import failure_reason, peer_error, startup_progress

log = logging.getLogger(__name__)

MIN_UPTIME = 12.0
"""Seconds a peer must run for its count of consecutive crashes to reset."""
MAX_CRASHES = 5
"""Consecutive crashes after which a peer is no longer restarted."""
RETRY_DELAY = 30.0
"""Seconds between the further restarts of a peer that only keeps failing to reach its cluster."""
FIRST_NOTICE_AFTER = 2.0
NOTICE_INTERVAL = 30.0
"""Seconds between notices about peers in the cluster manager's queue."""

Verdict = Literal["healthy", "crashed", "final"]
"""The caller's judgment of a peer that has exited.

"healthy" means that the peer had done useful work, which resets its count of crashes. "crashed" means
that it had not. "final" means that it must not be restarted.
"""


class Supervisor:
    """Keeps the peers of a job running.

    The first restart is immediate. Consecutive crashes back off by 1 s, 2 s and so on, up to
    `MAX_CRASHES`. After SIGTERM a local peer stays down, because its user stopped it. A peer on a
    cluster manager is requested again, because it was preempted.

    A peer that cannot reach its cluster is never given up once the run has started, because an
    overload or an outage passes. After `MAX_CRASHES`, it is restarted rarely, and counts as absent.

    Args:
        launcher: Starts the peers; already connected.
        job: The launcher's job.
        workers: The names of the peers that are workers. The run needs at least one of them.
        bootstrap: What the peers need to join.
        report: Called with each message for the user.
        recovery_timeout: Seconds for which a new leader waits for missing replicas before it
            declares them lost. After a cluster manager starts a replacement, the run waits that much
            longer.
        review: Returns the `Verdict` on a peer that has exited, or None to judge the peer by its
            uptime. A caller that passes ``review`` must itself end a run that has no workers left.

    Attributes:
        gone: The peers that will not be restarted, each with the error that ended it.
        crashed: Those of them that are workers and have crashed too often, each with how it has.
        absent: The peers whose hosts are away, or that keep failing to join. Nothing waits for them.
        replaced: The total number of restarts.
        run_started: Set this when the run has started. Until then, a peer's error fails the run.
        needed: The numbers of workers and of shards that the run needs in order to start or continue.
            While fewer are running, the run waits up to ``launch.queue_timeout`` for the cluster
            manager to start more.
        waits_for: Describes the queue while too few peers run; otherwise None.
    """

    def __init__(
        self,
        launcher: Launcher,
        job: LaunchJob,
        workers: Collection[str],
        bootstrap: BootstrapInfo,
        report: Callable[[str], None] = echo,
        recovery_timeout: float = 0.0,
        review: Callable[[str], Verdict | None] | None = None,
    ) -> None:
        self._launcher = launcher
        self._job = job
        self._bootstrap = bootstrap
        self._workers = frozenset(workers)
        self._report = report
        self._recovery_timeout = recovery_timeout
        self._review = review
        self._recovering_until = -math.inf
        self.gone: dict[str, ParamserverError] = {}
        self.crashed: dict[str, str] = {}
        self.absent: frozenset[str] = frozenset()
        self.replaced = 0
        self.run_started = False
        self._shards = frozenset(job.commands.keys() - self._workers)
        least = job.min_peers - len(self._shards)
        self.needed = least, len(self._shards) or least
        self.waits_for: str | None = None
        self._running_since: dict[str, float] = {}
        self._crashes: Counter[str] = Counter()
        self._restart_at: dict[str, float] = {}
        self._shown: set[tuple[str, str]] = set()
        self._queued_since: float | None = None
        self._notice_at = math.inf
        self._statuses: Mapping[str, PeerStatus] = {}
        self._responding = True
        self._progressed = False
        self._error: BaseException | None = None

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Supervisor]:
        """Start the peers, supervise them inside the context, and then stop them.

        Raises:
            ParamserverError: The cluster manager refused the job.
        """
        loop = asyncio.get_running_loop()
        # One thread: calls never overlap, and it outlives the child processes that it starts.
        thread = ThreadPoolExecutor(1, "launcher")
        context = copy_context()  # says where `echo` writes

        def call(work: Callable[[], None]) -> asyncio.Future[None]:
            return loop.run_in_executor(thread, context.run, work)

        async def watch() -> None:
            try:
                while True:
                    await call(lambda: self.poll(time.monotonic()))
                    await asyncio.sleep(self._launcher.poll_interval)
            except Exception as error:
                self._error = error

        try:
            names = list(self._job.commands)
            await call(lambda: self._launcher.start(names, self._bootstrap))
            async with in_background(watch()):
                yield self
        finally:
            stopped = call(self._stop)
            thread.shutdown(wait=False)
            await asyncio.shield(stopped)

    def add(self, names: Collection[str], workers: Collection[str]) -> None:
        """Also supervise the peers ``names``, which the launcher starts by itself.

        Those that are not listed in ``workers`` are shards.
        """
        self._workers = self._workers.union(workers)
        self._shards = self._shards.union(names) - self._workers

    def check(self) -> bool:
        """Return True if the run should keep waiting: peers are queued, or are starting slowly.

        Raises:
            ParamserverError: A peer failed before the run started, no worker can be restarted, or
                the queue timed out. The leader reports lost shards, because it knows their slices.
        """
        if self._error is not None:
            raise self._error
        progressed = self._progressed
        self._progressed = False
        return progressed or self.waits_for is not None

    def is_running(self, name: str) -> bool:
        """Return True if ``name`` is one of the job's peers, and was running at the latest poll."""
        return name in self._running_since and name not in self.absent

    def poll(self, now: float) -> None:
        """Poll the cluster manager, and restart the peers whose backoff has expired at ``now``. Blocks.

        Raises:
            ParamserverError: See `check`.
        """
        try:
            statuses = self._launcher.poll()
        except ParamserverError as error:  # the peers train on without their cluster manager
            if self._responding:
                self._report(f"{error}; peers cannot be restarted until it responds")
            self._responding = False
            self._watch_queue(self._statuses, now)
            return
        self._responding = True
        self._statuses = statuses
        self.absent = frozenset(
            name
            for name, status in statuses.items()
            if status.state == "absent" or self._keeps_failing(name, now)
        )
        for name, status in statuses.items():
            if status.state == "running":
                is_replacement = (
                    name not in self._running_since and 0 < self._crashes[name] < MAX_CRASHES
                )
                if is_replacement and self._bootstrap.remote:
                    self._recovering_until = now + self._recovery_timeout
                self._running_since.setdefault(name, now)
                if not self.run_started:
                    self._show_progress(name)
            elif status.state == "exited" and name not in self.gone:
                if name not in self._restart_at:
                    self._handle_exit(name, status, now)
                if self._restart_at.get(name, math.inf) <= now:
                    self._restart(name, now)
        if now < self._recovering_until:
            self._progressed = True
        if self._review is None and self._workers <= self.gone.keys():
            raise [*self.gone.values()][-1]
        self._watch_queue(statuses, now)

    def _keeps_failing(self, name: str, now: float) -> bool:
        uptime = now - self._running_since.get(name, now)
        return self._crashes[name] >= MAX_CRASHES and uptime < RETRY_DELAY

    def _show_progress(self, name: str) -> None:
        for text in startup_progress(self._launcher.logs(name)):
            if (name, text) not in self._shown:
                self._shown.add((name, text))
                self._report(f"{name}: {text}")
                self._progressed = True

    def _handle_exit(self, name: str, status: PeerStatus, now: float) -> None:
        output = self._save_logs(name)
        code = status.exit_code
        error = peer_error(name, status, output, str(self._job.directory / f"{name}.log"))
        local = not self._bootstrap.remote
        verdict = self._review(name) if self._review is not None else None
        lasted = now - self._running_since.pop(name, now) >= MIN_UPTIME
        if verdict == "final" or status.final:
            self.gone = {**self.gone, name: error}
            return
        if status.excused:
            verdict = "healthy"
        fatal = local or (code and not isinstance(error, TryAgain))
        if fatal and not self.run_started and verdict is None:
            raise error
        if local and code is not None and (code == 0 or -code in TERMINATION_SIGNALS):
            self._give_up(name, error)
            return
        reason = failure_reason(output) if code is not None and code > 0 else None
        what = f"{name} {status.describe_exit()}" + (f" ({reason})" if reason else "")
        # A peer that cannot reach its driver takes long to fail, but has never worked.
        if verdict == "healthy" or (verdict is None and lasted and code != NotReady.exit_code):
            self._crashes[name] = 0
        is_cut_off = code == NotReady.exit_code or (code == TryAgain.exit_code and lasted)
        if is_cut_off and self.run_started and self._crashes[name] + 1 >= MAX_CRASHES:
            if self._crashes[name] < MAX_CRASHES:
                self._report(f"{what}: restarting it every {RETRY_DELAY:g} s from now on")
            self._crashes[name] = MAX_CRASHES
            self._restart_at[name] = now + RETRY_DELAY
        else:
            self._schedule_restart(name, what, error, now)

    def _schedule_restart(self, name: str, what: str, error: ParamserverError, now: float) -> None:
        self._crashes[name] += 1
        if (crashes := self._crashes[name]) >= MAX_CRASHES:
            file = self._job.directory / f"{name}.log"
            self._report(f"{what}, {crashes} times in a row: giving up; see {file}")
            if name in self._workers:
                self.crashed = {**self.crashed, name: f"{what}, {crashes} times in a row"}
            self._give_up(name, error)
            return
        backoff = float(crashes - 1)
        self._restart_at[name] = now + backoff
        self._report(f"{what}: restarting it" + (f" in {backoff:g} s" if backoff else ""))

    def _give_up(self, name: str, error: ParamserverError) -> None:
        self.gone = {**self.gone, name: error}  # a copy, because the event loop reads it
        left = (self._workers | self._shards) - self.gone.keys()
        if not self.run_started and len(left) < self._job.min_peers:
            raise error

    def _restart(self, name: str, now: float) -> None:
        del self._restart_at[name]
        try:
            self._launcher.start([name], self._bootstrap)
        except ParamserverError as error:
            self._schedule_restart(name, str(error), error, now)
        else:
            self.replaced += 1

    def _watch_queue(self, statuses: Mapping[str, PeerStatus], now: float) -> None:
        """Report the queued peers that the run is waiting for, and fail if the wait takes too long."""
        awaited = [status for name, status in statuses.items() if name not in self.absent]
        pending = [status for status in awaited if status.state == "pending"]
        running = {name for name, status in statuses.items() if status.state == "running"}
        roles = zip((self._workers, self._shards or self._workers), self.needed, strict=True)
        if not pending or all(len(running & names) >= count for names, count in roles):
            self.waits_for = None
            self._queued_since = None
            return
        blocked = [status.detail for status in pending if status.blocked]
        possible = len(self._job.commands) - len(self.gone) - len(blocked)
        if blocked and not self.run_started and possible < self._job.min_peers:
            raise NotReady(f"{self._job.config.on} cannot start the peers: {blocked[0]}")
        if self._queued_since is None:
            self._queued_since = now
            self._notice_at = now + FIRST_NOTICE_AFTER
        config = self._job.config
        waited = now - self._queued_since
        reasons = "; ".join(sorted({status.detail for status in pending if status.detail}))
        self.waits_for = f"{config.on} to start {pluralize(len(pending), 'peer')}" + (
            f" ({reasons})" if reasons else ""
        )
        if waited > config.queue_timeout:
            raise NotReady(
                f"waited {waited:.0f} s (launch.queue_timeout) for {self.waits_for}: ask for "
                "fewer peers or resources, or raise the timeout"
            )
        if now >= self._notice_at:
            self._notice_at = now + NOTICE_INTERVAL
            least = self._job.min_peers
            elastic = not self.run_started and least < len(self._job.commands)
            self._report(
                f"waiting for {self.waits_for}; {len(running)} running after {waited:.0f} s"
                + (f", and the run starts with {least}" if elastic else "")
            )

    def _save_logs(self, name: str) -> str:
        """Return a peer's output. If the peer is remote, also append it to the local log file."""
        output = self._launcher.logs(name)
        if output and self._bootstrap.remote:
            try:
                path = self._job.directory / f"{name}.log"
                with open(path, "a", encoding="utf-8", opener=private_opener) as file:
                    file.write(output)
            except OSError as error:
                log.warning("cannot save the log of %s: %s", name, error.strerror)
        return output

    def _stop(self) -> None:
        try:
            if self._bootstrap.remote and self._responding:
                for name in self._running_since:
                    self._save_logs(name)
        finally:
            self._launcher.stop()
