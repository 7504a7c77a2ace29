"""The main worker's role: who has it, and how its values reach the other workers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from nodes.frameworks.group import Group
from nodes.frameworks.loop.phase import PhaseState
from nodes.frameworks.loop.workers import Workers, oldest
from nodes.frameworks.state import ScriptState, decode, encode

log = logging.getLogger(__name__)


class MainWorker:
    """Answers the script's reads of ``is_main``, and passes the main worker's decisions on.

    Another worker can stand in for a lost main worker only if it has executed the same code. For
    example, the main worker dies while it computes ``stop`` under ``if run.is_main``. The others wait
    in ``run.broadcast(stop)`` with their placeholders, and none of those may become the result. So each
    worker remembers whether it has *skipped* code, which means that it has read ``is_main`` as false.

    Args:
        group: The run's group, also while this worker catches up.
        workers: The other workers.
        state: The script's state.

    Attributes:
        is_repeating: True while a worker that catches up executes the code after a loop that it has
            skipped. That code would save a model which this worker has not trained.
        in_setup: True from a call of ``prepare`` until the next step.
        private: The names of the variables that stay each worker's own.
    """

    def __init__(self, group: Group, workers: Workers, state: ScriptState) -> None:
        self._group, self._workers, self._state = group, workers, state
        self.is_repeating = False
        self.in_setup = True
        self.private: set[str] = set()
        self._has_skipped = self._has_skipped_setup = False

    @property
    def is_main(self) -> bool:
        """True if this worker is the main one, and is not repeating code that has already run."""
        return self._group.is_main and not self.is_repeating

    def read_is_main(self) -> bool:
        """Return `is_main` to the user's script, and record that the script may branch on it.

        A worker that gets False is assumed to skip code, so it cannot stand in for the main worker in
        `decide`.
        """
        self._has_skipped |= not self._group.is_main
        if self.in_setup and not self.is_repeating:
            self._has_skipped_setup |= not self._group.is_main
            self._group.require_main_setup()
        return self.is_main

    def begin_step(self) -> None:
        """Note that a step begins, which ends the set-up."""
        self.in_setup = False
        self._has_skipped = self._has_skipped_setup

    def from_main(self, label: str, produce: Callable[[], bytes]) -> bytes:
        """Call ``produce`` in the main worker, and return the resulting bytes in every worker.

        If there is no main worker, the oldest worker calls it. All workers must call this method at
        the same place, which ``label`` names.
        """
        workers = self._workers
        data = workers.send(label, produce() if self.is_main else None)
        data = workers.from_oldest(label, produce) if data is None else data
        assert data is not None
        return data

    def decide(self, label: str, produce: Callable[[], bytes]) -> bytes:
        """Like `from_main`, but for a result that may depend on the script's code under ``is_main``.

        Only a worker that has not skipped that code may call ``produce``. If no such worker is left,
        the run returns to its last checkpoint, and so repeats that code.
        """
        workers, is_informed = self._workers, not self._has_skipped
        data = workers.send(label, produce() if self.is_main and is_informed else None)
        if data is None:
            data = workers.from_oldest(label, produce if is_informed else None)
        if data is None:
            self._group.roll_back(
                f"the main worker was lost before {label}, and no other worker has run its code"
            )
        return data

    def begin_phase(self, phase: PhaseState) -> PhaseState:
        """Copy the main worker's registered objects to all workers when ``prepare`` is called again.

        The result is the main worker's ``phase``, which is the state of the new `Run` and has its
        seeds. Both may differ between the workers, because the main worker alone may have loaded
        weights since the last loop, or drawn random numbers, as every pass over a ``DataLoader``
        does.
        """
        state, label = self._state, "a further prepare()"
        own = {} if self._workers.is_alone else state.checksums()
        decision = self.decide(label, lambda: encode((phase.save(), own), state.framework))
        saved, checksums = decode(decision, state.framework)
        differing = [name for name in checksums if own.get(name) != checksums[name]]
        if names := set().union(*self._workers.exchange(label, differing).values()):
            state.load_values(self.decide(label, lambda: state.pack_leaves(names)))
        return PhaseState.load(saved)

    def share_state(self, owners: Collection[object] | None = None) -> None:
        """Give all workers the main worker's variables. Only those that differ are sent.

        If ``owners`` is given, only the attributes of those plain objects are shared.
        """
        workers, state, label = self._workers, self._state, "the sharing of run.state"
        if workers.is_alone:
            return
        own = {k: v for k, v in state.variable_checksums(owners).items() if k not in self.private}
        # The main worker comes before even the oldest one.
        notes = workers.exchange(label, (-1 if self.is_main else workers.joined_at, own))
        source = oldest({name: rank for name, (rank, _) in notes.items()})
        names = [
            name
            for name, checksum in notes[source][1].items()
            if any(checksums.get(name) != checksum for _, checksums in notes.values())
        ]
        if not names:
            return
        if source == workers.group.name:
            variables = state.named_variables(owners)
            workers.send(label, state.pack_values({name: variables[name] for name in names}))
        elif (packed := workers.send(label, None)) is not None:
            state.load_values(packed)
        else:  # the source has failed
            self.share_state(owners)

    def warn_if_skipped(self, where: str) -> None:
        """Warn if code under ``is_main`` may not have run, because the main worker has changed."""
        if self.is_main and self._has_skipped and not self._has_skipped_setup:
            log.warning(
                f"the main worker was lost {where}, so its code under is_main may not have run there; "
                "to have such code repeated, call run.barrier() after it"
            )
