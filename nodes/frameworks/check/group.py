"""The `Group` of a worker under ``paramserver check``, which records its script and injects the fault.

A fault strikes at the boundary after a given step. The remaining worker then passes that boundary again
and again, until the run has admitted a new worker there, or has stopped. No other worker takes part
in the meantime, so the repetitions are harmless, and the outcome does not depend on any timing.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Literal

from nodes.frameworks.check import determinism
from nodes.frameworks.check.journal import VARIABLE, CheckEvent, Kind, RehearsalJournal
from nodes.frameworks.description import Description
from nodes.frameworks.group import Place, SaveState, StepSummary
from nodes.frameworks.messages import ReportScript, ScriptDirective
from nodes.frameworks.state import ScriptState, suspects
from nodes.frameworks.worker.cluster_group import ClusterGroup
from nodes.frameworks.worker.peer import WorkerPeer
from paramserver.errors import NotReady, UserError

log = logging.getLogger(__name__)

MICROBATCHES = 2
JOINING_WORKER = "worker-1"
POLL_INTERVAL = 0.05
PAUSE = 1.5
"""The seconds of a pause. It changes even a duration that is rounded to whole seconds."""
MAX_LOOPS_PER_EPOCH = 16
"""A check ends a script after this many times the number of steps that it has asked for.

