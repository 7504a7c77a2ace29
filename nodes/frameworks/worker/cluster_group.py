"""The `Group` of a run on a cluster, which passes the script's calls to the member's event loop.

The script's thread posts its calls to one queue, so the member sees them in order. Waking the other
thread is what costs time, so only a call that needs an answer waits, and a call that can be late does
not even wake the loop. A step therefore takes three round trips: its boundary, the request for the
worker's microbatches, and the wait for the total.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import cache, partial
from pathlib import Path
from typing import NoReturn

from nodes.frameworks.description import Description
from nodes.frameworks.group import Contribute, Cursor, Joining, LocalStepsReport, Place, SaveState
from nodes.frameworks.member.background import BackgroundSum
from nodes.frameworks.member.collective import MemberCollective
from nodes.frameworks.member.interface import StepSummary, Total
from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.messages import SETUP
from nodes.frameworks.project.lost_saves import SaveMarker
from nodes.frameworks.project.messages import Stage
from nodes.frameworks.worker.erasures import Erasures
from nodes.frameworks.worker.identity import UserCode
from nodes.frameworks.worker.joining import ClusterJoining
from nodes.frameworks.worker.open_files import flush_open_files
from nodes.frameworks.worker.peer import WorkerPeer
from paramserver.base import MIN_REPORT_INTERVAL, Floats, Span, join_first
from paramserver.config import Keys, RowBlock, Rows
from paramserver.errors import NotReady, RunEnded, TryAgain, UserError
from paramserver.scheduler.messages import MAX_REASON_CHARS, merge_warnings
from paramserver.shard import Elements
from paramserver.shard.reducer.messages import FloatType, Weighting
from paramserver_kernels.codec import CodecName

log = logging.getLogger(__name__)


CHECK_INTERVAL = 0.2
"""The seconds after which a waiting script checks whether its worker must exit."""
WAKE_SIZE = 1 << 16
"""Arrays wake the event loop once they have this many elements together. Fewer rarely fill a chunk."""


class ClusterGroup:
    """The `Group` of a worker in a cluster, which forwards the script's calls to the peer's thread.

    It also implements `Collective`, for the collective that is in progress.

    Args:
        worker: The worker's peer, which has found its driver.

    Attributes:
        lock_file: The file with which the run's workers on this machine take turns in `host_first`.
        in_host_first: True within such a block.
        joined: True once the script has called `join`.
        is_exiting: True once the script has ended, or was made to exit.
        code: The user's code. It must be set before the script starts.
        erasures: What the script's set-up has erased, if the worker works in place.
        marker: Shows what the script was saving if this worker is lost; None if nobody would look.
        watchdog: Measures the time since the script has last called this group.
    """

    def __init__(self, worker: WorkerPeer) -> None:
        self._worker = worker
        self._output = worker.output
        self._pid = os.getpid()
        self.settings = worker.settings
        self.seed = worker.settings.seed
        self.lock_file = worker.files.lock
        self.in_host_first = False
        self.joined = False
        self.memory = worker.memory
        self.watchdog = worker.watchdog
        self._calls: deque[Callable[[], object]] = deque()
        self._is_awake = False
        self._drained_at = 0.0
        self.is_exiting = False
        self._unsent = 0  # the elements that were posted since the event loop last ran
        self._error: BaseException | None = None  # of a call for which nobody has waited
        self._tasks: set[asyncio.Task[None]] = set()
        self._save: SaveState | None = None
        self._start: Path | None = None
        self.joining: Joining | None = None
        self._stalled_step = SETUP  # as of the last boundary
        self._is_confirmed = False
        self._needs_main = False
        self._shares_setup = False
        self._noted: set[bool] = set()  # the calls of `note_main_code` since the last other call
        self.erasures = Erasures()
        self.marker: SaveMarker | None = None
        self._was_main = False  # as far as the marker knows
        self._warnings: list[str] = []
        self._has_member = False
        self._starts_late = False  # from a checkpoint or from another worker's state
        self.code: UserCode
        self._member: ScriptMember
        self._collective: MemberCollective
        self._sum: BackgroundSum
        self._finish_sum: Callable[[], object] = lambda: None  # waits for the last `start_sum`

    @property
    def is_main(self) -> bool:
        """See `Group.is_main`."""
        return self._member.is_main if self.joined else bool(self._worker.has_claim)

    @property
    def name(self) -> str:
        """See `Group.name`."""
        return self._member.me.name

    @property
    def members(self) -> Sequence[str]:
        """See `Group.members`."""
        return [f"{peer.name}#{peer.incarnation}" for peer in self._member.members]

    @property
    def microbatches(self) -> int:
        """See `Group.microbatches`."""
        return self._member.microbatches

    @property
    def initial_microbatches(self) -> int:
        """See `Group.initial_microbatches`."""
        return self._member.spec.microbatches

    @property
    def merged(self) -> Sequence[int]:
        """See `Group.merged`."""
        return self._member.collectives.merged

    @property
    def spans_hosts(self) -> bool:
        """See `Group.spans_hosts`."""
        return self._member.spans_hosts

    @property
    def out_of_memory_at(self) -> int | None:
        """See `Group.out_of_memory_at`."""
        return self._member.out_of_memory_at

    @property
    def step(self) -> int:
        """The number of steps that the script has taken, or `SETUP` until it has caught up."""
        return self._output.step

    def share(self, parts: int) -> Sequence[int]:
        """See `Group.share`."""
        return self._member.collectives.share(parts)

    def configure_framework(self) -> None:
        """Do nothing. Under ``paramserver check``, a subclass turns on deterministic algorithms."""

    def claim_main(self) -> bool:
        """See `Group.claim_main`."""
        return self.is_main if self.joined else self._call(self._worker.claim_main)

    def join(self, description: Description) -> Path | None:
        """See `Group.join`."""
        self.joined = True
        description = description.model_copy(update={"identity": self.code.identify()})
        self._worker.join_status.find_restart_obstacle = self.code.describe_edit
        if self._shares_setup and self._worker.has_claim:
            self._call(partial(self._worker.project.share_setup, self._worker.name))
        self._member = self._call(partial(self._worker.join, description))
        self._has_member = True
        self._report_warnings()
        self._start = self._member.start
        self._starts_late = self._start is not None
        if self._member.has_preview:
            self.joining = ClusterJoining(self._member, self._call, self._replace_start)
        self._worker.on_join()
        if self._start is None:
            self._output.step = 0
        return self._start

    def _replace_start(self, file: Path) -> None:
        """Delete the previous preview, and start from ``file``, a newer preview or the full state."""
        assert self._start is not None
        self._start.unlink(missing_ok=True)
        self._start = file
        if not self._member.has_preview:
            self.joining = None

    def start_again(self, reason: str, *, waits_for_epoch: bool) -> NoReturn:
        """See `Group.start_again`."""
        self._call(partial(self._member.joins.start_again, reason, waits_for_epoch=waits_for_epoch))
        raise AssertionError("the member has not ended")

    def arrive(self) -> None:
        """See `Group.arrive`."""
        if self._start is not None:
            self._start.unlink(missing_ok=True)
            self._start = None
            self._output.step = self._worker.files.fetched_step
            if self._worker.project.copy is not None:  # the run may have passed further barriers
                self._call(self._worker.project.fetch)
                self._call(self._worker.project.repair)

    def confirm(self) -> None:
        """See `Group.confirm`."""
        if not self._is_confirmed:
            self._is_confirmed = True
            self._post(self._member.confirm)

    def require_main_setup(self) -> None:
        """See `Group.require_main_setup`."""
        if self.joined:
            self._post(self._member.require_main_setup)
        elif not self._worker.has_claim:
            self._worker.join_status.skipped_setup = True

    def note_main_code(self, *, has_variables: bool = False) -> None:
        """See `Group.note_main_code`."""
        if has_variables not in self._noted:  # a script may read is_main in a tight loop
            note = partial(self._member.main_role.note_code, has_variables=has_variables)
            self._calls.append(note)
            self._noted.add(has_variables)
            self._worker.is_in_main_code = True

    def note_variables_shared(self) -> None:
        """See `Group.note_variables_shared`."""
        self._post(self._member.main_role.note_variables_shared, wake=False)

    def require_main_at_end(self) -> None:
        """See `Group.require_main_at_end`."""
        self._needs_main = True

    def request_step_barriers(self) -> None:
        """See `Group.request_step_barriers`."""
        self._post(self._member.main_role.request_step_barriers, wake=False)

    @property
    def has_step_barriers(self) -> bool:
        """See `Group.has_step_barriers`."""
        return self._member.main_role.has_step_barriers

    @property
    def must_switch(self) -> bool:
        """See `Group.must_switch`."""
        return self._member.must_switch

    @property
    def gives_up_main(self) -> bool:
        """See `Group.gives_up_main`."""
        return self.is_main and self._member.restarts_in_switch

    def switch(self) -> None:
        """See `Group.switch`."""
        self._finish_sum()
        worker = self._worker
        was_main = self.is_main
        obstacle = None
        if self._member.restarts_in_switch:
            in_place = worker.project.copy is None
            if was_main or in_place:  # no other worker's files are kept
                obstacle = flush_open_files(in_place=in_place)
            obstacle = obstacle or self.erasures.describe_loss() or self.code.describe_edit()
            if was_main:
                worker.project.capture()
                stage: Stage = "paused" if obstacle is None else "running"
                self._call(partial(worker.project.upload, stage))
                self._call(worker.send_output)
        self._touch_marker(may_leave=True)
        self._call(partial(self._member.switch, obstacle))
        self._touch_marker()
        if self.is_main != was_main:  # the driver must know before a new script claims the role
            self._call(worker.send_output)

    def return_files(self) -> None:
        """See `Group.return_files`."""
        project = self._worker.project
        if self.is_main and project.copy is not None:
            project.capture()
            self._call(project.upload)

    def offer_files(self) -> bool:
        """See `Group.offer_files`."""
        project = self._worker.project
        if not self.joined:
            self._shares_setup = True
            return False
        # If a script has never asked for the main worker, each worker has written the same files.
        if not (self._needs_main and project.capture_for_barrier()):
            return False
        self._call(project.upload)
        return True

    def fetch_files(self, timeout: float | None) -> bool:
        """See `Group.fetch_files`."""
        return self._call(partial(self._worker.project.fetch, timeout, at_barrier=True))

    def roll_back(self, reason: str) -> NoReturn:
        """See `Group.roll_back`."""
        self._finish_sum()
        self._touch_marker(may_leave=True)
        self._call(partial(self._member.roll_back, reason))
        raise AssertionError("the attempt has not ended")

    def wants_boundary(self, steps: int) -> bool:
        """See `Group.wants_boundary`, and `_may_hang_soon`."""
        stalled = self._worker.stalled_step
        may_hang = stalled != self._stalled_step or self.step <= stalled <= self.step + steps
        return may_hang or self._member.wants_boundary

    def boundary(self, save: SaveState, *, checkpoint: bool = False, place: Place = "step") -> None:
        """See `Group.boundary`."""
        self._finish_sum()
        self.arrive()
        if place != "epoch_start" and self._may_hang_soon():
            checkpoint = True
        if self._call(partial(self._member.boundary, checkpoint=checkpoint, place=place)):
            self._publish(save)
        number = self._member.joins.due_preview
        if number is not None and place != "prepare":
            file = self._write(save, preview=True)
            self._call(partial(self._member.joins.offer_preview, number, file))
        self._touch_marker()

    def _touch_marker(self, *, may_leave: bool = False) -> None:
        """Touch the marker, or remove it where the worker ``may_leave`` in order."""
        if self.marker is not None and self._has_member:
            self.marker.touch(is_main=self.is_main and not (may_leave or self.is_exiting))

    def _follow_role(self, marker: SaveMarker) -> None:
        """Update the marker if this worker has gained or lost the main role."""
        is_main = self._member.is_main if self._has_member else bool(self._worker.has_claim)
        if is_main != self._was_main:
            self._was_main = is_main
            if is_main:
                marker.note_takeover()
            self._touch_marker()

    def _may_hang_soon(self) -> bool:
        """Return True if this boundary needs a checkpoint, because a script that hangs cannot save one.

        That is so at the first boundary after another worker has hung, and before a step that has hung
        is repeated. A step may load its data before its boundary, so the previous step counts too.
        """
        step = self._worker.stalled_step
        is_new = step != self._stalled_step
        self._stalled_step = step
        return is_new or step in (self.step, self.step + 1)

    def at_exit(self, save: SaveState) -> None:
        """See `Group.at_exit`."""
        self._save = save

    def end(self) -> None:
        """Wait for the other scripts to end too, and save the final state if this worker is the main.

        Raises:
            SystemExit: The run is over. The exit code is 0 if it has succeeded.
            UserError: The script has not reached the place at which it was to join.
        """
        assert self._save is not None
        self._touch_marker()
        if self._start is not None:
            raise UserError("the script has ended before the loop in which its state was saved")
        self._finish_sum()
        # Once the others know that the main worker has got here, they finish the run without it.
        self._worker.project.capture()
        self._call(partial(self._worker.project.upload, "ended"))
        # Only the main worker returns files, also those that every worker writes.
        needs_main = self._needs_main or self._worker.project.has_changed_files()
        self._call(partial(self._member.end, needs_main=needs_main))
        self._publish(self._save)

    def _write(self, save: SaveState, *, preview: bool) -> Path:
        try:
            file = self._worker.files.new()
            save(file, preview=preview)
        except OSError as error:
            raise NotReady(f"cannot save the script's state: {error}") from None
        return file

    def _publish(self, save: SaveState) -> None:
        file = self._write(save, preview=False)
        self._worker.project.capture()
        if not self.is_main:  # the state may be for a main worker, whose output begins here
            self._call(self._worker.send_output)
        self._call(partial(self._member.saver.saved, file))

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
    ) -> ClusterGroup:
        """See `Group.begin`."""
        self._finish_sum()
        self._touch_marker()
        if sizes:  # the first gradient
            self._end_setup()

        def begin() -> None:
            self._collective = self._member.collectives.begin(
                label, parts, sizes, note, stream, dtypes, exact, any_order
            )

        self._post(begin, wake=False)
        return self

    def start_sum(
        self, label: str, size: int, codec: CodecName | None, contribute: Contribute
    ) -> Callable[[], Total]:
        """See `Group.start_sum`."""
        self._finish_sum()

        def start() -> None:
            self._sum = self._member.collectives.start_sum(label, size, codec, contribute)

        self._post(start)
        wait = cache(lambda: self._call(lambda: self._sum.result()))
        self._finish_sum = wait
        return wait

    def next(self) -> Span | Total:
        """See `Collective.next`."""
        return self._call(lambda: self._collective.next())

    def weigh(self, weighting: Weighting) -> None:
        """See `Collective.weigh`."""
        self._post(lambda: self._collective.weigh(weighting), wake=False)

    def send(self, index: int, array: Elements | None) -> None:
        """See `Collective.send`."""
        if array is not None:
            self._unsent += array.size
        self._post(lambda: self._collective.send(index, array), wake=self._unsent >= WAKE_SIZE)

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        """See `Collective.finish`."""
        self._post(lambda: self._collective.finish(parts, examples))

    def pull_rows(self, step: int, table: int, keys: Keys, training: bool) -> Floats:
        """See `MemberRows.pull_rows`."""
        return self._call(partial(self._member.rows.pull_rows, step, table, keys, training))

    def push_rows(self, step: int, rows: Rows) -> None:
        """See `MemberRows.push_rows`."""
        self._call(partial(self._member.rows.push_rows, step, rows))

    def all_rows(self, step: int, table: int) -> RowBlock:
        """See `MemberRows.all_rows`."""
        return self._call(partial(self._member.rows.all_rows, step, table))

    def report_step(self, summary: StepSummary) -> None:
        """See `Group.report_step`."""
        self._end_setup()  # a worker that is alone sends no gradient
        self._output.step = summary.step + 1
        if any(summary.local):  # no collective has done it
            self._touch_marker()
        # After a local step, nothing else may wake the event loop until the next exchange.
        is_due = any(summary.local) and time.monotonic() > self._drained_at + MIN_REPORT_INTERVAL
        self._post(partial(self._member.end_step, summary), wake=is_due)

    def report_cursor(self, cursor: Cursor) -> None:
        """See `Group.report_cursor`."""
        self._post(partial(self._member.reports.report_cursor, cursor), wake=False)

    def report_seeking(self, is_seeking: bool) -> None:
        """See `Group.report_seeking`."""
        self._post(partial(self._member.reports.report_seeking, is_seeking))

    def report_epoch(self, epoch: int, metrics: Mapping[str, float]) -> None:
        """See `Group.report_epoch`."""
        self._post(partial(self._member.reports.report_epoch, epoch, dict(metrics)))

    def report_metrics(self, metrics: Mapping[str, float]) -> None:
        """See `Group.report_metrics`."""
        self._post(partial(self._member.reports.report_metrics, dict(metrics)))

    def report_length(self, steps: int | None, epochs: int | None) -> None:
        """See `Group.report_length`."""
        self._post(partial(self._member.reports.report_length, steps, epochs))

    def report_local_steps(self, report: LocalStepsReport) -> None:
        """See `Group.report_local_steps`."""
        self._post(partial(self._member.reports.report_local_steps, report))

    def report_inexact(self, reason: str) -> None:
        """See `Group.report_inexact`."""
        self._post(partial(self._member.reports.report_inexact, reason))

    def note_warning(self, warning: str) -> None:
        """Have the run's result repeat a warning. Any thread may call this at any time."""
        self._warnings = merge_warnings(self._warnings, [warning[:MAX_REASON_CHARS]])
        self._report_warnings()

    def _report_warnings(self) -> None:
        if self._has_member and self._warnings:
            self._worker.call_soon(partial(self._member.reports.report_warnings, self._warnings))

    def _end_setup(self) -> None:
        """Note that training has begun, and warn if the set-up has erased the run's output."""
        erased = self.erasures.end_setup()
        if erased and self._starts_late:
            log.warning(
                f"{self.name} has started the script again, whose set-up has erased some of "
                f"{join_first(erased)}: append to such a file, and clear it only before the run"
            )

    def _post(self, call: Callable[[], object], *, wake: bool = True) -> None:
        self.watchdog.record_progress()
        self._calls.append(call)
        self._noted.clear()
        self._worker.is_in_main_code = False
        if wake and not self._is_awake:
            self._is_awake = True
            self._worker.call_soon(self._drain)

    def _drain(self) -> None:
        self._is_awake = False  # first, so that a call that is posted meanwhile is not left behind
        self._drained_at = time.monotonic()
        self._unsent = 0
        while self._calls:
            try:
                self._calls.popleft()()
            except Exception as error:
                if self._error is None:
                    self._error = error

    def _call[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Await ``work`` on the event loop, after all calls that were posted before it."""
        if os.getpid() != self._pid:
            raise UserError("a run can be used only in the script's own process, not in a child")
        if self.in_host_first:
            raise UserError("move this out of host_first(): the other workers wait for that block")
        worker = self._worker
        result = Future[T]()

        async def run() -> None:
            try:
                if self._error is not None:
                    raise self._error
                value = await work()
                await worker.follow_role()
                result.set_result(value)
            except TryAgain as error:
                result.set_exception(await worker.explain_end(error))
            except Exception as error:
                result.set_exception(error)

        def start() -> None:
            task = asyncio.create_task(run())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        self._post(start)
        self.watchdog.pause()
        while worker.dismissal is None:
            with contextlib.suppress(TimeoutError):
                error = result.exception(CHECK_INTERVAL)
                self.watchdog.resume()
                if not isinstance(error, RunEnded | TryAgain):
                    if self.marker is not None:
                        self._follow_role(self.marker)
                    return result.result()
                worker.on_member_end(error)
                break
        raise self.exit()

    def exit(self) -> SystemExit:
        """Return the exception that ends the script of a dismissed worker."""
        self.is_exiting = True
        self._touch_marker()
        end = self._worker.dismissal
        # A script that has not joined must not unwind: a `finally` block might save its initial model.
        if end is None or self.step == SETUP:
            threading.Event().wait()  # the peer's thread restarts the process, or terminates it
        return SystemExit(end.exit_code if end is not None else 1)
