"""Tracks where a script is in its loops, and leads a joining or resumed worker to that place.

A worker cannot jump into the middle of a script, so it starts at the top and skips what is finished.
For that, every place has a *position*. The calls of ``prepare`` and the loops are numbered in the order
in which they begin, separately within each iteration of an enclosing loop. A position lists the number
and the iteration of each open loop, so earlier places have smaller positions.

For example, a script calls ``prepare`` and then runs a loop over epochs, with a loop over steps inside.
The start of step 40 of epoch 3 has the position (1, 3, 0, 40). A worker that must join there starts the
outer loop at epoch 3, and executes the code that opens that epoch. It starts the inner loop at step 40,
and only then loads the saved state. So the opening code has its effect on what is not saved, such as a
resampled dataset, but not a second time on what is saved, such as a scheduler.

The opening code gets the random numbers that the others had, because the generators are seeded from the
position. It also sees the small parts of the state as they were then, from a *mark*. If it needs more,
as when a large model labels the epoch's data, the worker fails the admission check. It then joins at
the start of an epoch, such as (1, 4), where it loads the whole state before the opening code.

The state is saved only at a *boundary*: at the first ``prepare``, before an epoch, and between steps.
While the others train on, a worker goes to a *preview* first; see `nodes.frameworks.loop.newcomer`.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, NoReturn, Protocol, runtime_checkable

from nodes.frameworks.description import Description
from nodes.frameworks.group import Cursor, Group, Joining, LocalGroup, Place, Readiness
from nodes.frameworks.loop.checks.drift import Drift
from nodes.frameworks.loop.main_worker import MainWorker
from nodes.frameworks.loop.phase import PhaseState
from nodes.frameworks.loop.position import END, Counters, Loop, Position, SavedBoundary
from nodes.frameworks.loop.step.scaling import LossScaling
from nodes.frameworks.loop.workers import NEWCOMER, WorkerExchange
from nodes.frameworks.messages import SizeLimit
from nodes.frameworks.state import (
    Framework,
    Generators,
    OpenState,
    Placement,
    ScriptState,
    decode,
    encode,
    suspects,
)
from nodes.frameworks.state.frozen import FrozenBase
from nodes.frameworks.worker import current_group
from paramserver.errors import UserError

log = logging.getLogger(__name__)

MAX_ENDED_LOOPS = 16
"""The number of most recently ended loops whose marks are kept.