The limit is needed if the outer loop does not use ``run.epochs``, and so cannot be shortened.
"""


def create_group(worker: WorkerPeer) -> ClusterGroup:
    """Create the object through which a script communicates with the other workers of its run.

    If ``paramserver check`` has started this worker, the result is a `RehearsalGroup`, which also
    shortens the script's loops and injects faults.
    """
    if (directory := os.environ.get(VARIABLE)) is None:
        return ClusterGroup(worker)
    group = RehearsalGroup(worker, RehearsalJournal(Path(directory)))
    group.start()
    return group


class RehearsalGroup(ClusterGroup):
    """A worker's group under ``paramserver check``: it shortens loops, records, and injects faults.

    It follows the `Instructions` in a `RehearsalJournal`, and implements `Rehearsal`.

    Unless the user has fixed the microbatches, every step has `MICROBATCHES`, so that the weights do
    not depend on the workers. The run's settings do not say so, because the split check would take that
    as the user's consent to a loss that depends on the split.
    """

    def __init__(self, worker: WorkerPeer, journal: RehearsalJournal) -> None:
        super().__init__(worker)
        self._journal = journal
        self._instructions = journal.instructions()
        self._state: ScriptState | None = None
        self._epoch = 0
        self._phase = 0
        self._has_stepped = False  # since the last boundary
        self._is_new = False  # True if this process has started after the fault
        self._fault_is_pending = False
        self._awaits_newcomer = False

    def start(self) -> None:
        """Begin to record. The worker that is to join waits here, before its script's first line."""
        if self._instructions.fault == "join" and self._worker.name == JOINING_WORKER:
            for _ in self._polls("the step at which it joins"):
                if self._journal.read("fault"):
                    break
        self._is_new = bool(self._journal.read("fault"))
        self._fault_is_pending = self._instructions.fault is not None and not self._is_new
        self._worker.on_report = self._record_report
        logging.getLogger("nodes.frameworks").addHandler(
            _Warnings(partial(self._record, "warning"))
        )
        self._record("started")

    @property
    def microbatches(self) -> int:
        """See `Group.microbatches`."""
        return self.settings.train.microbatches or MICROBATCHES

    @property
    def initial_microbatches(self) -> int:
        """See `Group.initial_microbatches`."""
        return self.microbatches

    @property
    def merged(self) -> Sequence[int]:
        """Return an empty tuple: a check never merges microbatches, since that depends on timing."""
        return ()

    def configure_framework(self) -> None:
        """Turn on deterministic algorithms. Each loop repeats this, as a script may turn them off."""
        determinism.configure_torch(is_strict=self._instructions.is_strict)

    def begin_phase(self, state: ScriptState) -> None:
        """See `Rehearsal.begin_phase`."""
        self._state = state
        self._phase += 1
        self.configure_framework()

    def cut(self, position: Sequence[int], first: int, over: Literal["epochs", "steps"]) -> int:
        """See `Rehearsal.cut`."""
        self.configure_framework()
        # The earliest worker decides, since a later one may begin at the script's own checkpoint.
        for record in self._journal.read("loop"):
            if record.text == str(position):
                return int(record.values["stop"])
        stop = first + (self._instructions.epochs if over == "epochs" else self._instructions.steps)
        self._record("loop", str(position), {"stop": stop})
        return stop

    # Recording

    def _record(self, kind: Kind, text: str = "", values: Mapping[str, float] = {}) -> None:
        record = CheckEvent(
            kind, self._pid, self.step, self._epoch, self._phase, text, dict(values)
        )
        self._journal.append(record)

    def _record_report(self, report: ReportScript, directive: ScriptDirective) -> None:
        if report.end is not None and report.end.is_out_of_memory:
            self._record("out_of_memory", report.end.error)
        elif report.end is not None and report.end.exit_code:
            self._record(report.rejection or "failed", report.end.error)
        elif directive.end is not None and directive.end.exit_code == UserError.exit_code:
            self._record("turned_away", directive.end.error)

    def join(self, description: Description) -> Path | None:
        """See `Group.join`."""
        self._record("device", description.kind)
        return super().join(description)

    def report_inexact(self, reason: str) -> None:
        """See `Group.report_inexact`."""
        super().report_inexact(reason)
        self._record("inexact", reason)

    def confirm(self) -> None:
        """See `Group.confirm`."""
        super().confirm()
        if self._is_new:
            self._record("confirmed")

    def report_step(self, summary: StepSummary) -> None:
        """See `Group.report_step`."""
        super().report_step(summary)
        self._has_stepped = True
        self._record("step", values=summary.metrics)

    def report_epoch(self, epoch: int, metrics: Mapping[str, float]) -> None:
        """See `Group.report_epoch`."""
        super().report_epoch(epoch, metrics)
        self._epoch = epoch

    def report_metrics(self, metrics: Mapping[str, float]) -> None:
        """See `Group.report_metrics`."""
        super().report_metrics(metrics)
        if self._member.shows_output:
            self._record("metrics", values=metrics)

    def at_exit(self, save: SaveState) -> None:
        """See `Group.at_exit`. The worker that saves the final state also records its checksums."""

        def save_and_record(path: Path, /, *, preview: bool = False) -> None:
            save(path, preview=preview)
            assert self._state is not None
            checksums = self._state.checksums() | self._state.variable_checksums()
            self._record("state", values={name: value or 0 for name, value in checksums.items()})

        super().at_exit(save_and_record)

    # Faults

    def boundary(self, save: SaveState, *, checkpoint: bool = False, place: Place = "step") -> None:
        """See `Group.boundary`."""
        instructions = self._instructions
        pass_boundary = partial(super().boundary, save, checkpoint=checkpoint, place=place)
        if self._has_stepped and self._state is not None and place != "epoch_start":
            self._has_stepped = False
            self._record("boundary", place)
            self._record("variables", values=suspects.fingerprints(self._state))
        if self.step > instructions.epochs * instructions.steps * MAX_LOOPS_PER_EPOCH:
            log.warning(
                f"the script was ended after {self.step} steps, so the code after its loops is not "
                "checked: give it arguments for a shorter training, or loop over run.epochs()"
            )
            raise SystemExit(0)
        is_at_fault = self.step == instructions.fault_step and place != "epoch_start"
        if place == "epoch_start" and self._awaits_newcomer and self.step > instructions.fault_step:
            self._awaits_newcomer = False
            self._await_second_try(pass_boundary)
        elif self._fault_is_pending and is_at_fault:
            self._fault_is_pending = False
            self._inject_fault(pass_boundary)
        else:
            pass_boundary()

    def _inject_fault(self, pass_boundary: Callable[[], None]) -> None:
        fault = self._instructions.fault
        if self.is_main and not self._journal.read("fault"):
            self._record("fault")
            if fault == "kill":
                os.kill(self._pid, signal.SIGKILL)
        if fault == "pause":
            time.sleep(PAUSE)
            pass_boundary()
        elif fault == "stop":
            for _ in self._polls("the run to stop"):
                pass_boundary()
        else:
            self._awaits_newcomer = True
            self._await_admission(pass_boundary, "deferred")  # it may fail while it gets ready

    def _await_admission(self, pass_boundary: Callable[[], None], *failures: Kind) -> None:
        """Stay at a boundary until it has admitted a worker, or that worker has failed."""
        known = set(self.members)
        for _ in self._polls("a new worker"):
            pass_boundary()
            if set(self.members) - known or self._journal.read("failed", "turned_away", *failures):
                return

    def _await_second_try(self, pass_boundary: Callable[[], None]) -> None:
        """At the start of the next epoch, wait for the new worker again if it was deferred."""
        for _ in self._polls("the result of the new worker's admission"):
            if self._journal.read("confirmed", "failed", "turned_away"):
                pass_boundary()
                return
            if self._journal.read("deferred"):
                self._await_admission(pass_boundary)
                return

    def _polls(self, awaited: str) -> Iterator[None]:
        """Yield at short intervals, until the caller has what it waits for.

        Raises:
            NotReady: Nothing was recorded for twice the timeout, so the checking process has gone.
        """
        limit = 2 * self._instructions.timeout
        while self._journal.idle_seconds() < limit:
            yield
            time.sleep(POLL_INTERVAL)
        raise NotReady(f"{self._worker.name} has waited {limit:g} s for {awaited}")


class _Warnings(logging.Handler):
    """Passes the text of each warning to a function."""

    def __init__(self, on_warning: Callable[[str], None]) -> None:
        super().__init__(logging.WARNING)
        self._on_warning = on_warning

    def emit(self, record: logging.LogRecord) -> None:
        self._on_warning(record.getMessage())
