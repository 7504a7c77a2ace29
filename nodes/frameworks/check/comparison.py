"""Compares a scenario's results with those of two undisturbed runs. It does no I/O.

Whatever differs between the undisturbed runs is ignored. Any other difference is a *failure* if it
lasts, and a *remark* if it only shows in the progress output for a while after a fault. For example, a
running average of the loss starts anew in a resumed epoch, and is right again in the next one.
"""

from __future__ import annotations

import re
import textwrap
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import numpy as np

from nodes.frameworks.check.journal import JournalEntry, Kind
from nodes.frameworks.check.text import Mismatch, TextLine, compare_lines, is_timing
from paramserver.base import Floats, pluralize

NOISE_FACTOR = 10.0
"""Weights may differ by this multiple of the difference between the undisturbed runs."""
MAX_QUOTED_CHARS = 160


class Finding(NamedTuple):
    """A failure, warning or remark that ``paramserver check`` prints under a scenario."""

    severity: Literal["failure", "warning", "remark"]
    text: str


class TensorSummary(NamedTuple):
    """A hash of all bytes of a tensor, and some evenly spaced elements."""

    digest: str
    sample: Floats


class Content(NamedTuple):
    """A file as ``paramserver check`` compares it: its lines of text, or else hashes of its parts."""

    lines: Sequence[TextLine] = ()
    parts: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Observation:
    """What the run of one scenario has produced.

    Attributes:
        records: The workers' records.
        weights: The tensors of the run's model file.
        files: The files that the script has written, by relative path, from the oldest to the newest.
        error: The reason why the run did not finish, or None.
        exit_code: The exit code that belongs to that error.
        restarts: How often the run has returned to a checkpoint by itself.
    """

    records: Sequence[JournalEntry] = ()
    weights: Mapping[str, TensorSummary] = field(default_factory=dict)
    files: Mapping[str, Content] = field(default_factory=dict)
    error: str | None = None
    exit_code: int = 0
    restarts: int = 0

    def select(self, *kinds: Kind) -> list[JournalEntry]:
        """Return the records of the given kinds, in order."""
        return [record for record in self.records if record.kind in kinds]

    @property
    def steps(self) -> int:
        """The number of steps that the run has taken."""
        return max((record.step for record in self.select("step")), default=0)

    def printed(self) -> list[TextLine]:
        """Return the main workers' lines, without the run's own warnings."""
        warnings = {line for record in self.select("warning") for line in record.text.splitlines()}
        lines = self.select("line")
        return [TextLine(line.text, line.step) for line in lines if line.text not in warnings]

    def values(self, *kinds: Kind) -> defaultdict[tuple[int, str], set[str]]:
        """Return the distinct values in the records of the given kinds, by step and name.

        Each value is converted with `repr`, so that two NaNs compare equal.
        """
        values = defaultdict[tuple[int, str], set[str]](set)
        for record in self.select(*kinds):
            for name, value in record.values.items():
                values[record.step, name].add(repr(value))
        return values


