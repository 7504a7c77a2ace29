"""Replacing children that die: the same command again, as long as that is of use."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable

from paramserver.base.loop import TERMINATION_SIGNALS
from paramserver.base.waiting import cancel_and_wait
from paramserver.base.wording import echo
from paramserver.launch.children import Child, Children

LOOK_EVERY = 0.1
"""Seconds between two looks at the children."""
SHORT_LIFE = 12.0
"""Seconds from a child's start within which its death counts as one in a row."""
MAX_DEATHS = 5
"""Deaths in a row after which a child is given up."""


class Replacer:
    """Starts children again that die, from `begin` on until its context ends.

    A child that dies soon after its start waits for 1 s, then 2 s and so on, and is given up at last.
    One that ends in good order, as after SIGTERM, stays away.
    """

    def __init__(self, children: Children, tell: Callable[[str], None] = echo) -> None:
        self._children = children
        self._tell = tell
        self._started: dict[str, float] = {}
        self._deaths: Counter[str] = Counter()
        self._due: dict[str, float] = {}
        self._task: asyncio.Task[None] | None = None
        self.gone: dict[str, Child] = {}
        """The children that are not started again, by name."""
        self.replaced = 0
        """How often a child was started again."""

    def __repr__(self) -> str:
        return f"<Replacer, {self.replaced} replaced, gone: {', '.join(self.gone) or 'none'}>"

    async def __aenter__(self) -> Replacer:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)

    @property
    def begun(self) -> bool:
        """True if children are replaced from now on."""
        return self._task is not None

    def begin(self) -> None:
        """Begin to replace children, if that has not begun."""
        if self._task is None:
            self._task = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        while True:
            self.look(time.monotonic())
            await asyncio.sleep(LOOK_EVERY)

    def look(self, now: float) -> None:
        """Notice the children that died, and start those again whose pause is over at ``now``."""
        for child in tuple(self._children.all):
            if not child.ended or child.name in self.gone:
                continue
            if child.name not in self._due:
                self._notice(child, child.how_it_ended, now)
            if self._due.get(child.name, now + 1) <= now:
                self._start(child, now)

    def _notice(self, child: Child, what: str, now: float) -> None:
        """Decide when a child that died is started again, and say so."""
        code = child.process.returncode
        if code == 0 or -code in TERMINATION_SIGNALS:
            self.gone[child.name] = child
            return
        if now - self._started.get(child.name, -math.inf) >= SHORT_LIFE:
            self._deaths[child.name] = 0
        self._deaths[child.name] += 1
        deaths = self._deaths[child.name]
        if deaths >= MAX_DEATHS:
            self.gone[child.name] = child
            self._tell(f"{child.name} {what}, {deaths} times in a row: given up; see {child.log}")
            return
        pause = float(deaths - 1)
        self._due[child.name] = now + pause
        when = f" in {pause:g} s" if pause else ""
        self._tell(f"{child.name} {what}: starting it again{when}")

    def _start(self, child: Child, now: float) -> None:
        del self._due[child.name]
        self._started[child.name] = now
        try:
            self._children.start_again(child)
        except OSError as error:
            self._notice(child, f"cannot be started ({error.strerror})", now)
        else:
            self.replaced += 1
