"""Makes all workers follow the main worker's control flags, and the state of its callbacks.

A callback may read the clock, or run only in rank zero. Its flags decide what the library does next,
so they are exchanged after every step. The same collective has a hash of the callbacks' attributes.
If those differ, the workers take the main worker's values, so that a new main worker can continue.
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
from nodes.frameworks.torch.state.conversion import TORCH

NEGLIGIBLE_SECONDS = 0.005
"""The CPU time up to which a comparison of the attributes is not charged to the `Budget`."""


class HookAttributes(Attributes):
    """Tracks which attributes of a library's trainer, module or callback are registered state.

    Unlike in `Attributes`, a change by a hook before the training loop also makes an attribute state.
    A joining worker runs such hooks on a ``model`` that is already trained, so it would compute other
    values. Booleans that those hooks set stay each worker's own, as in ``self.writes =
    is_global_zero``. An attribute may have any size, since it may be an average of the weights.
    """

    def __init__(self, owner: object, model: object, ignored: Collection[str] = ()) -> None:
        super().__init__(owner, ignored, max_bytes=sys.maxsize)
        self._has_loop_begun = False
        super().end_setup(TORCH, registered=[id(model)])

    def end_setup(self, framework: Framework, registered: Collection[int]) -> None:
        """When the first loop begins, record the boolean attributes, to detect later changes."""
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
    """Keeps the control flags and callbacks of all workers equal to the main worker's.

    An adapter creates one for each training, and calls `follow` after the library's callbacks have
    run. If a callback stops the training early, for example, all workers then stop at the same step.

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
        script.main.depends_on = None

    def follow(self, label: str, flags: Any) -> Any:
        """Return the main worker's control ``flags``, or the oldest worker's if there is no main one.

        All workers must call this method at the same place, which ``label`` names. If the time budget
        allows, it also copies the main worker's attributes of ``owners`` to the others. If that
        worker is lost while they may lack its latest attributes, the run returns to its last
        checkpoint.
        """
        script = self._script
        if script.workers.is_alone and script.main.depends_on is None:
            return flags
        started = time.thread_time()
        own = _Note(
            is_main=script.is_main,
            flags=flags,
            checksum=self._checksum() if self._compares else None,
            has_time=self._budget.allows(),
            depends_on=script.main.depends_on,
        )
        notes = {name: _Note(*note) for name, note in script.exchange(label, tuple(own)).items()}
        if any(note.depends_on not in (None, *notes) for note in notes.values()):
            script.group.roll_back(
                "the main worker was lost, and no other worker has the latest state of its callbacks"
            )
        source = max(notes, key=lambda name: notes[name].is_main)  # the oldest worker is the first
        decision = notes[source]
        if decision.checksum is None:
            script.main.depends_on = source if self._has_differed else None
        else:
            if any(note.checksum != decision.checksum for note in notes.values()):
                self._has_differed = True
                script.main.share_state(self._owners)
            script.main.depends_on = None
            if (seconds := time.thread_time() - started) > NEGLIGIBLE_SECONDS:
                self._budget.spend(seconds)
        script.main.note_step_barrier()
        self._compares = decision.has_time
        return decision.flags

    def _checksum(self) -> int:
        checksums = self._script.state.variable_checksums(self._owners)
        return xxhash.xxh3_64_intdigest(repr(sorted(checksums.items())).encode())
