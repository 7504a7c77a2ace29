"""A script's open loops and counters. `nodes.frameworks.loop.script` explains their positions."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, TypedDict

from nodes.frameworks.data import BatchSource
from nodes.frameworks.group import Place
from nodes.frameworks.loop.phase import PhaseState

Position = tuple[int, ...]

END = 1 << 62
"""The iteration in the position that follows a loop."""


@dataclass(eq=False)
class Loop:
    """The progress of a script's loop over epochs or steps that has begun and not yet ended.

    Attributes:
        position: The loop's position, without an iteration.
        index: The current iteration. If the loop is skipped, it is `END`.
        length: The iteration at which the loop will end, if that is known.
        stop: The iteration at which a `Rehearsal` ends the loop, whatever its data.
        children: The number of loops that have begun in the current iteration.
        broadcasts: The number of broadcasts and barriers since the latest of those loops.
        source: The data of a loop over steps.
        can_grow: True once a loop over a range has run to its end. If the run is resumed with a longer
            range, the loop goes on from there.
        variable_ids: The `ScriptState.variable_ids` at the loop's start.
        inner_lengths: The iteration at which each nested loop ended last time, by its number.
        timed_from: The iteration and the time after this worker's first step in the loop.
    """

    position: Position
    index: int = 0
    length: int | None = None
    stop: int = END
    children: int = 0
    broadcasts: int = 0
    source: BatchSource | None = None
    can_grow: bool = False
    variable_ids: dict[str, int] = field(default_factory=dict)
    inner_lengths: dict[int, int] = field(default_factory=dict)
    timed_from: tuple[int, float] | None = None

    @property
    def iteration(self) -> Position:
        """The position of the current iteration."""
        return (*self.position, self.index)

    @property
    def is_in_last_iteration(self) -> bool:
        """True if the loop is known to end after the current iteration."""
        return self.length is not None and self.index + 1 >= self.length


@dataclass
class Counters:
    """The counters that a worker must share with the others. They are saved with the script's state.

    Attributes:
        steps: The number of finished steps, over all loops.
        epochs: The number of finished epochs, over all loops.
        epoch_sums: For each metric of the current epoch, its weighted sum and the sum of the weights.
        phases: The state of each `Run`, by the position of its ``prepare``.
        marks: What a joining worker needs at the places that it passes: the small parts of the state,
            or the result of a broadcast.
        admitted: The `Group.members` that have passed the admission check.
        directories: The output directories of each adapter, by the position of its ``prepare``.
    """

    steps: int = 0
    epochs: int = 0
    epoch_sums: dict[str, tuple[float, float]] = field(default_factory=dict)
    phases: dict[Position, PhaseState] = field(default_factory=dict)
    marks: dict[Position, Any] = field(default_factory=dict)
    admitted: list[str] = field(default_factory=list)
    directories: dict[Position, dict[str, str]] = field(default_factory=dict)

    def save(self) -> dict[str, Any]:
        """Return the counters under the keys that checkpoints store, which never change."""
        return {
            "steps": self.steps,
            "epochs": self.epochs,
            "epoch_sums": self.epoch_sums,
            "phases": {position: phase.save() for position, phase in self.phases.items()},
            "marks": self.marks,
            "admitted": self.admitted,
            "directories": self.directories,
        }

    def adopt_phases(self, earlier: Counters) -> None:
        """Copy the phases into the `PhaseState` objects of ``earlier``, and use those from now on.

        Each existing `Run` holds a reference to one of them, so they must be updated in place.
        """
        for position, phase in earlier.phases.items():
            vars(phase).update(vars(self.phases[position]), marked_step=phase.marked_step)
            self.phases[position] = phase

    @staticmethod
    def load(saved: dict[str, Any]) -> Counters:
        """Return the counters that `save` has stored."""
        return Counters(
            steps=saved["steps"],
            epochs=saved["epochs"],
            epoch_sums=saved["epoch_sums"],
            phases={position: PhaseState.load(one) for position, one in saved["phases"].items()},
            marks=saved["marks"],
            admitted=saved["admitted"],
            directories=saved["directories"],
        )


class SavedBoundary(TypedDict):
    """What a state file or a preview says about the boundary at which it was saved.

    Attributes:
        position: The boundary's position.
        place: Its kind.
        progress: The result of `Counters.save`.
        in_loop: False if no loop was open.
        length: The iteration at which the innermost loop is expected to end, if there is a clue.
        source: The result of `BatchSource.state`, within a loop over batches.
        iterator: The name of the script's variable from which that loop draws, if it is an iterator.
        loss_scale: The scale of the saved gradients; see `LossScaling.own`.
        suspects: The hashes of the unregistered variables.
        size_limits: Each worker's `SizeLimit`, as a plain tuple.
    """

    position: Position
    place: Place
    progress: dict[str, Any]
    in_loop: bool
    length: int | None
    source: Any
    iterator: str | None
    loss_scale: float
    suspects: dict[str, int]
    size_limits: list[tuple[str, str, int | None, int, int | None]]