The first loop's mark is always kept too, because that loop has set the script's variables.
"""
EPOCH_MARK_BYTES = 32 << 20
"""The most bytes of objects and variables in the mark at the start of an epoch."""
MARK_BYTES = 1 << 20
"""The most bytes of variables in the mark at the end of a loop, or at a barrier."""
_OTHER_LOOPS = (
    "this worker did not come to the loop in which the run's state was saved. The script must begin "
    "the same loops in the same order whenever it starts: iterate over run.epochs() instead of using "
    "range() or `while`, so that finished epochs are skipped"
)


@runtime_checkable
class Rehearsal(Protocol):
    """The extra methods through which a `Group` observes and shortens a script under a check.

    Only the group of a worker that ``paramserver check`` has started implements them.
    """

    def begin_phase(self, state: ScriptState) -> None:
        """Note a call of ``prepare``, whose objects are registered in ``state``."""

    def cut(self, position: Position, first: int, over: Literal["epochs", "steps"]) -> int:
        """Return the exclusive end of a shortened loop that begins at iteration ``first``."""


class Script:
    """Tracks this process's position in its script, and lets it catch up after a join or resume.

    `script_of` returns the instance that all of the script's calls of ``prepare`` share.

    Attributes:
        workers: The workers with which this one trains.
        main: The main worker's role.
        memory: See `Group.memory`.
        is_local: True if there are no other workers, because the script was started with ``python``.
        rehearsal: The group, if ``paramserver check`` has started the run.
        settings: The run's settings, or None without a run.
        warn_only: See `ScriptConfig.warn_only`.
        takes_local_steps: True if each worker steps on its own share of the batch.
        loops: The open loops, outermost first, after one entry for the script itself.
        skipped_steps: The number of steps that the run had taken when this worker joined.
        planned_steps: The number of steps at which the current loops will end, if that is known.
        kind: This worker's `Description.kind`.
        drift: Compares the workers' state, and reports where they were resynchronized.
        scaling: The loss scale of the latest ``prepare``.
        saved: The boundary of the last state or preview that this worker has got.
        saved_source: The position in the data at which this worker has joined, until it is there.
        check_state: A weak reference to a method that raises an error if the state must not be saved.
        deferred_error: An error that arose where it could not be raised, as after a ``break``.
        before_save: Brings what is not in the state, such as sparse tables, to the state's step.
    """

    def __init__(self, framework: Framework) -> None:
        self.framework = framework
        self.generators = Generators(framework)
        self.state = ScriptState(framework)
        self.progress = Counters()
        group = current_group()
        self._group: Group = group or LocalGroup()
        self._is_saved = group is not None
        self.workers = WorkerExchange(self._group, framework)
        self.main = MainWorker(self._group, self.workers, self.state)
        self.memory = self._group.memory
        self.is_local = isinstance(self._group, LocalGroup)
        self.rehearsal = self._group if isinstance(self._group, Rehearsal) else None
        self.settings = self._group.settings
        self.warn_only = self.settings.warn_only if self.settings else []
        self.takes_local_steps = self.settings is not None and self.settings.takes_local_steps
        self.loops = [Loop(())]
        self.skipped_steps = 0
        self.planned_steps: int | None = None
        self._speed = 0.0
        self._saved_suspects: dict[str, int] = {}
        self._phase_position: Position = ()
        self._position: Position | None = None
        self._snapshot: OpenState | None = None
        self._place: Place = "prepare"
        self.saved: SavedBoundary
        self.kind = ""
        self.drift = Drift(
            self.state, self.workers, self.main, only_warns="drift" in self.warn_only
        )
        self.scaling = LossScaling()
        self.saved_source: Any = None
        self.check_state: Callable[[], Callable[[], None] | None] = lambda: None
        self.deferred_error: BaseException | None = None
        self.before_save: Callable[[], None] = lambda: None

    @property
    def group(self) -> Group:
        """The `Group` with which this worker trains; a `LocalGroup` while it is catching up."""
        return self.workers.group

    @property
    def is_catching_up(self) -> bool:
        """True until a joining or resumed worker has reached the position of its saved state."""
        return self._snapshot is not None

    @property
    def was_saved_in_loop(self) -> bool:
        """False if this worker is catching up to a state that was saved outside the script's loops."""
        return self._snapshot is None or self.saved["in_loop"]

    @property
    def has_joined(self) -> bool:
        """True from the first call of ``prepare``."""
        return self._position is not None

    @property
    def boundary_interval(self) -> int:
        """See `PhaseState.boundary_interval`."""
        phase = self.progress.phases[self._phase_position]
        return phase.boundary_interval if self.takes_local_steps else 1

    def report_length(self, steps: int | None, epochs: int | None) -> None:
        """See `Group.report_length`."""
        self.planned_steps = steps
        self.group.report_length(steps, epochs)

    def begin_setup(self) -> None:
        """Make ``is_main`` valid before the next ``prepare``, for scripts that read it that early.

        An adapter calls this when the script creates the library's object, such as an
        ``Accelerator``.
        """
        if not self.has_joined:
            self._group.claim_main()
        elif len(self.loops) == 1:
            self._enter_setup((self.loops[0].children,))

    def _enter_setup(self, phase: Position) -> None:
        """Begin the set-up of ``phase``.

        If it is the run's latest phase, a new main worker that is catching up sees ``is_main`` as
        true again, so that it opens its logs, for example.
        """
        self.main.in_setup = True
        if phase == max(self.progress.phases):
            self.main.is_repeating = False

    def prepare(self, objects: Sequence[object], description: Description, seed: int) -> PhaseState:
        """Register the objects of a call of ``prepare``. The first call also joins the run.

        The result is the state of the new `Run`. It has the main worker's ``seed`` or, in a worker
        that is catching up, it is the saved state.
        """
        self.state.register(objects, description.kind)
        if self.rehearsal is not None:
            self.rehearsal.begin_phase(self.state)
        del self.loops[1:]
        is_first = not self.has_joined
        if is_first:
            self._join(description)
        position = self._next_position()
        self._phase_position = position
        phases = self.progress.phases
        if not self.is_catching_up:
            phase = PhaseState(seed, self.generators.new_seeds())
            if not is_first and not self.is_local:
                phase = self.main.begin_phase(phase)
            phases[position] = phase
        elif position in phases:
            phases[position].marked_step = 0
        else:
            raise UserError(_OTHER_LOOPS)
        self._enter_setup(position)
        if is_first:
            self.boundary(position, "prepare")
        return phases[position]

    def _join(self, description: Description) -> None:
        """Join the run, and begin to catch up if it has a state from which to continue."""
        self._position = ()
        self.kind = description.kind
        self._group.at_exit(self._save)
        path = self._group.join(description)
        if path is None:
            return
        self.workers.group = LocalGroup()
        self.aim_at(path)
        self.memory.saved = [SizeLimit(*one) for one in self.saved["size_limits"]]
        if not self.saved["in_loop"]:  # such a preview leads nowhere
            self.await_state()

    def preload(self) -> None:
        """Load the saved objects early, so that the code which runs while catching up can use them.

        The call does nothing in a worker that is not catching up.
        """
        if self._snapshot is not None:
            self.state.load(self._snapshot, final=False)

    @property
    def iteration(self) -> Position:
        """The position of the innermost loop's current iteration."""
        loop = self.loops[-1]
        return (*loop.position, loop.index) if len(self.loops) > 1 else ()

    def _next_position(self) -> Position:
        position = (*self.iteration, self.loops[-1].children)
        self.loops[-1].children += 1
        self.loops[-1].broadcasts = 0
        if self.is_catching_up and position > self.target:
            raise UserError(_OTHER_LOOPS)
        return position

    # Catching up

    @property
    def joining(self) -> Joining | None:
        """See `Group.joining`. It is None unless this worker has only a preview."""
        return self._group.joining

    @property
    def target(self) -> Position:
        """The position to which this worker is catching up."""
        return self.saved["position"]

    def aim_at(self, path: Path, loop: Loop | None = None) -> None:
        """Catch up to the state or preview in ``path`` from now on, instead of any earlier preview.

        ``loop`` is the innermost loop, if its first iteration has yet to begin.
        """
        self._snapshot = OpenState(path, self.framework)
        self.state.frozen.adopt(FrozenBase(*self._snapshot.tree["base"]))
        self.state.frozen.require(self._snapshot.tree["frozen"])
        self.saved = self._snapshot.loop
        self.require_reachable(self.target, loop)
        progress = Counters.load(self.saved["progress"])
        progress.adopt_phases(self.progress)
        self.progress = progress
        if loop is not None:
            self._skip_ahead(loop)
            if self.target[:-1] != loop.position:  # the script's code runs before the arrival
                self.preload()

    def _skip_ahead(self, loop: Loop) -> None:
        depth = len(loop.position)
        loop.index = self.target[depth] if self.target[:depth] == loop.position else END
        self.main.is_repeating = loop.index == END

    def require_reachable(self, position: Position, loop: Loop | None) -> None:
        """Restart the script if ``position`` is outside an epoch that it has already entered.

        A newcomer cannot skip the rest of such an epoch. ``loop`` is exempt, as it has yet to begin.
        """
        for epochs in self.loops[1:]:
            if epochs is not loop and position[: len(epochs.iteration)] != epochs.iteration:
                self.start_again("has not caught up before the end of the epoch", loop)

    def has_next_epoch(self, loop: Loop | None) -> bool:
        """Return True if one of the open loops other than ``loop`` has a further iteration."""
        return any(one is not loop and not one.is_in_last_iteration for one in self.loops[1:])

    def start_again(self, reason: str, loop: Loop | None) -> NoReturn:
        """Restart the script of a newcomer that cannot join within the epoch around ``loop``."""
        waits = self.has_next_epoch(loop)
        plan = "waits for the next epoch" if waits else "starts its script again"
        self._group.start_again(f"{reason}, so it {plan}", waits_for_epoch=waits)

    def await_state(self) -> None:
        """If this worker has only a preview, fetch the full state. The members then wait for it."""
        while self.joining is not None:
            readiness: Readiness = "epoch_start" if self.joining.must_wait_for_epoch else "step"
            path = self.joining.await_state(readiness, self.joining.cursor)
            if path is not None:
                self.aim_at(path)

    def preload_for_data(self) -> None:
        """Load a preview's objects and variables, because the data of its loop may depend on them."""
        assert self._snapshot is not None
        self.preload()
        self.state.preload_variables(self._snapshot)

    def report_seeking(self, is_seeking: bool) -> None:
        """See `Group.report_seeking`."""
        self._group.report_seeking(is_seeking)

    # Loops

    @contextlib.contextmanager
    def open_loop(self, first: int = 0) -> Iterator[Loop]:
        """Track a loop over epochs or steps for the duration of a block, and yield its `Loop`.

        The loop starts at iteration ``first``. A worker that is catching up starts at the iteration
        of its saved state instead, or skips the loop if the run has finished it.
        """
        # The script may have left a loop over steps, but kept its iterator.
        while self.loops[-1].source is not None:
            self.loops.pop()
        loop = Loop(self._next_position(), first)
        self.main.note_hidden_code()
        if len(self.loops) == 1:
            self.main.share_state()
            if self.was_saved_in_loop or self.target[:1] != loop.position:
                self.preload()  # for the code that opens an epoch, or follows a skipped loop
            self.state.end_setup()
        loop.variable_ids = self.state.variable_ids()
        if self.is_catching_up:
            self._skip_ahead(loop)
        self.loops.append(loop)
        try:
            yield loop
        finally:
            if loop in self.loops:
                del self.loops[self.loops.index(loop) :]
                self._end_loop(loop)

    def _end_loop(self, loop: Loop) -> None:
        marks = self.progress.marks
        end = (*loop.position, END)
        if self._snapshot is not None:
            if end == self.target:  # the run is resumed although its script had ended
                self.boundary(end)
            self.mark(end)
            self.seed(end)
            return
        if len(self.loops) > 1:
            self.loops[-1].inner_lengths[loop.position[-1]] = loop.index
        self._forget(loop.position)
        self.mark(end)
        self.seed(end)
        for position in [one for one in marks if one[-1] == END][1:-MAX_ENDED_LOOPS]:
            del marks[position]
            for barrier in [one for one in marks if one[:-2] == position]:
                del marks[barrier]
        self._position = (*loop.position, loop.index) if loop.can_grow else end

    def _forget(self, prefix: Position) -> None:
        marks = self.progress.marks
        for position in [one for one in marks if one[: len(prefix)] == prefix]:
            del marks[position]

    def advance(self, loop: Loop) -> None:
        """Move ``loop`` to its next iteration.

        The method raises `UserError` if a nested loop over steps or a ``prepare`` has ended that
        loop.
        """
        if loop not in self.loops:
            raise UserError(
                "a loop over run.steps() cannot contain another such loop, and no loop can contain "
                "prepare(): use plain loops for further data, and one loop after each prepare()"
            )
        del self.loops[self.loops.index(loop) + 1 :]
        self._forget((*loop.position, loop.index))
        loop.index += 1
        loop.children = 0
        loop.broadcasts = 0
        if loop.source is not None:
            self._measure_speed(loop)
            self.group.report_cursor(Cursor([*loop.iteration], loop.source.drawn, self._speed))

    def _measure_speed(self, loop: Loop) -> None:
        """Update the steps per second. A loop's first step is left out, because it is often slow."""
        now = time.monotonic()
        loop.timed_from = loop.timed_from or (loop.index, now)
        index, start = loop.timed_from
        if now > start:
            self._speed = (loop.index - index) / (now - start)

    def seed(self, position: Position) -> None:
        """Seed the global generators for the code that follows a position.

        The seeds depend on the generators' state at the latest ``prepare``, and on the position within
        that phase. They do not depend on what a worker has drawn since, or has skipped.
        """
        seeds = self.progress.phases[self._phase_position].seeds
        self.generators.seed(seeds.derive(position[0] - self._phase_position[0], *position[1:]))

    def mark(self, position: Position, *, opens_epoch: bool = False) -> None:
        """Record ``run.step`` and the small values of the state at ``position``, for newcomers.

        In a worker that is catching up, the call restores that record instead, so the code that
        follows sees the same values as in the other workers. A variable that was too large to record
        is loaded from the saved state.
        """
        marks = self.progress.marks
        phase = self.progress.phases[self._phase_position]
        if self._snapshot is not None:
            phase.marked_step = None
            if position in marks:
                phase.marked_step, packed, large = marks[position]
                self.state.load_variables(self._snapshot, large)
                self.state.load_values(packed, strict=False)
        elif self._is_saved:
            limit = EPOCH_MARK_BYTES if opens_epoch else MARK_BYTES
            marks[position] = phase.step, *self.state.pack_small(limit, with_objects=opens_epoch)

    # The main worker's decisions. All workers must call these methods at the same place.

    @property
    def is_main(self) -> bool:
        """True in the main worker. This is for an adapter's own use; see `MainWorker.read_is_main`."""
        self._group.require_main_at_end()
        return self.main.is_main

    def exchange(self, label: str, value: Any) -> dict[str, Any]:
        """Send a small ``value`` to all workers, and return each worker's value by its name."""
        return self.workers.exchange(label, value)

    def from_main(self, label: str, value: Any) -> Any:
        """Return the ``value`` of the main worker or, while there is none, of the oldest one."""
        if self.workers.is_alone:
            return value
        data = self.main.from_main(label, partial(encode, value, self.framework))
        return decode(data, self.framework)

    def first_directories(self, own: dict[str, str]) -> dict[str, str]:
        """Return the output directories of the first main worker that passed the latest ``prepare``.

        Unlike `broadcast`, this does not change the random numbers that follow.
        """
        recorded = self.progress.directories
        if not self.is_catching_up:
            recorded[self._phase_position] = self.from_main("the output directories", own)
        return recorded.get(self._phase_position, own)

    def broadcast(self, value: Any, *, with_files: bool = False) -> Any:
        """Return a copy of the main worker's ``value``, and record it for workers that catch up.

        If ``with_files`` is set, a broadcast outside a step also does what `share_files` does.
        """
        if self.loops[-1].source is not None:  # a broadcast within a step shares no files
            with_files = False
        position = self._next_broadcast()
        marks = self.progress.marks
        if self.loops[-1].source is None:  # a `break` may follow, and skip the end of the epoch
            self.main.share_state()
            self.mark((*position, 0))
        if not self.is_catching_up:
            produce = partial(encode, value, self.framework, "the value of run.broadcast()")
            decide = self.main.barrier if with_files else self.main.decide
            marks[position] = decide("run.broadcast()", produce)
        elif position not in marks:
            raise UserError(
                "this worker calls broadcast() where the run did not: the script must make the same "
                "calls whenever it starts, and not only in the main worker"
            )
        elif with_files:
            self.share_files("run.broadcast()")
        self.seed(position)
        placement = Placement(self.framework)
        placement.observe(value)
        return placement.decode(marks[position])

    def barrier(self) -> None:
        """Implement ``run.barrier``: wait for all workers, and take the main worker's variables.

        A worker that is catching up does not wait, and restores the values that the run has recorded
        here.
        """
        position = (*self._next_broadcast(), 0)  # no broadcast has this position
        if not self.is_catching_up:
            self.main.share_state()
            if not self.takes_local_steps:
                self.share_statistics()
        self.share_files("run.barrier()")
        if self.loops[-1].source is None:  # no worker catches up through a step
            self.mark(position)
        self.seed(position)

    def share_files(self, label: str) -> None:
        """Wait until this worker sees the files that the main worker has closed up to here.

        A worker that is catching up gets their newest versions, as it would on a shared disk.
        """
        if self.is_catching_up:
            self._group.fetch_files(None)
        else:
            self.main.barrier(label)

    def _next_broadcast(self) -> Position:
        """Return the position of a broadcast, which follows the end of the latest loop."""
        loop = self.loops[-1]
        loop.broadcasts += 1
        return (*self.iteration, loop.children - 1, END, loop.broadcasts)

    # Admission

    @property
    def has_newcomers(self) -> bool:
        """True if a worker has joined, and has not yet completed a step with the admission check.

        The value is the same in all workers.
        """
        return not set(self.group.members) <= set(self.progress.admitted)

    def admit(self) -> None:
        """Confirm all newcomers. Call this after a step in which they passed the admission check."""
        self.progress.admitted = list(self.group.members)
        self.workers.joined_at = self.skipped_steps
        self.group.confirm()

    def compare(self, *, always: bool = False) -> None:
        """Check that the workers have the same objects; see `Drift.check`."""
        if self.workers.is_alone:
            return
        if self.drift.check(self.kind, self.progress.steps, always=always):
            self.share_statistics()

    def share_statistics(self) -> None:
        """Call `MainWorker.share_statistics`, and remember if the workers have needed that."""
        if not self.workers.is_alone and self.main.share_statistics():
            self.progress.phases[self._phase_position].shares_statistics = True

    # Boundaries

    def boundary(
        self,
        position: Position,
        place: Place = "step",
        *,
        checkpoint: bool = False,
        ends_loop: bool = False,
    ) -> None:
        """Pass a boundary, at which workers may join or leave, and the state may be saved.

        A worker that is catching up loads its saved state if that was saved at ``position``, and
        trains with the others from then on. ``ends_loop`` says that no step of the loop follows.
        """
        self._position = position
        self._place = place
        if self.settings is not None and place != "prepare":
            self.main.note_initial_variables()
        if not self.is_catching_up:
            checkpoint |= self._precedes_shortage(place)
            # A new main worker has skipped the last step's code, so a step must precede any barrier.
            may_switch = place in ("step", "loop_end") and not ends_loop
            if may_switch and self.group.must_switch:
                self.main.switch()
            self.group.boundary(self._save, checkpoint=checkpoint, place=place)
            # The plan that was just adopted may have spares, for which the next steps would wait. A
            # newcomer arrives only once at this boundary, so it could not take part in their switch.
            is_urgent = self.takes_local_steps and not self.has_newcomers
            if may_switch and self.group.must_switch and is_urgent:
                self.main.switch()
                self.group.boundary(self._save, place=place)
        elif position == self.target and self.joining is None:
            self._arrive()

    def _precedes_shortage(self, place: Place) -> bool:
        """Return True at the last boundary before a step that has run out of memory, and is repeated.

        That step may need several more tries. With a checkpoint here, those repeat no earlier step.
        """
        stride = self.boundary_interval
        # After the last boundary of a loop, the next checkpoint follows the next loop's first step.
        reach = {"step": stride, "loop_end": 2 * stride}.get(place, 0)
        return self.memory.has_run_out(range(self.progress.steps, self.progress.steps + reach))

    def _arrive(self) -> None:
        assert self._snapshot is not None
        saved = self.saved
        self.state.load(self._snapshot, final=True)
        self.scaling.convert_from(saved["loss_scale"])
        if not saved["in_loop"]:  # the code after the last loop is going to run again
            self.mark((self.target[0], END))
        for phase in self.progress.phases.values():
            phase.marked_step = None
        self._snapshot = None
        self.saved_source = saved["source"]
        self.skipped_steps = self.progress.steps
        self.main.is_repeating = False
        # The code that opens a worker's first epoch is set-up, as it is for the run's first workers.
        # It may open a log under `is_main`, without which this worker cannot take over in that epoch.
        if self._place != "epoch_start" and self.progress.phases[self._phase_position].step > 0:
            self.main.in_setup = False
        self.workers.group = self._group
        self._group.arrive()
        if self.state.frozen.rounded:
            self._group.report_inexact("unlike devices have rounded its frozen weights differently")
        if not self.workers.is_alone:
            self.workers.joined_at = NEWCOMER
            return
        self.admit()
        self._saved_suspects = saved["suspects"] if self.skipped_steps else {}

    def warn_of_lost_variables(self) -> None:
        """After a resume, warn of unregistered variables that differ from those at the checkpoint.

        This stands in for the admission check, which needs an older worker. Call it after restoring
        the position in the data, because that also restores a loader's generator.
        """
        saved = self._saved_suspects
        self._saved_suspects = {}
        if not saved:
            return
        advice = suspects.advice(saved, suspects.fingerprints(self.state))
        if advice:
            log.warning(f"the script may not continue as it would have without the resume{advice}")

    def raise_deferred_error(self) -> None:
        """Raise `deferred_error`, if there is one."""
        if self.deferred_error is not None:
            raise self.deferred_error

    def _save(self, path: Path, *, preview: bool = False) -> None:
        if self.is_catching_up:
            raise UserError("the script has ended before the loop in which its state was saved")
        if not preview:
            self.raise_deferred_error()
            check = self.check_state()
            if check is not None:
                check()
            self.before_save()
        # The code after a finished loop may use the trained model, as when it makes a teacher of it.
        is_light = preview and not any(position[-1] == END for position in self.progress.marks)
        self.state.save(
            path, self._describe_boundary(), self.loops[-1].variable_ids, light=is_light
        )

    def _describe_boundary(self) -> SavedBoundary:
        assert self._position is not None
        loop = self.loops[-1]
        saved = SavedBoundary(
            position=self._position,
            place=self._place,
            progress=self.progress.save(),
            in_loop=len(self.loops) > 1,
            length=loop.length,
            source=self.saved_source,
            iterator=None,
            size_limits=[(*limit,) for limit in self.memory.latest()],
            loss_scale=self.scaling.own,
            suspects=self._saved_suspects or suspects.fingerprints(self.state),
        )
        if loop.source is None or self._position[-1] == END:
            return saved
        saved["source"] = loop.source.state()
        # The data may have no length, or the script may leave the loop early.
        previous = self.loops[-2].inner_lengths.get(loop.position[-1], 0)
        if previous >= loop.index:
            saved["length"] = previous
        if isinstance(loop.source.data, Iterator):
            names = [name for name, one in suspects.iterators().items() if one is loop.source.data]
            if names:
                saved["iterator"] = names[-1]  # the outermost, which may precede the epochs
        return saved


script_of = cache(Script)
"""Returns this process's `Script` for a framework."""
