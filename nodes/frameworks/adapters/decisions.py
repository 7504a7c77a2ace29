"""Makes all workers follow the main worker's control flags, and the state of its callbacks.

A callback may read the clock, or run only in rank zero. Its flags decide what the library does next,
so they are exchanged after every step. The same collective has a hash of the callbacks' attributes.
If those differ, the workers take the main worker's values, so that a successor can continue.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Collection
from typing import Any, NamedTuple

import xxhash

from nodes.frameworks.loop.budget import Budget
from nodes.frameworks.loop.script import Script
from nodes.frameworks.state import Attributes, Framework
from nodes.frameworks.torch.state import TORCH

NEGLIGIBLE_SECONDS = 0.005
"""Attributes that take less CPU time are compared at every decision, and others within a `Budget`."""


class HookAttributes(Attributes):
    """The attributes of a trainer, module or callback, whose set-up ends before its first hook.

    What the hooks before the loop change is state, because a joining worker runs them with a ``model``
    that is already trained. Only their flags are set-up, as in ``self.writes = is_global_zero``. An
    attribute may have any size, since it may be an average of the weights.
    """

    def __init__(self, owner: object, model: object, ignored: Collection[str] = ()) -> None:
        super().__init__(owner, ignored, max_bytes=sys.maxsize)
        self._has_loop_begun = False
        super().end_setup(TORCH, registered=[id(model)])

    def end_setup(self, framework: Framework, registered: Collection[int]) -> None:
        """Remember the flags, unless an earlier loop has done so."""
        if not self._has_loop_begun:
            self._has_loop_begun = True
            for name, value in self._candidates(registered):
                if isinstance(value, bool):
                    self._remember(name, value, framework)

    def changed(self, framework: Framework, registered: Collection[int]) -> list[str]:
        """Return the names of the attributes that are state. There are none before the loop."""
        return super().changed(framework, registered) if self._has_loop_begun else []


class _Note(NamedTuple):
    """One worker's part of a decision.

    Attributes:
        is_main: True in the main worker.
        flags: The library's control flags.
        checksum: The hash of the attributes, if they are compared in this decision.
        has_time: True if they may be compared in the next decision.
        depends_on: The worker that may have newer attributes than this one, if any.
    """

    is_main: bool
    flags: Any
    checksum: int | None
    has_time: bool
    depends_on: str | None


class Decisions:
    """The decisions of one training.

    Args:
        script: The script.
        owners: The objects whose `Attributes` the main worker may change alone. They are registered.
    """

    def __init__(self, script: Script, owners: Collection[object]) -> None:
        self._script = script
        self._owners = owners
        self._budget = Budget()
        self._compares = True
        self._has_differed = False
        self._depends_on: str | None = None

    def follow(self, label: str, flags: Any) -> Any:
        """Return the ``flags`` of the main worker or, while there is none, of the oldest one.

        All workers must call this method at the same place, which ``label`` names. If the main worker
        was lost with attributes that were too large to pass on after every step, the run returns to
        its last checkpoint, which has them.
        """
        script = self._script
        if script.workers.is_alone and self._depends_on is None:
            return flags
        started = time.thread_time()
        own = _Note(
            is_main=script.is_main,
            flags=flags,
            checksum=self._checksum() if self._compares else None,
            has_time=self._budget.allows("callbacks"),
            depends_on=self._depends_on,
        )
        notes = {name: _Note(*note) for name, note in script.exchange(label, tuple(own)).items()}
        if any(note.depends_on not in (None, *notes) for note in notes.values()):
            script.group.roll_back(
                "the main worker was lost, and no other worker has the latest state of its callbacks"
            )
        source = max(notes, key=lambda name: notes[name].is_main)  # the oldest worker is the first
        decision = notes[source]
        if decision.checksum is None:
            self._depends_on = source if self._has_differed else None
        else:
            if any(note.checksum != decision.checksum for note in notes.values()):
                self._has_differed = True
                script.main.share_state(self._owners)
            self._depends_on = None
            if (seconds := time.thread_time() - started) > NEGLIGIBLE_SECONDS:
                self._budget.spend("callbacks", seconds)
        self._compares = decision.has_time
        return decision.flags

    def _checksum(self) -> int:
        checksums = self._script.state.variable_checksums(self._owners)
        return xxhash.xxh3_64_intdigest(repr(sorted(checksums.items())).encode())
