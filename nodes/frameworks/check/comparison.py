"""Compares a scenario's results with those of undisturbed runs. It does no I/O.

Each value may differ as much as it does between the undisturbed runs; see `noise`. A larger difference
is a *failure* if it lasts, and a *remark* if it only shows in the progress output for a while after a
fault. For example, a running average of the loss starts anew in a resumed epoch, and is right again in
the next one.
"""

from __future__ import annotations

import re
import statistics
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from nodes.frameworks.check.journal import CheckEvent, Kind
from nodes.frameworks.check.noise import (
    Agreement,
    TensorSummary,
    judge_number,
    judge_tensor,
    magnitude,
    number_distance,
    tensor_distance,
)
from nodes.frameworks.check.text import Mismatch, TextLine, compare_lines, is_timing
from paramserver.base import pluralize

MAX_QUOTED_CHARS = 160


class Finding(NamedTuple):
    """What ``paramserver check`` prints under a scenario. Only warnings and remarks let it pass."""

    severity: Literal["failure", "undecided", "warning", "remark"]
    text: str


class Content(NamedTuple):
    """A file as ``paramserver check`` compares it.

    Attributes:
        lines: The lines of a text file.
        parts: The parts of another file, each as "name=value". A value is a number or a hash, and a
            name may be empty or occur several times.
        tensors: The numbers in each of those parts, if they can be read.
    """

    lines: Sequence[TextLine] = ()
    parts: frozenset[str] = frozenset()
    tensors: Mapping[str, TensorSummary] = {}

    def distances(self, other: Content) -> dict[str, float]:
        """Return a relative distance for each part of this file that ``other`` does not contain.

        A tensor is compared with the most similar tensor of the same name. Any other part gets 1.
        """
        candidates = defaultdict(list)
        for part, tensor in other.tensors.items():
            candidates[_name_of(part)].append(tensor)
        distances = dict.fromkeys(self.parts - other.parts, 1.0)
        for part in distances.keys() & self.tensors.keys():
            distances[part] = tensor_distance(self.tensors[part], candidates[_name_of(part)])
        return distances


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

    records: Sequence[CheckEvent] = ()
    weights: Mapping[str, TensorSummary] = field(default_factory=dict)
    files: Mapping[str, Content] = field(default_factory=dict)
    error: str | None = None
    exit_code: int = 0
    restarts: int = 0

    def select(self, *kinds: Kind) -> list[CheckEvent]:
        """Return the records of the given kinds, in order."""
        return [record for record in self.records if record.kind in kinds]

    @property
    def steps(self) -> int:
        """The number of steps that the run has taken."""
        return max((record.step for record in self.select("step")), default=0)

    @property
    def devices(self) -> set[str]:
        """The kinds of device on which the workers have computed."""
        return {record.text for record in self.select("device")}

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
    """Finds the differences between a run and two or more undisturbed runs on one worker.

    Attributes:
        baseline: The first undisturbed run.
        is_exact: True if the undisturbed runs have the same weights, bit for bit.
        noise: The median noise of the weight tensors that differ between them, or 0.
    """

    def __init__(self, baseline: Observation, *repeats: Observation) -> None:
        self.baseline = baseline
        self._repeats = repeats
        self._weight_noises = _largest(_weight_distances(baseline, one) for one in repeats)
        self.is_exact = not self._weight_noises
        self.noise = statistics.median_low(self._weight_noises.values() or [0.0])

    def differences(self, actual: Observation) -> list[Finding]:
        """Return the differences in the weights, the metrics, the printed numbers and the files."""
        if actual.steps != self.baseline.steps:
            steps = pluralize(actual.steps, "step")
            return [Finding("failure", f"the run takes {steps} instead of {self.baseline.steps}")]
        others = [*self._metrics(actual), *self._printed(actual), *self._files(actual)]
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
        for (step, name), expected in self._repeatable_variables().items():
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
            repeated = self._repeated(name)
            stable = content.parts.intersection(*(one.parts for one in repeated))
            if not repeated or (content.parts and not stable and not content.tensors):
                names.append(name)
        return names

    def _repeatable_variables(self) -> dict[tuple[int, str], set[str]]:
        """Return the baseline's variables, except for timers and those that vary without a fault."""
        values = self.baseline.values("variables")
        noisy = set()
        for repeat in self._repeats:
            repeated = repeat.values("variables")
            noisy |= {name for step, name in values if values[step, name] != repeated[step, name]}
        return {
            (step, name): value
            for (step, name), value in values.items()
            if name not in noisy and not is_timing(name)
        }

    def _weights(self, actual: Observation) -> Iterator[Finding]:
        tensors = {**actual.weights, **self.baseline.weights}
        noises = self._weight_noises
        scale = magnitude(tensor for name, tensor in tensors.items() if name in noises)
        distances = _weight_distances(self.baseline, actual)
        agreement, names = _worst(
            {
                name: judge_tensor(tensors[name], distance, noises.get(name, 0), self.noise, scale)
                for name, distance in distances.items()
            }
        )
        if names:
            name = max(names, key=distances.__getitem__)
            more = f", and in {pluralize(len(names) - 1, 'other tensor')}" if names[1:] else ""
            amount = _amount(distances[name], noises.get(name, 0))
            yield _finding(agreement, f"the weights differ in `{name}` {amount}{more}")

    def _metrics(self, actual: Observation) -> Iterator[Finding]:
        values = self.baseline.values("step", "metrics")
        noises = defaultdict[str, float](float)
        for repeat in self._repeats:
            repeated = repeat.values("step", "metrics")
            for (step, name), expected in values.items():
                distances = (_distance(one, repeated[step, name]) for one in expected)
                noises[name] = max(noises[name], *distances)
        found = actual.values("step", "metrics")
        worst = dict.fromkeys(noises, Agreement.SAME)
        findings: dict[str, Finding] = {}
        for (step, name), expected in values.items():
            if is_timing(name):
                continue
            subject = f"after {pluralize(step, 'step')}, the metric `{name}`"
            if not found[step, name] and not noises[name]:
                findings.setdefault(name, Finding("remark", f"{subject} is not logged"))
            for value in sorted(found[step, name] - expected):
                agreement = judge_number(_distance(value, expected), noises[name], self.noise)
                if agreement > worst[name]:
                    worst[name] = agreement
                    text = f"{subject} is {value} instead of {min(expected)}"
                    findings[name] = _finding(agreement, text)
        yield from findings.values()

    def _printed(self, actual: Observation) -> Iterator[Finding]:
        repeated = [repeat.printed() for repeat in self._repeats]
        mismatches = compare_lines(self.baseline.printed(), repeated, actual.printed(), self.noise)
        had_fault = bool(actual.select("fault"))
        steps = actual.steps
        lasting = []
        passing = []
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
        """Return True if a mismatch in the output is permanent, and not a passing effect of a fault.

        Only the last line of its kind can be permanent. It is excused if it recurs and the fault was
        in the last epoch, because a running average has then had no time to recover.
        """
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
        files = [other.files[one] for one in names]
        return Content(
            [line for file in files for line in file.lines],
            frozenset(part for file in files for part in file.parts),
            {part: tensor for file in files for part, tensor in file.tensors.items()},
        )

    def _repeated(self, name: str) -> list[Content]:
        """Return the file ``name`` from each repeat of the baseline; empty if one lacks it."""
        files = [self._counterpart(name, repeat) for repeat in self._repeats]
        written = [file for file in files if file is not None]
        return written if len(written) == len(files) else []

    def _missing_files(self, actual: Observation) -> Iterator[Finding]:
        for name in self.baseline.files:
            if self._repeated(name) and self._counterpart(name, actual) is None:
                yield Finding("failure", f"{name} is not written")

    def _files(self, actual: Observation) -> Iterator[Finding]:
        had_fault = bool(actual.select("fault"))
        for name, expected in self.baseline.files.items():
            repeated = self._repeated(name)
            found = self._counterpart(name, actual)
            if not repeated or found is None:
                continue
            yield from self._parts(name, repeated, found)
            lasting = []
            passing = []
            lines = [file.lines for file in repeated]
            for mismatch in compare_lines(expected.lines, lines, found.lines, self.noise):
                if mismatch.found is None:  # a killed process loses the lines in its buffer
                    lasts = mismatch.expected is expected.lines[-1]
                else:
                    lasts = self._lasts(mismatch, actual)
                if lasts or not had_fault:
                    lasting.append(mismatch)
                else:
                    passing.append(mismatch)
            yield from _describe(name, lasting, passing)

    def _parts(self, name: str, repeated: Sequence[Content], found: Content) -> Iterator[Finding]:
        """Compare the arrays and numbers in a file that is not text."""
        expected = self.baseline.files[name]
        noises = _largest(map(expected.distances, repeated))
        numbers = {part for part, tensor in expected.tensors.items() if tensor.sketch.size == 1}
        arrays = expected.tensors.keys() - numbers
        scale = magnitude(expected.tensors[part] for part in arrays & noises.keys())
        # In a list of durations, some are close to those of another run by chance.
        list_noises = _largest({_name_of(part): noises[part]} for part in numbers & noises.keys())
        distances = expected.distances(found)
        agreements = {}
        for part, distance in distances.items():
            noise = noises.get(part, 0.0)
            if part in arrays:
                tensor = expected.tensors[part]
                agreements[part] = judge_tensor(tensor, distance, noise, self.noise, scale)
            elif not noise:
                agreements[part] = judge_number(distance, 0.0, self.noise)
            elif part in numbers:
                agreements[part] = judge_number(distance, list_noises[_name_of(part)], self.noise)
            elif not self.is_exact and "tfevents" not in name:  # TensorBoard's logs have the time
                remedy = "save arrays with torch.save, NumPy or safetensors"
                yield Finding(
                    "undecided", f"{name} varies, and its numbers are unreadable: {remedy}"
                )
        agreement, parts = _worst(agreements)
        if parts:
            part = min(parts)
            text = f"{name} has other contents"
            if _name_of(part):
                text += f", in `{_name_of(part)}`"
            if part in expected.tensors:
                text += f", {_amount(distances[part], noises.get(part, 0))}"
            yield _finding(agreement, text)


