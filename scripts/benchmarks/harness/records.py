"""The committed results of the benchmarks, which are the source of the documentation's tables.

Each suite has a JSON Lines file in `RESULTS`, with the newest result of each case on each CPU.
"""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel, ConfigDict, Field

from paramserver.errors import UserError
from scripts.benchmarks.harness.results import Row

ROOT = Path(__file__).parents[3]
RESULTS = Path("scripts/benchmarks/results")
"""The directory of the result files, relative to the root of a checkout."""
GIT_TIMEOUT = 60.0


class Record(BaseModel):
    """The result of one case on one CPU, and how it was measured.

    Attributes:
        case: The name of the case in its suite.
        cpu: The model of the processor.
        cores: The number of cores that all contenders shared.
        commit: The commit that was measured. If a transcribed result does not know it, this is
            "before" and the commit that first published the figure.
        rounds: The number of timed rounds.
        ratio: Our speedup over the baseline; larger is better.
        spread: See `Row.spread`. A transcribed result may lack this and the next three fields.
        ours: Our median, in ``unit``.
        other: The baseline's median, in ``unit``.
        unit: A unit of cost, or a rate.
        caveats: The circumstances that make the result less reliable.
        transcribed: Whether the result was copied by hand from the report of an earlier run.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    case: str
    cpu: str
    cores: int
    commit: str = Field(pattern=r"^(before )?[0-9a-f]{8,}$")
    rounds: int
    ratio: float
    spread: float | None = None
    ours: float | None = None
    other: float | None = None
    unit: str = ""
    caveats: tuple[str, ...] = ()
    transcribed: bool = False


def read_records(root: Path, suite: str) -> list[Record]:
    """Return the results that the checkout at ``root`` has for a suite."""
    path = root / RESULTS / f"{suite}.jsonl"
    lines = path.read_bytes().splitlines() if path.exists() else []
    return [Record.model_validate_json(line) for line in lines]


def write_record(root: Path, suite: str, record: Record) -> None:
    """Add a result to a suite's file, in place of an older one of the same case and CPU."""
    records = {(old.case, old.cpu): old for old in read_records(root, suite)}
    records[record.case, record.cpu] = record
    lines = [records[key].model_dump_json(exclude_defaults=True) for key in sorted(records)]
    (root / RESULTS / f"{suite}.jsonl").write_text("\n".join(lines) + "\n", encoding="utf-8")


@dataclass(frozen=True)
class Recorder:
    """Writes rows to the checkout at ``root``. The other attributes are those of `Record`."""

    root: Path
    cpu: str
    cores: int
    commit: str
    caveats: tuple[str, ...] = ()

    def add(self, row: Row) -> None:
        """Record a row at once, so that an interrupted suite keeps its finished cases."""
        rounded = row.dump()
        record = Record(
            cpu=self.cpu,
            cores=self.cores,
            commit=self.commit,
            rounds=len(row.ratios),
            caveats=self.caveats,
            **{key: rounded[key] for key in ("case", "ratio", "spread", "ours", "other", "unit")},
        )
        write_record(self.root, row.suite, record)


def measured_commit(root: Path) -> str:
    """Return the abbreviated commit of the checkout at ``root``.

    Raises:
        UserError: Git fails, or tracked files other than results and documents have changed.
    """
    changed = _git(root, "diff", "--name-only", "HEAD", "--", f":!{RESULTS}", ":!*.md")
    if changed:
        raise UserError(f"--record names the measured commit: first commit {changed[0]}")
    (commit,) = _git(root, "rev-parse", "--short=8", "HEAD")
    return commit


def _git(root: Path, *arguments: str) -> list[str]:
    """Return the lines that a Git command prints."""
    try:
        output = subprocess.check_output(
            ["git", *arguments], cwd=root, text=True, stderr=subprocess.PIPE, timeout=GIT_TIMEOUT
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise UserError(f"--record needs Git and a clone of the repository: {error}") from error
    return output.splitlines()
