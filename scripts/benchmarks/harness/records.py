"""The committed results of the benchmarks, which are the source of the documentation's figures.

Each suite has a JSON Lines file in `RESULTS`, with the newest result of each published case.
"""

from __future__ import annotations

import subprocess
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from pydantic import BaseModel, ConfigDict, Field

from paramserver.errors import NotReady, UserError
from scripts.benchmarks.harness.results import Row, Timeline

ROOT = Path(__file__).parents[3]
RESULTS = Path("scripts/benchmarks/results")
"""The directory of the result files, relative to the root of a checkout."""
PLOTS = Path("docs/assets")
MIN_ROUNDS = 5
LONG_SUITES = ("paced", "paced-scripts")
"""Each of their rounds is many whole runs. So they may have only one, and be recorded in parts."""
GIT_TIMEOUT = 60.0

Table = dict[str, list[str]]
"""Maps "SUITE CASE" to the descriptions of the workload and of the baseline."""
PLOTTED_FIELDS = ("ours_timelines", "other_timelines")
"""The fields of `Record` that come from a row's metadata."""


class Record(BaseModel):
    """The result of one case, and how it was measured.

    Attributes:
        case: The name of the case in its suite.
        cpu: The model of the processor.
        cores: The number of cores that all contenders shared.
        commit: The commit that was measured.
        rounds: The number of timed rounds.
        ratio: Our speedup over the baseline; larger is better.
        second_ratio: The speedup in a separate, later run, if the case has been repeated.
        spread: See `Row.spread`.
        ours: Our median, in ``unit``.
        other: The baseline's median, in ``unit``.
        unit: A unit of cost, or a rate.
        caveats: The circumstances that make the result less reliable.
        ours_timelines: Our progress in each round, if the case kills workers.
        other_timelines: The same for the baseline.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    case: str
    cpu: str
    cores: int
    commit: str = Field(pattern=r"^[0-9a-f]{8,}$")
    rounds: int
    ratio: float
    second_ratio: float | None = None
    spread: float
    ours: float
    other: float
    unit: str
    caveats: tuple[str, ...] = ()
    ours_timelines: tuple[Timeline, ...] = ()
    other_timelines: tuple[Timeline, ...] = ()


def required_rounds(suite: str) -> int:
    """Return the least number of rounds that a suite's published results must have."""
    return 1 if suite in LONG_SUITES else MIN_ROUNDS


def series_of(suite: str, case: str) -> str:
    """Return the name of the results that are recorded together with a case, on one machine."""
    if suite not in LONG_SUITES:
        return suite
    return f"{suite} {case.removeprefix('ddp/').rpartition('/')[0]}"


def read_tables(root: Path) -> dict[str, Table]:
    """Return the tables that the checkout at ``root`` publishes, by name."""
    return tomllib.loads((root / RESULTS / "tables.toml").read_text(encoding="utf-8"))


def published_cases(root: Path) -> dict[str, set[str]]:
    """Return the cases that are in any table, by suite."""
    cases: dict[str, set[str]] = {}
    for table in read_tables(root).values():
        for key in table:
            suite, case = key.split()
            cases.setdefault(suite, set()).add(case)
    return cases


def published_records(root: Path) -> dict[str, Record]:
    """Return the result of each published case, by "SUITE CASE".

    Raises:
        UserError: A result is missing or has too few rounds, or the results of one series are of
            several commits or machines.
    """
    records = {}
    firsts: dict[str, Record] = {}
    for suite, cases in published_cases(root).items():
        recorded = {record.case: record for record in read_records(root, suite)}
        rounds = required_rounds(suite)
        remedy = f"run scripts/bench --record {suite}"
        for case in sorted(cases):
            if case not in recorded or recorded[case].rounds < rounds:
                raise UserError(f"{suite} {case} has no result of {rounds} rounds: {remedy}")
            record = records[f"{suite} {case}"] = recorded[case]
            series = series_of(suite, case)
            first = firsts.setdefault(series, record)
            if record.commit != first.commit:
                raise UserError(f"the results of {series} are of several commits: {remedy}")
            if (record.cpu, record.cores) != (first.cpu, first.cores):
                raise UserError(f"the results of {series} are of several machines: {remedy}")
    return records


def read_records(root: Path, suite: str) -> list[Record]:
    """Return the results that the checkout at ``root`` has for a suite."""
    path = root / RESULTS / f"{suite}.jsonl"
    lines = path.read_bytes().splitlines() if path.exists() else []
    return [Record.model_validate_json(line) for line in lines]


def write_record(root: Path, suite: str, record: Record) -> None:
    """Add a result to a suite's file, in place of an older one of the same case."""
    records = {old.case: old for old in read_records(root, suite)}
    records[record.case] = record
    lines = [records[key].model_dump_json(exclude_defaults=True) for key in sorted(records)]
    (root / RESULTS / f"{suite}.jsonl").write_text("\n".join(lines) + "\n", encoding="utf-8")


@dataclass(frozen=True)
class Recorder:
    """Writes rows to the checkout at ``root``.

    With ``repeats``, it adds a second ratio to the rows that are recorded already. It measures only
    the cases that match any of its ``patterns``. The other attributes are those of `Record`.
    """

    root: Path
    cpu: str
    cores: int
    commit: str
    caveats: tuple[str, ...] = ()
    repeats: bool = False
    patterns: Sequence[str] = ("*",)

    def _recorded(self, suite: str) -> dict[str, Record]:
        """Return a suite's results of this commit and machine, by case."""
        return {
            record.case: record
            for record in read_records(self.root, suite)
            if (record.commit, record.cpu, record.cores) == (self.commit, self.cpu, self.cores)
        }

    def missing_cases(self, suite: str) -> set[str]:
        """Return a suite's published cases that are still to be measured.

        Raises:
            UserError: A case is to be repeated, but has no first result.
        """
        published = published_cases(self.root)[suite]
        cases = {case for case in published if any(fnmatchcase(case, p) for p in self.patterns)}
        recorded = self._recorded(suite)
        missing = cases - recorded.keys()
        if not self.repeats:
            return missing
        if missing:
            raise UserError(f"{suite} {min(missing)} has no result to repeat: first omit --repeat")
        return {case for case in cases if recorded[case].second_ratio is None}

    def add(self, row: Row) -> None:
        """Record a row at once, so that an interrupted suite keeps its finished cases.

        Raises:
            NotReady: Our side has no value, because it never finished.
        """
        if row.ours is None:
            raise NotReady(f"{row.suite} {row.case} never finished, so it cannot be published")
        rounded = row.dump()
        record = Record(
            cpu=self.cpu,
            cores=self.cores,
            commit=self.commit,
            rounds=len(row.ratios),
            caveats=self.caveats,
            **{key: row.metadata.get(key, ()) for key in PLOTTED_FIELDS},
            **{key: rounded[key] for key in ("case", "ratio", "spread", "ours", "other", "unit")},
        )
        if self.repeats:
            first = self._recorded(row.suite)[record.case]
            caveats = tuple(sorted({*first.caveats, *record.caveats}))
            record = first.model_copy(update={"second_ratio": record.ratio, "caveats": caveats})
        write_record(self.root, row.suite, record)


def measured_commit(root: Path) -> str:
    """Return the abbreviated commit of the checkout at ``root``.

    Raises:
        UserError: Git fails, or tracked files other than results and documents have changed.
    """
    changed = _git(
        root, "diff", "--name-only", "HEAD", "--", f":!{RESULTS}", f":!{PLOTS}", ":!*.md"
    )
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
