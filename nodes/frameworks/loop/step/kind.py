"""`StepKind`, which has all that a `Run` does differently in synchronous and in local steps."""

from __future__ import annotations

from collections.abc import Callable


class StepKind:
    """Keeps the workers' models together. All workers must call the methods at the same places.

    Attributes:
        skips_boundaries: True if a step is not always followed by a boundary.
    """

    skips_boundaries = False

    def begin_step(self) -> None:
        """Note that a step begins."""

    def pop_work(self) -> tuple[int, float]:
        """Return `StepSummary.local` for the time since the last call."""
        return 0, 0.0

    def check_step(self, *, admits: bool) -> None:
        """Compare the workers after a step if that is due, as in one that ``admits`` newcomers."""

    def reach_boundary(self, is_end: Callable[[], bool]) -> bool:
        """Return True if a boundary follows this step, as it must if the loop ``is_end``."""
        return True

    def merge(self, *, in_step: bool = False) -> None:
        """Give all workers one model. With ``in_step``, the rest of a step follows."""

    def merge_quietly(self) -> None:
        """Like `merge`, but keep an error for the next merge or saved state, instead of raising it.

        Use this in a generator's finalizer, where Python would ignore the error.
        """

    def prepare_evaluation(self) -> None:
        """Make sure that a score does not mix two models."""

    def check_loop(self, *, is_last: bool) -> None:
        """Compare the merged models after a loop over steps if that is due, as after the last one."""
