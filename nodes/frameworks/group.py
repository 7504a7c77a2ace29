"""The interface between a script's loop and the other workers of its run.

Every worker executes the whole script, and so makes the same sequence of *collectives*. In a
collective, the workers share the computation of some numbered parts, such as the microbatches of a
step. Each worker then receives the sum of the parts' arrays, and every part's bytes.

`nodes.frameworks.worker` implements `Group` for a run on a cluster. `LocalGroup` implements it for a
script that was started with plain ``python``. All methods block, and only the script's thread calls
them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NoReturn, Protocol

from nodes.frameworks.description import Description
from nodes.frameworks.member.interface import Contribute as Contribute
from nodes.frameworks.member.interface import StepSummary as StepSummary
from nodes.frameworks.member.interface import Total as Total
from nodes.frameworks.memory import MemoryLimits
from paramserver.base import Span
from paramserver.errors import TryAgain
from paramserver.scheduler.messages import Cursor as Cursor
from paramserver.scheduler.messages import LocalStepsReport as LocalStepsReport
from paramserver.scheduler.messages import Place as Place
from paramserver.scheduler.messages import Readiness as Readiness
from paramserver.shard import Elements
from paramserver.shard.reducer.messages import FloatType, Weighting
from paramserver_kernels.codec import CodecName


class SaveState(Protocol):
    """Writes the script's state to a file; see `nodes.frameworks.state`."""

    def __call__(self, path: Path, /, *, preview: bool = False) -> None:
        """Write the state or, with ``preview``, only what a newcomer needs to get ready."""


class Joining(Protocol):
    """What a newcomer uses to get ready while the members train."""

    @property
    def cursor(self) -> Cursor | None:
        """The members' last known position. It is never beyond the state that this worker will get."""

    @property
    def must_wait_for_epoch(self) -> bool:
        """True if an earlier process of this worker has failed, or fallen behind, within an epoch."""

    @property
    def preview_age(self) -> float:
        """The seconds since the last preview arrived."""

    def fetch_preview(self) -> Path:
        """Return a preview from the members' next boundary. Do not call this after `await_state`."""

    def await_state(self, readiness: Readiness, known: Cursor | None) -> Path | None:
        """Ask to be admitted, and return the state, or None as soon as `cursor` differs from ``known``.

        The members then wait for this worker, which must treat the state as `Group.join` describes.
        """

    def report_lag(self, reason: str) -> None:
        """Tell the user why this worker does not take part yet. ``reason`` follows its name."""


class Collective(Protocol):
    """One worker's handle on a collective, such as the sum of a step's gradients.

    Call `next` to get parts to compute, contribute them with `send` and `finish`, and repeat until
    `next` returns the result.
    """

    def next(self) -> Span | Total:
        """Return the next range of parts that this worker must compute, or the result.

        The range is a subtree of `paramserver.config.spec.reduction`. Once the worker's own parts are
        done, this method waits for the others, and returns further parts if a worker fails meanwhile.

        Raises:
            UserError: The oldest worker has begun a different collective.
        """

    def weigh(self, weighting: Weighting) -> None:
        """Give the current subtree's weights, by which the 16-bit totals are scaled before rounding.

        Call this before the first 16-bit array is sent. If the subtree has all parts, scale and round
        those arrays instead.
        """

    def send(self, index: int, array: Elements | None) -> None:
        """Start sending the current subtree's sum of array ``index``, without blocking.

        Any thread may call this method, at most once for each array and subtree. None stands for zeros.
        The array is contiguous, and is float32 or has its total's type. It belongs to the collective,
        which may overwrite it, until `next` has returned the result.
        """

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        """Complete the parts that `next` has assigned, with each part's bytes, such as its metrics.

        An array that was not passed to `send` counts as zeros.

        ``examples`` is the number of training examples in the subtree, from which the worker's speed is
        measured. It is 0 in any other collective.
        """


