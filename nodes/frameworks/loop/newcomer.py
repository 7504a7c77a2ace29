"""Leads a newcomer to the members while they train on, so that they do not wait for its script.

The newcomer starts from a *preview*, and goes to its position as `nodes.frameworks.loop.script`
describes. The members have moved on by then, so it draws further batches until it has reached their
*cursor*. Only then does it ask for the state, which is at most a few batches further.

A newcomer can always skip ahead, except out of an epoch whose opening code it has run: the closing code
would validate and save a model that this worker has not trained. It therefore opens an epoch only if
the members will stay in it for a while, and otherwise waits for them at the start of the next one. If
it has opened an epoch in vain, it starts its script again.

Times decide only where a worker joins. They never affect what is trained.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from nodes.frameworks.data import BatchSource, open_source
from nodes.frameworks.group import Cursor, Joining, Readiness
from nodes.frameworks.loop.catch_up import CatchUpEstimate
from nodes.frameworks.loop.position import END, Loop, Position
from nodes.frameworks.loop.script import Script
from nodes.frameworks.state import suspects
from paramserver.errors import UserError

MIN_SECONDS_LEFT = 5.0
"""A newcomer opens the members' epoch only if their loop is expected to last this many seconds."""
MIN_BOUNDARIES_LEFT = 3
"""The number of boundaries that the members' loop must still have after `MIN_SECONDS_LEFT`."""
FRESH_SECONDS = 1.0
"""The age, in seconds, up to which a preview is used although the members have left its loop.

Their loops are then so short that they would have left the next preview's loop too.
"""


