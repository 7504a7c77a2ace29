"""Restarts crashed child processes, with backoff and a crash limit."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable

from paramserver.base.loop import TERMINATION_SIGNALS
from paramserver.base.waiting import cancel_and_wait
from paramserver.base.wording import echo
from paramserver.launch.children import POLL_INTERVAL, Child, Children

MIN_UPTIME = 12.0
"""Seconds a child must run for its count of consecutive crashes to reset."""
MAX_CRASHES = 5
"""Consecutive crashes after which a child is no longer restarted."""


class Supervisor:
    """Restarts crashed children, from `start` until the async context exits.

    The first restart is immediate. Consecutive crashes back off by 1 s, 2 s and so on, up to
    `MAX_CRASHES`. A child that shuts down gracefully, e.g. after SIGTERM, is not restarted.

    Args:
        children: The processes to supervise.
        report: Called with a message for the user after each crash.
    """

    def __init__(self, children: Children, report: Callable[[str], None] = echo) -> None:
        self._children = children
        self._report = report
        self._started: dict[str, float] = {}
        self._crashes: Counter[str] = Counter()
        self._restart_at: dict[str, float] = {}
        self._task: asyncio.Task[None] | None = None
        self.gone: dict[str, Child] = {}
        """Children that will not be restarted, by name."""
        self.replaced = 0
        """Total number of restarts."""

    async def __aenter__(self) -> Supervisor:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)

    @property
    def started(self) -> bool:
        """True once `start` has been called."""
        return self._task is not None

    def start(self) -> None:
        """Start supervising. Idempotent."""
        if self._task is None:
            self._task = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        while True:
            self.poll(time.monotonic())
            await asyncio.sleep(POLL_INTERVAL)

    def poll(self, now: float) -> None:
        """Detect exited children, and restart those whose backoff has expired at ``now``."""
        for child in tuple(self._children.all):
            if not child.ended or child.name in self.gone:
                continue
            if child.name not in self._restart_at:
                self._schedule_restart(child, child.exit_description, now)
            if self._restart_at.get(child.name, now + 1) <= now:
                self._restart(child, now)

    def _schedule_restart(self, child: Child, what: str, now: float) -> None:
        """Schedule an exited child's restart or give up on it, and report a crash."""
        code = child.process.returncode
        if code == 0 or -code in TERMINATION_SIGNALS:
            self.gone[child.name] = child
            return
        if now - self._started.get(child.name, -math.inf) >= MIN_UPTIME:
            self._crashes[child.name] = 0
        self._crashes[child.name] += 1
        crashes = self._crashes[child.name]
        if crashes >= MAX_CRASHES:
            self.gone[child.name] = child
            self._report(
                f"{child.name} {what}, {crashes} times in a row: giving up; see {child.log}"
            )
            return
        backoff = float(crashes - 1)
        self._restart_at[child.name] = now + backoff
        when = f" in {backoff:g} s" if backoff else ""
        self._report(f"{child.name} {what}: restarting it{when}")

    def _restart(self, child: Child, now: float) -> None:
        del self._restart_at[child.name]
        self._started[child.name] = now
        try:
            self._children.restart_child(child)
        except OSError as error:
            self._schedule_restart(child, f"cannot be started ({error.strerror})", now)
        else:
            self.replaced += 1