def _name_of(part: str) -> str:
    return part.rpartition("=")[0]


def _without_digits(name: str) -> str:
    return re.sub(r"\d+", "0", name)


def _describe(subject: str, lasting: list[Mismatch], passing: list[Mismatch]) -> Iterator[Finding]:
    """Yield one finding for all mismatches of an output or a file, if there are any."""
    if not (mismatches := lasting + passing):
        return
    first = max(lasting or passing, key=lambda mismatch: mismatch.agreement)
    expected = textwrap.shorten(first.expected.text, MAX_QUOTED_CHARS)
    if first.found is None:
        text = f'{subject} lacks "{expected}"'
    else:
        found = textwrap.shorten(first.found, MAX_QUOTED_CHARS)
        text = f'{subject} has "{found}" instead of "{expected}"'
    if len(mismatches) > 1:
        text += f" ({len(mismatches):,} lines differ)"
    yield _finding(first.agreement, text) if lasting else Finding("remark", text)


def _finding(agreement: Agreement, text: str) -> Finding:
    if agreement is Agreement.DIFFERENT:
        return Finding("failure", text)
    return Finding("undecided", f"{text}, which may be noise or a defect")


def _amount(distance: float, noise: float) -> str:
    measured = f" (undisturbed runs: {100 * noise:.3g} %)" if noise else ""
    return f"by {100 * distance:.3g} %{measured}"


def _worst(agreements: Mapping[str, Agreement]) -> tuple[Agreement, list[str]]:
    """Return the worst of ``agreements`` and the names that have it; no names if all agree."""
    worst = max([Agreement.UNDECIDED, *agreements.values()])
    return worst, [name for name, agreement in agreements.items() if agreement is worst]


def _largest(measurements: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Return the largest distance that was measured for each name."""
    largest: dict[str, float] = {}
    for distances in measurements:
        for name, distance in distances.items():
            largest[name] = max(distance, largest.get(name, 0.0))
    return largest


def _distance(value: str, others: Iterable[str]) -> float:
    """Return the relative distance from one of `Observation.values` to the nearest of ``others``."""
    return min((number_distance(float(value), float(other)) for other in others), default=1.0)


def _weight_distances(first: Observation, second: Observation) -> dict[str, float]:
    """Return the relative distance in each tensor that differs between two runs."""
    distances = dict.fromkeys(first.weights.keys() ^ second.weights.keys(), 1.0)
    for name, tensor in first.weights.items():
        other = second.weights.get(name, tensor)
        if other.digest != tensor.digest:
            distances[name] = tensor_distance(tensor, [other])
    return distances