class Newcomer:
    """Gets a worker ready at the start of ``loop``, which contains the position of its preview.

    Each public method leaves the script with a preview or with the members' state, and sets the loop's
    index accordingly. That is `END` if the members have left the loop.
    """

    def __init__(self, script: Script, joining: Joining, loop: Loop) -> None:
        self._script = script
        self._joining = joining
        self._loop = loop
        self._spans_epochs = False
        self._members_drawn = 0
        self._has_reported_lag = False

    # A loop over epochs

    def choose_epoch(self) -> None:
        """Decide to open the members' epoch, or else wait for the start of their next one."""
        script = self._script
        loop = self._loop
        # Under a check, the members stand still within their epoch.
        if script.rehearsal is not None and not self._joining.must_wait_for_epoch:
            return
        for _ in range(2):  # a long epoch may happen to end now, but only short ones do so twice
            if not self._is_in_epoch:
                self._refresh()
            if script.saved["place"] == "epoch_start":  # which says nothing about the steps
                self._refresh()
            if loop.index == END:
                return
            if self._joining.must_wait_for_epoch or script.target[:-1] == loop.position:
                break
            if loop.is_in_last_iteration or (self._find_stream() is None and self._will_last()):
                return
            if self._is_in_epoch:
                break
        self._await_state("epoch_start", self._catch_up_on_stream())

    @property
    def _is_in_epoch(self) -> bool:
        """True if the members are not known to have left the preview's epoch."""
        epoch = self._loop.iteration
        return self._position[: len(epoch)] == epoch

    def _will_last(self) -> bool:
        """Return False if the members' loop over steps is about to end, judging by their speed."""
        script = self._script
        length = script.saved["length"] or END
        margin = MIN_BOUNDARIES_LEFT * script.boundary_interval
        if script.saved["place"] == "loop_end" or self._has_left_loop:
            return False
        cursor = self._joining.cursor
        speed = cursor.steps_per_second if cursor is not None else 0.0
        return self._position[-1] + speed * MIN_SECONDS_LEFT + margin < length

    def _find_stream(self) -> Iterator[object] | None:
        """Return the iterator from which the members draw, if the script has already made it."""
        name = self._script.saved["iterator"]
        return None if name is None else suspects.iterators().get(name)

    def _catch_up_on_stream(self) -> BatchSource | None:
        """Seek in an iterator that continues from epoch to epoch, and return its source, if any.

        The next loop over that iterator gets the same source, and verifies its position.
        """
        script = self._script
        stream = self._find_stream()
        if stream is None:
            return None
        self._spans_epochs = True
        source = open_source(stream, script.framework, script.generators, lambda *_: ())
        try:
            self._catch_up(source, CatchUpEstimate(None))
        except UserError:  # each epoch may assign another iterator to the variable
            return None
        return source

    # A loop over steps

    def follow(self, source: BatchSource | None, accumulate: int = 1) -> None:
        """Seek in ``source`` until the members admit this worker, or leave the loop.

        A step has ``accumulate`` batches. A loop over numbers has no source.
        """
        script = self._script
        if self._joining.must_wait_for_epoch:
            self._await_state("epoch_start", None)
            return
        if source is not None and script.saved["source"] is None:  # before the loop's first step
            self._refresh()
        while self._loop.index != END:
            known = source if script.saved["source"] is not None else None
            if known is not None:
                script.preload_for_data()
                steps = script.saved["length"]
                # An iterator may have counted the batches of earlier loops too.
                if steps is None or isinstance(known.data, Iterator):
                    self._catch_up(known, CatchUpEstimate(None))
                else:
                    self._catch_up(known, CatchUpEstimate(steps * accumulate))
            if not self._is_outdated:
                self._await_state("step", known)
                return
            self._refresh()

    def _catch_up(self, source: BatchSource, estimate: CatchUpEstimate) -> None:
        """Draw batches until this worker has reached the members' position in the data.

        It stops early if its preview, the provisional state that it started from, is outdated.
        """

        def record() -> None:
            estimate.record(time.monotonic(), source.drawn, self._drawn(self._joining.cursor))
            if estimate.is_too_slow:
                self._fall_behind(estimate.lag)

        with contextlib.closing(source.seek(self._script.saved["source"])) as batches:
            for _ in batches:
                if self._is_outdated:
                    return
                record()
        record()
        while not (estimate.has_caught_up or self._is_outdated) and source.next() is not None:
            record()

    def _fall_behind(self, lag: int) -> None:
        """Handle a newcomer that is too slow to catch up, and lags by ``lag`` batches.

        If another epoch follows, the script restarts and waits for it. Otherwise the newcomer keeps
        reading, in case the members slow down.
        """
        reason = f"is {lag:,} batches behind, and cannot catch up with the other workers"
        if self._script.has_next_epoch(self._loop):
            self._script.start_again(reason, self._loop)
        if not self._has_reported_lag:
            self._has_reported_lag = True
            self._joining.report_lag(
                f"{reason}. It reads on, and otherwise waits for the next epoch or loop that begins "
                "its data anew. To add it sooner, stop the run and resume it"
            )

    def _await_state(self, readiness: Readiness, source: BatchSource | None) -> None:
        """Ask for the state, and keep level with the members until it is here."""
        file = None
        while file is None:
            cursor = self._joining.cursor
            while source is not None and source.drawn < self._drawn(cursor):
                if source.next() is None:
                    break
                self._script.report_seeking(True)
            self._script.require_reachable(self._position, self._loop)
            file = self._joining.await_state(readiness, cursor)
        self._script.report_seeking(False)
        self._script.aim_at(file, self._loop)

    # Where the members are

    def _refresh(self) -> None:
        self._script.require_reachable(self._position, self._loop)
        self._script.aim_at(self._joining.fetch_preview(), self._loop)

    @property
    def _position(self) -> Position:
        """The members' last known position. The preview may be newer than the cursor."""
        cursor = self._joining.cursor
        return max(self._script.target, tuple(cursor.position) if cursor else ())

    @property
    def _has_left_loop(self) -> bool:
        return self._position[:-1] != self._script.target[:-1]

    @property
    def _is_outdated(self) -> bool:
        """True if the members no longer draw from the preview's data, and may be far beyond it."""
        if self._spans_epochs:
            return False
        return self._has_left_loop and self._joining.preview_age > FRESH_SECONDS

    def _drawn(self, cursor: Cursor | None) -> int:
        """Return how many batches the members are known to have drawn from the preview's data."""
        target = self._script.target
        if cursor is not None:
            position = tuple(cursor.position)
            # Without the iterations, a position names the same loop in every epoch.
            if position[:-1] == target[:-1] or (
                self._spans_epochs and position[::2] == target[::2]
            ):
                self._members_drawn = max(self._members_drawn, cursor.batches)
        return self._members_drawn