class Comparison:
    """Finds the differences between a run and two undisturbed runs on one worker.

    Attributes:
        baseline: The first undisturbed run.
        is_exact: True if the undisturbed runs have the same weights, bit for bit.
        noise: The relative difference between their weights.
    """

    def __init__(self, baseline: Observation, repeat: Observation) -> None:
        self.baseline, self._repeat = baseline, repeat
        self.is_exact = not _differing_tensors(baseline, repeat)
        self.noise = _distance(baseline, repeat)

    def differences(self, actual: Observation) -> list[Finding]:
        """Return the differences in the weights, the metrics, the printed numbers and the files."""
        if actual.steps != self.baseline.steps:
            steps = pluralize(actual.steps, "step")
            return [Finding("failure", f"the run takes {steps} instead of {self.baseline.steps}")]
        others = [*self._metrics(actual), *self._printed(actual), *self._files(actual)]
        if not self.is_exact:  # a number that depends on the weights may be equal twice by chance
            others = [Finding("remark", finding.text) for finding in others]
        return [*self._weights(actual), *self._missing_files(actual), *others]

    def suspects(
        self, actual: Observation, healthy: Observation | None, *, at_end: bool = False
    ) -> list[str]:
        """Return the unregistered variables that may explain a difference, the earliest first.

        Args:
            actual: The run that differs.
            healthy: A run on two workers without a fault, if ``actual`` had a fault. Its values are no
                suspects, since each worker has its own microbatch, and only one is the main worker.
            at_end: Return only the variables that still differ when they are last recorded.
        """
        found = actual.values("variables")
        harmless = (healthy or actual).values("variables")
        names = []
        last_step = max((step for step, _ in found), default=0)
        for (step, name), expected in self._repeatable("variables").items():
            if at_end and step != last_step:
                continue
            values = found[step, name]
            is_lost = bool(values) and not values & expected
            if is_lost or values - expected - harmless[step, name]:
                names.append(name)
        return list(dict.fromkeys(names))

    def uncompared_files(self) -> list[str]:
        """Return the files that cannot be compared, since the undisturbed runs differ in all parts."""
        names = []
        for name, content in self.baseline.files.items():
            repeated = self._counterpart(name, self._repeat)
            if repeated is None or (content.parts and not content.parts & repeated.parts):
                names.append(name)
        return names

    def _repeatable(self, *kinds: Kind) -> dict[tuple[int, str], set[str]]:
        """Return the baseline's values of those names that are equal in all steps of the repeat."""
        values, repeated = self.baseline.values(*kinds), self._repeat.values(*kinds)
        noisy = {name for step, name in values if values[step, name] != repeated[step, name]}
        return {
            (step, name): value
            for (step, name), value in values.items()
            if name not in noisy and not is_timing(name)
        }

    def _weights(self, actual: Observation) -> Iterator[Finding]:
        names = _differing_tensors(self.baseline, actual)
        distance = _distance(self.baseline, actual)
        if names and (self.is_exact or distance > NOISE_FACTOR * self.noise):
            amount = f" by {100 * distance:.3g} %" if distance else ""
            more = f" and {pluralize(len(names) - 1, 'other tensor')}" if names[1:] else ""
            yield Finding("failure", f"the weights differ{amount}, in `{names[0]}`{more}")

    def _metrics(self, actual: Observation) -> Iterator[Finding]:
        found = actual.values("step", "metrics")
        wrong: dict[str, Finding] = {}
        missing: dict[str, Finding] = {}
        for (step, name), expected in self._repeatable("step", "metrics").items():
            subject = f"after {pluralize(step, 'step')}, the metric `{name}`"
            if unexpected := found[step, name] - expected:
                text = f"{subject} is {min(unexpected)} instead of {min(expected)}"
                wrong.setdefault(name, Finding("failure", text))
            elif not found[step, name]:
                missing.setdefault(name, Finding("remark", f"{subject} is not logged"))
        yield from (missing | wrong).values()

    def _printed(self, actual: Observation) -> Iterator[Finding]:
        mismatches = compare_lines(
            self.baseline.printed(), self._repeat.printed(), actual.printed()
        )
        had_fault, steps = bool(actual.select("fault")), actual.steps
        lasting, passing = [], []
        for mismatch in mismatches:
            is_result = mismatch.expected.step == steps
            if mismatch.found is None:
                # Libraries print some notes only once in a process, or only in its first step.
                if is_result:
                    passing.append(mismatch)
            elif not had_fault or (is_result and self._lasts(mismatch, actual)):
                lasting.append(mismatch)
            else:
                passing.append(mismatch)
        yield from _describe("the output", lasting, passing)

    def _lasts(self, mismatch: Mismatch, actual: Observation) -> bool:
        """Return True if a line is still wrong at the end, although it had the time to recover."""
        if not mismatch.is_last:
            return False
        last_epoch = self.baseline.select("step")[-1].epoch
        is_in_disturbed_epoch = any(fault.epoch == last_epoch for fault in actual.select("fault"))
        return mismatch.is_first or not is_in_disturbed_epoch

    def _counterpart(self, name: str, other: Observation) -> Content | None:
        """Return what another run has written in place of one of the baseline's files, if anything.

        A name may contain the time or a version number, so a restarted script may continue under a new
        name. A file therefore also counts if the baseline lacks it, and only its digits differ.
        """
        names = [
            one
            for one in other.files
            if one == name
            or (one not in self.baseline.files and _without_digits(one) == _without_digits(name))
        ]
        if not names:
            return None
        lines = [line for one in names for line in other.files[one].lines]
        return Content(lines, frozenset(part for one in names for part in other.files[one].parts))

    def _missing_files(self, actual: Observation) -> Iterator[Finding]:
        for name in self.baseline.files:
            is_expected = self._counterpart(name, self._repeat) is not None
            if is_expected and self._counterpart(name, actual) is None:
                yield Finding("failure", f"{name} is not written")

    def _files(self, actual: Observation) -> Iterator[Finding]:
        had_fault = bool(actual.select("fault"))
        for name, expected in self.baseline.files.items():
            repeated, found = self._counterpart(name, self._repeat), self._counterpart(name, actual)
            if repeated is None or found is None:
                continue
            if lacking := (expected.parts & repeated.parts) - found.parts:
                part = min(lacking).rpartition("=")[0]
                where = f", in `{part}`" if part else ""
                yield Finding("failure", f"{name} has other contents{where}")
            lasting, passing = [], []
            for mismatch in compare_lines(expected.lines, repeated.lines, found.lines):
                if mismatch.found is None:  # a killed process loses the lines in its buffer
                    lasts = mismatch.expected is expected.lines[-1]
                else:
                    lasts = self._lasts(mismatch, actual)
                if lasts or not had_fault:
                    lasting.append(mismatch)
                else:
                    passing.append(mismatch)
            yield from _describe(name, lasting, passing)


