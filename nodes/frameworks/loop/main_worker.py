"""The main worker's role: who has it, and how its values reach the other workers."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial

import numpy as np
import xxhash

from nodes.frameworks.group import Group
from nodes.frameworks.loop.budget import Budget
from nodes.frameworks.loop.phase import PhaseState
from nodes.frameworks.loop.workers import WorkerExchange, oldest
from nodes.frameworks.state import ScriptState, decode, encode, suspects

log = logging.getLogger(__name__)

SMALL_BYTES = 64 << 10
"""The largest variable that the workers compare in the barrier after a step."""
FETCH_INTERVAL = 1.0
"""The seconds between two collectives while the workers fetch the main worker's files."""


def fetch_together(group: Group, exchange: Callable[[bool], Mapping[str, bool]]) -> None:
    """Wait until all workers have the main worker's files. ``exchange`` gathers a flag from each.

    The workers keep making collectives meanwhile. Otherwise one with a slow link would seem to hang
    while the others wait for it, and would be evicted.
    """
    has_files = group.fetch_files(FETCH_INTERVAL)
    while not all(exchange(has_files).values()):
        if not has_files:
            has_files = group.fetch_files(FETCH_INTERVAL)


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
        has_own_code: True once the script or its adapter may have run code in the main worker alone.
        private: The names of the variables that stay each worker's own.
        depends_on: The worker whose callbacks may have newer attributes than this one's, if any.
        flush_logs: A weak reference to a method that writes what a library's loggers hold in memory.
    """

    def __init__(self, group: Group, workers: WorkerExchange, state: ScriptState) -> None:
        self._group = group
        self._workers = workers
        self._state = state
        self.is_repeating = False
        self.in_setup = True
        self.has_own_code = False
        self.private: set[str] = set()
        self.depends_on: str | None = None
        self.flush_logs: Callable[[], Callable[[], None] | None] = lambda: None
        self._has_skipped = False
        self._has_skipped_setup = False
        self._was_read = False  # since the current step began
        self._has_passed_barrier = False  # in the current step
        self._budget = Budget()
        self._large_budget = Budget()  # one large comparison must not suspend the small ones
        self._compares = True  # at the next barrier
        self._initial_suspects: dict[str, int] | None = None

    @property
    def is_main(self) -> bool:
        """True if this worker is the main one, and is not repeating code that has already run."""
        return self._group.is_main and not self.is_repeating

    def read_is_main(self) -> bool:
        """Return `is_main` to the user's script, and record that the script may branch on it.

        A worker that gets False is assumed to skip code, so it cannot stand in for the main worker in
        `decide`.
        """
        self._group.require_main_at_end()
        self.has_own_code = True
        self._has_skipped |= not self._group.is_main
        if self.in_setup and not self.is_repeating:
            self._has_skipped_setup |= not self._group.is_main
            self._group.require_main_setup()
        elif not self.in_setup:
            self._was_read = True
            self._workers.group.note_main_code(has_variables=self._state.may_have_variables)
        return self.is_main

    def note_initial_variables(self) -> None:
        """Remember the unregistered variables before the first loop. Later calls do nothing."""
        if self._initial_suspects is None:
            self._initial_suspects = suspects.fingerprints(self._state)

    def begin_step(self) -> None:
        """Note that a step begins, which ends the set-up."""
        self.in_setup = False
        self._has_skipped = self._has_skipped_setup
        self._was_read = False
        self._has_passed_barrier = False

    def end_step(self) -> None:
        """Note that the code of a step has ended. Call this before the step is reported."""
        self.note_hidden_code()
        if self._was_read and self._state.may_have_variables:
            self._group.request_step_barriers()

    def note_hidden_code(self) -> None:
        """Report that the main worker may just have run code that this worker has skipped.

        That applies if this worker has read ``is_main`` as false in its set-up. The script need not
        read it again to branch on it: it may test ``if writer:``, for example.
        """
        if self._has_skipped_setup and not self.in_setup:
            self._workers.group.note_main_code(has_variables=self._state.may_have_variables)

    def note_library_code(self) -> None:
        """Note that an adapter writes or reports something in the main worker alone."""
        if not self.in_setup:
            self._workers.group.note_main_code()

    def note_step_barrier(self) -> None:
        """Skip the next `step_barrier`, because an adapter has already synchronized the workers."""
        self._has_passed_barrier = True
        self._workers.group.note_variables_shared()

    def step_barrier(self) -> None:
        """After a step, wait for the main worker and take its variables, if the script needs that.

        The workers thus learn of its loss before they begin the next step, whose code they would have
        to skip. And a new main worker's ``run.state.best`` is that of the ``best.pt`` which it finds.
        The small variables are compared first, and if one differs, all are shared. A large one may also
        change alone, as a copy of the best weights does. Each comparison has a `Budget`. If either is
        left out, the main worker's code counts as incomplete, so that its loss would be named.
        """
        workers = self._workers
        if workers.is_alone or self._has_passed_barrier or not self._group.has_step_barriers:
            return
        started = time.thread_time()
        own = self._state.small_variable_checksums(SMALL_BYTES) if self._compares else None
        self._budget.spend(time.thread_time() - started)
        note = (own, self._budget.allows(), self._large_budget.allows())
        notes = workers.exchange("the end of a step", note).values()
        checksums, has_time, has_time_for_large = zip(*notes, strict=True)
        self._compares = all(has_time)
        if own is None or None in checksums:
            return
        if any(one != own for one in checksums):
            started = time.thread_time()
            self.share_state()
            self._budget.spend(time.thread_time() - started)
        elif None not in own.values():
            self._group.note_variables_shared()
        elif all(has_time_for_large):
            started = time.monotonic()  # the further round trip counts too
            self.share_state()
            self._large_budget.spend(time.monotonic() - started)

    def switch(self) -> None:
        """Flush the main worker's logs and share its variables, and then call `Group.switch`."""
        flush_logs = self.flush_logs()
        if flush_logs is not None and self.is_main:
            flush_logs()
        self.share_state()
        remaining = self._workers.exchange("a switch", None)
        if self.depends_on in remaining:
            self.depends_on = None
        if self._group.gives_up_main:
            self._warn_of_variables()
        self._group.switch()

    def _warn_of_variables(self) -> None:
        """Warn of changed variables that are not registered, and that a new main worker would lack."""
        current = suspects.fingerprints(self._state)
        names = suspects.differing(self._initial_suspects or {}, current)
        if names:
            log.warning(
                "the main role is about to move, but these variables have changed and are not "
                f"registered, so they stay behind: {suspects.listing(names)}. Keep those that the "
                "script's output depends on, such as a best loss, in run.state, or with a trainer, in "
                "a callback"
            )

    def barrier(self, label: str, produce: Callable[[], bytes] = bytes) -> bytes:
        """Like `decide`, but also wait until all workers see the files that the main one has closed."""
        data = self.decide(label, lambda: produce() + bytes([self._group.offer_files()]))
        if data[-1]:
            fetch_together(self._group, partial(self._workers.exchange, label))
        return data[:-1]

    def from_main(self, label: str, produce: Callable[[], bytes]) -> bytes:
        """Call ``produce`` in the main worker, and return the resulting bytes in every worker.

        If there is no main worker, the oldest worker calls it. All workers must call this method at
        the same place, which ``label`` names.
        """
        workers = self._workers
        data = workers.send(label, produce() if self.is_main else None)
        if data is None:
            data = workers.from_oldest(label, produce)
        assert data is not None
        return data

    def decide(self, label: str, produce: Callable[[], bytes]) -> bytes:
        """Like `from_main`, but for a result that may depend on the script's code under ``is_main``.

        Only a worker that has not skipped that code may call ``produce``. If no such worker is left,
        the run returns to its last checkpoint, and so repeats that code.
        """
        workers = self._workers
        is_informed = not self._has_skipped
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
        state = self._state
        label = "a further prepare()"
        own = {} if self._workers.is_alone else state.checksums()
        decision = self.decide(label, lambda: encode((phase.save(), own), state.framework))
        saved, checksums = decode(decision, state.framework)
        differing = [name for name in checksums if own.get(name) != checksums[name]]
        names = set().union(*self._workers.exchange(label, differing).values())
        if names:
            state.load_values(self.decide(label, lambda: state.pack_leaves(names)))
        return PhaseState.load(saved)

    def share_state(self, owners: Collection[object] | None = None) -> None:
        """Give all workers the main worker's variables. Only those that differ are sent.

        If ``owners`` is given, only the attributes of those plain objects are shared.
        """
        workers = self._workers
        state = self._state
        label = "the sharing of run.state"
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
        if names and source == workers.group.name:
            # A variable may describe a file, so it must not outlive this host unless the file does.
            if owners is None:
                self._group.return_files()
            variables = state.named_variables(owners)
            workers.send(label, state.pack_values({name: variables[name] for name in names}))
        elif names:
            packed = workers.send(label, None)
            if packed is None:  # the source has failed
                self.share_state(owners)
                return
            state.load_values(packed)
        if owners is None:
            self._group.note_variables_shared()

    def share_statistics(self) -> bool:
        """Give all workers the main worker's running statistics; return True if some had others.

        A model in training mode changes them in any forward pass, as when the main worker alone draws
        samples from a GAN. That is no fault of the script, so DDP too just copies its first rank's.
        """
        framework = self._state.framework
        label = "the sharing of running statistics"
        tensors = self._state.running_statistics()
        own = [framework.to_bytes(tensor).tobytes() for tensor in tensors]
        checksums = self._workers.exchange(label, xxhash.xxh3_64_intdigest(b"".join(own)))
        if len(set(checksums.values())) == 1:
            return False
        shared = decode(self.from_main(label, partial(encode, own, framework)), framework)
        # A worker with other layers keeps its own, and fails the workers' comparison.
        if list(map(len, shared)) == list(map(len, own)):
            changed = [
                (tensor, np.frombuffer(bytearray(new), np.uint8))
                for tensor, old, new in zip(tensors, own, shared, strict=True)
                if new != old
            ]
            self._state.overwrite(changed)
        self._group.report_inexact("the main worker's running statistics differed, and were copied")
        return True
