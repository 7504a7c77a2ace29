"""Definition and settings of a benchmark suite."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from scripts.benchmarks.harness.reporter import Reporter


@dataclass(frozen=True)
class Settings:
    """Command-line options, and the CPU cores that the contenders share."""

    device: str
    cores: tuple[int, ...]
    quick: bool = False
    requested_rounds: int | None = None
    torch_compile: bool = True
    reuse: Path | None = None

    @property
    def rounds(self) -> int:
        """Number of timed rounds per contender, for a suite whose rounds are short."""
        return self.rounds_or(7, quick=3)

    def rounds_or(self, default: int, *, quick: int) -> int:
        """Return the value of ``--rounds``, or else the suite's default or its ``quick`` default."""
        return self.requested_rounds or (quick if self.quick else default)

    @property
    def pair(self) -> tuple[int, int]:
        """One core for each of two processes; the same core twice on a single-core machine."""
        return self.cores[0], self.cores[min(1, len(self.cores) - 1)]


Run = Callable[[Settings, Reporter], Awaitable[None]]


@dataclass(frozen=True)
class Suite:
    """A benchmark suite.

    Attributes:
        name: Name on the command line.
        summary: One line on what is measured.
        notes: Lines on the methodology, printed before the results.
        run: Runs the suite and reports its rows.
    """

    name: str
    summary: str
    notes: tuple[str, ...]
    run: Run


def in_turn(*parts: Run) -> Run:
    """Return the function of a suite whose ``parts`` each contribute some rows."""

    async def run(settings: Settings, reporter: Reporter) -> None:
        for part in parts:
            await part(settings, reporter)

    return run