class Group(Protocol):
    """The interface through which a script's loop communicates with the other workers of its run.

    Attributes:
        settings: The run's `nodes.frameworks.settings.ScriptConfig`, or None without a run.
        joining: It is set by `join` if that returns a preview, and is None once the state has arrived.
    """

    settings: Any
    joining: Joining | None

    @property
    def is_main(self) -> bool:
        """True if this is the main worker. The value changes only during a call of another method.

        Before `join`, it is the result of `claim_main`.
        """

    @property
    def name(self) -> str:
        """This worker's name, which is also its key in `Total.workers`."""

    @property
    def members(self) -> Sequence[str]:
        """The identifiers of the current workers, oldest first. A restarted worker gets a new one.

        It is the same in all workers between two boundaries, even if one of them fails meanwhile.
        """

    @property
    def microbatches(self) -> int:
        """The number of microbatches per step. It is the same in all workers between two boundaries."""

    @property
    def initial_microbatches(self) -> int:
        """The number of microbatches per step at the run's start.

        Every worker is assumed to have enough memory for a microbatch of the resulting size.
        """

    @property
    def merged(self) -> Sequence[int]:
        """How many microbatches each worker merges into a single part; empty if they are not merged.

        Workers of unequal speed merge their microbatches, so that each sends only one sum. Workers
        without microbatches are left out. A collective with ``len(merged)`` parts assigns one part to
        each of the others, in order.
        """

    @property
    def spans_hosts(self) -> bool:
        """True if the workers are on several hosts. It is the same in all between two boundaries."""

    @property
    def memory(self) -> MemoryLimits:
        """The workers' limits on their microbatches."""

    @property
    def out_of_memory_at(self) -> int | None:
        """The step in which a member has last run out of memory. It is set before any takeover."""

    def share(self, parts: int) -> Sequence[int]:
        """Return the parts that this worker would compute in a collective, for prefetching."""

    def claim_main(self) -> bool:
        """Ask for the main worker's role before `join`, and return True if this worker gets it.

        A worker that gets it runs the main worker's set-up. In the others, the call blocks until that
        worker has called `join`. If the script acts on the result, call `require_main_setup`. After
        `join`, use `is_main` instead.
        """

    def join(self, description: Description) -> Path | None:
        """Join the other workers, and fetch the state from which this worker must continue.

        Call this once. Only `claim_main` and `require_main_setup` may be called earlier.

        Returns:
            A file that a `SaveState` has written at a boundary, or None to start at the script's top.
            The caller must go to that boundary, and continue as if `boundary` had just returned there.
            Until then it must not call `boundary`, `begin` or the methods that report.
            If the others are already training, the file is only a preview, and `joining` is set.
        """

    def start_again(self, reason: str, *, waits_for_epoch: bool) -> NoReturn:
        """Restart the script of a newcomer that cannot reach the members from where it is.

        The user sees ``reason`` after the worker's name. ``waits_for_epoch`` becomes the next process's
        `Joining.must_wait_for_epoch`.
        """

    def arrive(self) -> None:
        """Report that this worker has caught up to the boundary where its loaded state was saved."""

    def confirm(self) -> None:
        """Report that this worker has taken a step, and agrees with the others. It may be repeated.

        Until then, a worker that has started from another worker's state is a *newcomer*: its failure
        does not fail the run, and nobody gets its state.
        """

    def require_main_setup(self) -> None:
        """Report that the script has read `is_main` in its set-up. It may be repeated.

        From now on, the role can pass only to a process that starts the script as the main worker.
        """

    def note_main_code(self, *, has_variables: bool = False) -> None:
        """Report that the script is at code that only the main worker runs, without blocking.

        If that worker is lost before the code is known to be complete, the run's result names the step.
        With ``has_variables``, the code is incomplete until `note_variables_shared`.
        """

    def note_variables_shared(self) -> None:
        """Report that this worker has the main worker's variables, without blocking."""

    def require_main_at_end(self) -> None:
        """Record that the script or its adapter has read `is_main`. This may precede `join`.

        The run is then complete only once a main worker has executed the script's end.
        """

    def request_step_barriers(self) -> None:
        """Ask that the workers wait for the main worker after each step; see `has_step_barriers`.

        The request applies from the next collective on, unless the run's settings turn that wait off.
        """

    @property
    def has_step_barriers(self) -> bool:
        """True if the workers should make a collective at the end of this step. All agree on it."""

    @property
    def must_switch(self) -> bool:
        """True if the workers should call `switch` before a boundary. All agree on it."""

    @property
    def gives_up_main(self) -> bool:
        """True if the pending `switch` will make another worker the main one instead of this one."""

    def switch(self) -> None:
        """Change the workers in use: those that become spares leave, and restart their scripts.

        Another worker may become the main one during the call.

        Call this just before a boundary that a step follows, with the main worker's variables shared.
        """

    def return_files(self) -> None:
        """Wait until the driver has the closed files of the main worker, if this is that worker."""

    def offer_files(self) -> bool:
        """Upload the main worker's closed files at a barrier.

        The result is True if the other workers must call `fetch_files` to get them. Before `join`,
        the call only asks `join` to share the files of the main worker's set-up.
        """

    def fetch_files(self, timeout: float | None) -> bool:
        """Bring the files that the main worker has returned to this host.

        The result is False if the transfer goes on after ``timeout`` seconds. Then call it again.
        """

    def roll_back(self, reason: str) -> NoReturn:
        """End the attempt, so that the run returns to its last checkpoint. All workers call this."""

    def wants_boundary(self, steps: int) -> bool:
        """Return True if this worker needs a `boundary` within this many steps, as for a checkpoint.

        A loop may leave out its boundaries while no worker needs one. The result differs between the
        workers, so they must exchange it.
        """

    def boundary(self, save: SaveState, *, checkpoint: bool = False, place: Place = "step") -> None:
        """Mark a place at which the script's state is complete, such as the start of a step.

        All workers pass the same boundaries. Here the group admits workers, changes their shares, and
        calls ``save`` in one worker if a joining worker or a checkpoint needs the state.
        ``checkpoint`` asks for a checkpoint now, because a loop has ended. A boundary whose ``place``
        is "epoch_start" only admits workers: no checkpoint is saved there, and nobody stops or leaves.

        Raises:
            SystemExit: This worker is leaving, or the run has stopped.
        """

    def begin(
        self,
        label: str,
        parts: int,
        sizes: Sequence[int],
        note: bytes = b"",
        stream: str = "",
        dtypes: Sequence[FloatType] = (),
        exact: int = 0,
        any_order: bool = False,
    ) -> Collective:
        """Begin the next collective.

        Args:
            label: Says what the script is doing, such as "step 7 at train.py:31". It must be equal in
                all workers, as must ``parts`` and ``sizes``.
            parts: The number of parts; at least 1.
            sizes: The number of elements of each array, in about the order in which they are sent.
            note: This worker's entry in `Total.workers`.
            stream: If given, the arrays may be compressed, as the settings ask. The error is added
                to the next collective with this name and these sizes. Otherwise, the sums are exact.
            dtypes: The type of each array's total. By default, all are float32.
            exact: The number of arrays at the end that are never compressed.
            any_order: True if the total's last bits may depend on the workers. The parts of each host
                are then added first, and a sum of bfloat16 arrays leaves the host in 16 bits.
        """

    def start_sum(
        self, label: str, size: int, codec: CodecName | None, contribute: Contribute
    ) -> Callable[[], Total]:
        """Begin a collective that adds one array from each worker, while the script goes on.

        A worker that fails may be in only some elements of the total, which is still the same in all
        survivors. Any later collective or boundary first waits for this one.

        Args:
            label: See `begin`.
            size: The number of elements, which must be a `padded_size` of the codec.
            codec: The integer codec in which the arrays and the total are encoded; None for float32.
            contribute: Is called on another thread, where it may wait for a device.

        Returns:
            A function that waits for the total. It raises what `Collective.next` does.
        """

    def report_step(self, summary: StepSummary) -> None:
        """Report a step that has ended, without blocking."""

    def report_cursor(self, cursor: Cursor) -> None:
        """Report the position after a step, for newcomers to follow, without blocking."""

    def report_seeking(self, is_seeking: bool) -> None:
        """Report that a seek in the data has drawn a batch, or has ended, without blocking.

        A worker is not taken for hung while it does so. It may call this while it catches up.
        """

    def report_epoch(self, epoch: int, metrics: Mapping[str, float]) -> None:
        """Report that ``epoch`` (from 1, over all loops) has ended, without blocking."""

    def report_metrics(self, metrics: Mapping[str, float]) -> None:
        """Report metrics that were logged outside a step, such as those of a validation."""

    def report_length(self, steps: int | None, epochs: int | None) -> None:
        """Report the numbers of steps and epochs at which the current loops will end, if known."""

    def report_local_steps(self, report: LocalStepsReport) -> None:
        """Report the number of local steps, without blocking."""

    def report_inexact(self, reason: str) -> None:
        """Make the result say that the run is not bit-identical to others, without blocking.

        Any worker may call this after `join`. ``reason`` is a clause, which is listed only once.
        """

    def at_exit(self, save: SaveState) -> None:
        """Register the function that saves the final state once the script has ended successfully."""