def _without_digits(name: str) -> str:
    return re.sub(r"\d+", "0", name)


def _describe(subject: str, lasting: list[Mismatch], passing: list[Mismatch]) -> Iterator[Finding]:
    """Yield one finding for all mismatches of an output or a file, if there are any."""
    if not (mismatches := lasting + passing):
        return
    first = mismatches[0]
    expected = textwrap.shorten(first.expected.text, MAX_QUOTED_CHARS)
    if first.found is None:
        text = f'{subject} lacks "{expected}"'
    else:
        found = textwrap.shorten(first.found, MAX_QUOTED_CHARS)
        text = f'{subject} has "{found}" instead of "{expected}"'
    if len(mismatches) > 1:
        text += f" ({len(mismatches):,} lines differ)"
    yield Finding("failure" if lasting else "remark", text)


def _differing_tensors(first: Observation, second: Observation) -> list[str]:
    ones = {name: tensor.digest for name, tensor in first.weights.items()}
    others = {name: tensor.digest for name, tensor in second.weights.items()}
    return [name for name in ones | others if ones.get(name) != others.get(name)]


def _distance(first: Observation, second: Observation) -> float:
    """Return the norm of the difference between two runs' sampled weights, relative to the larger."""

    def flatten(run: Observation) -> Floats:
        samples = [run.weights[name].sample for name in sorted(run.weights)]
        values: Floats = np.concatenate([np.zeros(1), *samples])
        values[~np.isfinite(values)] = 0.0
        return values

    one, other = flatten(first), flatten(second)
    if one.shape != other.shape:
        return 1.0
    scale = max(np.linalg.norm(one), np.linalg.norm(other))
    return float(np.linalg.norm(one - other) / scale) if scale else 0.0
