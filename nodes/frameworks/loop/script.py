"""Tracks where a script is in its loops, and leads a joining or resumed worker to that place.

A worker cannot jump into the middle of a script, so it starts at the top and skips what is finished.
For that, every place has a *position*. The calls of ``prepare`` and the loops are numbered in the order
in which they begin, separately within each iteration of an enclosing loop. A position lists the number
and the iteration of each open loop, so earlier places have smaller positions.

For example, a script calls ``prepare`` and then runs a loop over epochs, with a loop over steps inside.
The start of step 40 of epoch 3 has the position (1, 3, 0, 40). A worker that must join there starts the
outer loop at epoch 3, and executes the code that opens that epoch, with the random numbers and the
small variables that the others had. It starts the inner loop at step 40, and only then loads the saved
state. So the opening code has its effect on what is not saved, such as a resampled dataset, but not a
second time on what is saved, such as a scheduler.

The state is saved only at a *boundary*: at the first ``prepare``, and after a step. Between two passes
over the data, a worker could not learn the state of a data loader's own generator.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from nodes.frameworks.data import BatchSource
from nodes.frameworks.description import Description
from nodes.frameworks.group import Group, LocalGroup, Total
from nodes.frameworks.loop.drift import TIME_SHARE, Drift
from nodes.frameworks.state import Framework, Generators, ScriptState, Snapshot, decode, encode
from nodes.frameworks.state.frames import Changed
from nodes.frameworks.worker import current_group
from paramserver.errors import UserError

Position = tuple[int, ...]

END = 1 << 62
"""The iteration in the position that follows a loop."""
EXCHANGE_SECONDS = 0.002
"""About the time that a collective without arrays takes."""
MAX_ENDED_LOOPS = 16
"""The number of ended loops for which the state of the random generators at their end is kept."""


@dataclass(eq=False)
class Loop:
    """An open loop over epochs or steps.

    Attributes:
        position: The loop's position, without an iteration.
        index: The current iteration. If the loop is skipped, it is `END`.
        children: The number of loops that have begun in the current iteration.
        source: The data of a loop over steps.
        can_grow: True once a loop over a range has run to its end. If the run is resumed with a longer
            range, the loop goes on from there.
    """

    position: Position
    index: int = 0
    children: int = 0
    source: BatchSource | None = None
    can_grow: bool = False


@dataclass
class Counters:
    """The counters that a worker must share with the others. They are saved with the script's state.

    Attributes:
        steps: The number of finished steps, over all loops.
        epochs: The number of finished epochs, over all loops.
        epoch_sums: For each metric of the current epoch, its weighted sum and the sum of the weights.
        phases: The state of each `Run`, by the position of its ``prepare``.
        marks: The random generators and simple variables at places that a joining worker passes.
    """

    steps: int = 0
    epochs: int = 0
    epoch_sums: dict[str, tuple[float, float]] = field(default_factory=dict)
    phases: dict[Position, dict[str, Any]] = field(default_factory=dict)
    marks: dict[Position, Any] = field(default_factory=dict)


class Script:
    """The state of this process's script, which all its calls of ``prepare`` share.

    Attributes:
        group: The workers with which this one trains. While it catches up, it is alone.
        is_local: True if there are no other workers, because the script was started with ``python``.
        settings: The run's settings, or None without a run.
        loops: The open loops, outermost first, after one entry for the script itself.
        has_skipped: True from the first skipped loop until this worker has caught up.
        saved_source: The position in the data at which this worker has joined.
        check_state: A weak reference to a method that raises an error if the state must not be saved.
        before_save: Brings what is not in the state, such as sparse tables, to the state's step.
    """

    def __init__(self, framework: Framework) -> None:
        self.framework, self.generators = framework, Generators(framework)
        self.state, self.progress = ScriptState(framework), Counters()
        self._group: Group = current_group() or LocalGroup()
        self.group: Group = self._group
        self.is_local = isinstance(self._group, LocalGroup)
        self.settings = self._group.settings
        self.loops, self.has_skipped = [Loop(())], False
        self._position: Position | None = None
        self._snapshot: Snapshot | None = None
        self._target: Position = ()
        self._drift, self._kind = Drift(self.state, framework, self.exchange), ""
        self.saved_source: Any = None
        self._shares_at = 0.0
        self.check_state: Callable[[], Callable[[], None] | None] = lambda: None
        self.before_save: Callable[[], None] = lambda: None

    @property
    def is_main(self) -> bool:
        """True if this worker is the main one, and is not repeating code that has already run."""
        return self._group.is_main and not self.has_skipped

    @property
    def is_catching_up(self) -> bool:
        """True until a joining or resumed worker has reached the position of its saved state."""
        return self._snapshot is not None

    @property
    def was_saved_in_loop(self) -> bool:
        """False if the state that this worker is going to load is from before or after the loops."""
        return self._snapshot is None or bool(self._snapshot.loop["in_loop"])

    def prepare(
        self, objects: Sequence[object], description: Description, phase: dict[str, Any]
    ) -> dict[str, Any]:
        """Register the objects of a call of ``prepare``, and return the state of its `Run`.

        That state is ``phase``, unless the run has passed this call before.
        """
        self.state.register(objects)
        del self.loops[1:]
        if is_first := self._position is None:
            self._position, self._kind = (), description.kind
            self._group.at_exit(self._save)
            if (path := self._group.join(description)) is not None:
                self._snapshot = Snapshot(path, self.framework)
                self._target, self.group = self._snapshot.loop["position"], LocalGroup()
                self.progress = Counters(**self._snapshot.loop["progress"])
        position = self._next_position()
        phase = self.progress.phases.setdefault(position, phase)
        if self._snapshot is not None and position != self._target:
            self.state.load(self._snapshot, final=False)
        if is_first:
            self.boundary(position)
        return phase

    def _next_position(self) -> Position:
        parent = self.loops[-1]
        parent.children += 1
        prefix = (*parent.position, parent.index) if len(self.loops) > 1 else ()
        position = (*prefix, parent.children - 1)
        if self.is_catching_up and position > self._target:
            raise UserError(
                "this worker did not come to the loop in which the run's state was saved. The script "
                "must begin the same loops in the same order whenever it starts: iterate over "
                "run.epochs() instead of range(), so that finished epochs are skipped"
            )
        return position

    # Loops

    @contextlib.contextmanager
    def open_loop(self) -> Iterator[Loop]:
        """Begin a loop. If this worker is catching up, its index is the iteration to continue with."""
        while (
            self.loops[-1].source is not None
        ):  # the script has left that loop, but kept its iterator
            self.loops.pop()
        loop = Loop(self._next_position())
        if len(self.loops) == 1:
            self.state.begin_loop()
        if self.is_catching_up:
            depth = len(loop.position)
            loop.index = self._target[depth] if self._target[:depth] == loop.position else END
            self.has_skipped |= loop.index > 0
        self.loops.append(loop)
        try:
            yield loop
        finally:
            if loop in self.loops:
                del self.loops[self.loops.index(loop) :]
                self._end_loop(loop)

    def _end_loop(self, loop: Loop) -> None:
        marks, end = self.progress.marks, (*loop.position, END)
        if self._snapshot is not None:
            if end == self._target:  # the run is resumed although its script had ended
                self.boundary(end)
            elif len(end) == 2:
                # The code that follows may need the variables that the loop has set.
                self.state.load(self._snapshot, final=False)
            self.mark(end)
            return
        self._forget(loop.position)
        self.mark(end)
        for position in [one for one in marks if one[-1] == END][:-MAX_ENDED_LOOPS]:
            del marks[position]
        self._position = (*loop.position, loop.index) if loop.can_grow else end

    def _forget(self, prefix: Position) -> None:
        marks = self.progress.marks
        for position in [one for one in marks if one[: len(prefix)] == prefix]:
            del marks[position]

    def advance(self, loop: Loop) -> None:
        """Begin the next iteration of ``loop``, which the script must not have given up."""
        if loop not in self.loops:
            raise UserError(
                "a loop over run.steps() cannot contain another such loop, and no loop can contain "
                "prepare(): use plain loops for further data, and one loop after each prepare()"
            )
        del self.loops[self.loops.index(loop) + 1 :]
        self._forget((*loop.position, loop.index))
        loop.index, loop.children = loop.index + 1, 0

    def mark(self, position: Position, needed: Changed | None = None) -> None:
        """Remember the generators and some variables here, or restore them to catch up.

        These are the simple values in ``run.state``, and those ``needed`` variables that are small.
        """
        variables, marks = self.state.variables, self.progress.marks
        if not self.is_catching_up:
            simple = {k: v for k, v in variables.items() if isinstance(v, int | float | str)}
            marks[position] = (
                self.generators.get(),
                simple,
                needed and self.state.pack_variables(needed)[0],
            )
        elif position in marks:
            self.generators.set(marks[position][0])
            for name, value in marks[position][1].items():
                variables[name] = value
            self.state.load_variables(marks[position][2] or ())

    # Boundaries

    def boundary(self, position: Position, *, checkpoint: bool = False) -> None:
        """Pass a place at which the state is complete. A worker that catches up may arrive here."""
        self._position = position
        if not self.is_catching_up:
            self.group.boundary(self._save, checkpoint=checkpoint)
        elif position == self._target:
            self._arrive()

    def _arrive(self) -> None:
        assert self._snapshot is not None
        self.state.load(self._snapshot, final=True)
        self.saved_source = self._snapshot.loop["source"]
        self._snapshot, self.group, self.has_skipped = None, self._group, False
        self._group.arrive()

    def _save(self, path: Path) -> None:
        if self.is_catching_up:
            raise UserError("the script has ended before the loop in which its state was saved")
        if (check := self.check_state()) is not None:
            check()
        self.before_save()
        source = self.loops[-1].source if self._position and self._position[-1] != END else None
        tree = {
            "position": self._position,
            "progress": vars(self.progress),
            "in_loop": len(self.loops) > 1,
        }
        self.state.save(path, tree | {"source": source.state() if source is not None else None})

    def compare(self, *, always: bool = False) -> None:
        """Check that the workers have the same state; see `Drift.check`."""
        if not isinstance(self.group, LocalGroup):
            self.share_variables()
            self._drift.check(self.group, self._kind, self.progress.steps, always=always)

    @property
    def wants_to_share(self) -> bool:
        """True if this worker has variables for `share_variables`, which may take `TIME_SHARE`."""
        return bool(self.state.unshared) and time.monotonic() > self._shares_at

    def share_variables(self) -> None:
        """Give all workers the variables that the main worker has changed under ``if run.is_main``.

        Its successor needs them. Without the best loss, it would overwrite the best model.
        """
        started, state, own, large = time.monotonic(), self.state, None, list[str]()
        if state.unshared:
            own, large = state.pack_variables(state.unshared)
            state.unshared.clear()
            self._shares_at = started + (time.monotonic() - started + EXCHANGE_SECONDS) / TIME_SHARE
        workers = self.exchange("the variables of the main worker", own)
        if large and len(workers) > 1:
            raise UserError(
                f"only the main worker has changed {large[0]}, which is too large to pass on to its "
                "successors: change it in all workers, not under run.is_main"
            )
        for packed in workers.values():
            if packed and own is None:
                state.load_variables(packed)

    def exchange(self, label: str, value: Any) -> dict[str, Any]:
        """Return every worker's ``value`` by the worker's name, with the main worker first."""
        collective = self.group.begin(label, 1, (), encode(value, self.framework))
        while not isinstance(total := collective.next(), Total):
            collective.finish([b""], 0)
        return {name: decode(note, self.framework) for name, note in total.workers.items()}


script_of = cache(Script)
"""Returns this process's `Script` for a framework."""