class LocalGroup:
    """The `Group` of a script that has no other workers. Nothing is saved or reported."""

    is_main = True
    microbatches = 1
    initial_microbatches = 1
    name = "this process"
    members: Sequence[str] = (name,)
    merged: Sequence[int] = ()
    settings: Any = None
    has_step_barriers = False
    must_switch = False
    spans_hosts = False
    gives_up_main = False
    joining: Joining | None = None
    out_of_memory_at: int | None = None

    @cached_property
    def memory(self) -> MemoryLimits:
        """See `Group.memory`."""
        return MemoryLimits()

    def share(self, parts: int) -> Sequence[int]:
        """Return all parts."""
        return range(parts)

    def begin(
        self,
        label: str,
        parts: int,
        sizes: Sequence[int],
        note: bytes = b"",
        stream: str = "",
        dtypes: Sequence[FloatType] = (),
        exact: int = 0,
        any_order: bool = False,
    ) -> Collective:
        """Begin a collective whose arrays are returned as they are, so they may stay on a device."""
        return _LocalCollective(parts, len(sizes), note)

    def start_sum(
        self, label: str, size: int, codec: CodecName | None, contribute: Contribute
    ) -> Callable[[], Total]:
        """Return a function whose total is this worker's own array."""
        array, note = contribute()
        return lambda: Total([array], [b""], {self.name: note}, is_borrowed=False)

    def wants_boundary(self, steps: int) -> bool:
        """Return False, because nothing is saved."""
        return False

    def claim_main(self) -> bool:
        """Return `is_main`."""
        return self.is_main

    def roll_back(self, reason: str) -> NoReturn:
        """Raise `TryAgain`, because there is no checkpoint to return to."""
        raise TryAgain(reason)

    def start_again(self, reason: str, *, waits_for_epoch: bool) -> NoReturn:
        """Raise `TryAgain`."""
        raise TryAgain(reason)

    def offer_files(self) -> bool:
        """Return False, because there is no other host."""
        return False

    def fetch_files(self, timeout: float | None) -> bool:
        """Return True, because the files are here."""
        return True

    def _ignore(self, *arguments: Any, **options: Any) -> None:
        pass

    join = _ignore
    arrive = _ignore
    confirm = _ignore
    require_main_setup = _ignore
    boundary = _ignore
    at_exit = _ignore
    note_main_code = _ignore
    note_variables_shared = _ignore
    request_step_barriers = _ignore
    return_files = _ignore
    require_main_at_end = _ignore
    switch = _ignore
    report_step = _ignore
    report_epoch = _ignore
    report_metrics = _ignore
    report_length = _ignore
    report_local_steps = _ignore
    report_cursor = _ignore
    report_seeking = _ignore
    report_inexact = _ignore


class _LocalCollective:
    def __init__(self, parts: int, arrays: int, note: bytes) -> None:
        self._next: Span | Total = Span(0, parts)
        self._arrays: list[Elements | None] = [None] * arrays
        self._note = note

    def next(self) -> Span | Total:
        return self._next

    def weigh(self, weighting: Weighting) -> None:
        raise AssertionError("the subtree has all parts")

    def send(self, index: int, array: Elements | None) -> None:
        self._arrays[index] = array

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        self._next = Total(self._arrays, parts, {LocalGroup.name: self._note}, is_borrowed=False)
