"""Finds the steps whose code under ``is_main`` was lost with a main worker. No I/O."""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.scheduler import Gap, merge_gaps


class SkippedCode:
    """The steps in which this worker has left code to the main worker, until that code is complete.

    A dead worker cannot say how far it got, so the others keep track of it. Code is complete once the
    main worker has checked in to a later collective, its files have reached the driver, and the other
    workers have the variables that it has changed. Whatever is incomplete when the role changes
    becomes a gap.

    For example, the main worker checks in to step 7, and dies while it saves at the end of that step.
    This worker has skipped the save, and the next collective closes without the main worker, so step 7
    is a gap. If the script had not read ``is_main`` in step 7, there would be none.

    Attributes:
        main: The worker to which code is left, or None while no member has the role.
        gaps: The steps whose code may never be completed.
    """

    def __init__(self, main: PeerId | None) -> None:
        self.main = main
        self.gaps: list[Gap] = []
        self._since_check_in: list[Gap] = []
        self._before_check_in: list[Gap] = []
        self._unshared: list[Gap] = []

    def skip(self, step: int, *, has_variables: bool) -> None:
        """Record skipped code. With ``has_variables``, it is incomplete until `variables_shared`."""
        self._since_check_in = merge_gaps([*self._since_check_in, (step, step)])
        if has_variables:
            self._unshared = merge_gaps([*self._unshared, (step, step)])
        if self.main is None:
            self.give_up()

    def inherit(self, steps: Gap) -> None:
        """Record steps from before this worker's arrival whose code is incomplete."""
        self._before_check_in = merge_gaps([*self._before_check_in, steps])

    def check_in(self) -> None:
        """Record that a collective begins. Its result proves only that earlier code is complete."""
        if self._since_check_in:
            self._before_check_in = merge_gaps(self._before_check_in + self._since_check_in)
            self._since_check_in = []

    def complete(self, before: int | None) -> None:
        """Record that the main worker has completed the code that precedes the last `check_in`.

        If ``before`` is given, that holds only for the earlier steps.
        """
        if before is None:
            self._before_check_in = []
            return
        self._before_check_in = [
            (max(first, before), last) for first, last in self._before_check_in if last >= before
        ]

    def variables_shared(self) -> None:
        """Record that this worker has received the main worker's variables."""
        self._unshared = []

    def give_up(self) -> None:
        """Turn all incomplete code into gaps."""
        incomplete = self._since_check_in + self._before_check_in + self._unshared
        self.gaps = merge_gaps(self.gaps + incomplete)
        self._since_check_in = []
        self._before_check_in = []
        self._unshared = []
