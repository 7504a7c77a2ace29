"""Compares a scenario's results with those of undisturbed runs. It does no I/O.

What is identical in the undisturbed runs must be identical in every scenario. What differs between
them, such as a time, is not comparable.

If even their weights differ, any other value may depend on those, and be identical only by chance. The
weights alone are then compared. They can prove a script wrong, but not right.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from nodes.frameworks.check.journal import CheckEvent, Kind
from nodes.frameworks.state.suspects import listing
from paramserver.base import pluralize

NOISE_FACTOR = 100
"""Noisy weights are wrong beyond this multiple of the difference between undisturbed runs.

The factor is generous, because two runs give only the noise's order of magnitude.
"""
_METRICS: tuple[Kind, ...] = ("step", "metrics")
_Values = dict[tuple[int, str], set[str]]
"""The distinct values that a run's workers have recorded, by step and name."""


class Finding(NamedTuple):
    """What ``paramserver check`` prints under a scenario. Only warnings and remarks let it pass."""

    severity: Literal["failure", "undecided", "warning", "remark"]
    text: str


@dataclass(frozen=True)
class Observation:
    """What the run of one scenario has produced.

    Attributes:
        records: The workers' records.
        weight_differences: The largest difference from the first undisturbed run, for each tensor of
            the model file that is not identical.
        files: The relative paths of the files that the script has written.
        error: The reason why the run did not finish, or None.
        exit_code: The exit code that belongs to that error.
        restarts: How often the run has returned to a checkpoint by itself.
    """

    records: Sequence[CheckEvent] = ()
    weight_differences: Mapping[str, float] = field(default_factory=dict)
    files: AbstractSet[str] = frozenset()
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

    def values(self, *kinds: Kind) -> _Values:
        """Return the distinct values in the records of the given kinds, by step and name.

        Each value is converted with `repr`, so that two NaNs compare equal. A missing key gives an
        empty set.
        """
        values: _Values = defaultdict(set)
        for record in self.select(*kinds):
            for name, value in record.values.items():
                values[record.step, name].add(repr(value))
        return values


class Comparison:
    """Finds the differences between a run and two undisturbed runs on one worker.

    Attributes:
        baseline: The first undisturbed run.
        is_exact: True if the undisturbed runs have the same weights, bit for bit.
        noise: The largest difference between their weights.
    """

    def __init__(self, baseline: Observation, repeat: Observation) -> None:
        self.baseline = baseline
        self._repeat = repeat
        self.is_exact = not repeat.weight_differences
        self.noise = max(repeat.weight_differences.values(), default=0.0)

    def differences(self, actual: Observation, healthy: Observation | None) -> list[Finding]:
        """Return the differences in the weights, the state, the metrics and the names of the files.

        `suspects` describes ``healthy``.
        """
        if actual.steps != self.baseline.steps:
            steps = pluralize(actual.steps, "step")
            return [Finding("failure", f"the run takes {steps} instead of {self.baseline.steps}")]
        findings = list(self._weights(actual))
        if self.is_exact:
            findings += self._registered_state(actual)
            findings += self._unregistered_state(actual, healthy)
            findings += self._metrics(actual)
            if missing := sorted((self.baseline.files & self._repeat.files) - actual.files):
                findings.append(Finding("failure", f"files are not written: {listing(missing)}"))
        return findings

    def incomparable(self) -> list[str]:
        """Return the metrics, the registered state and the files in which undisturbed runs differ."""
        names = self._varying(*_METRICS) | self._varying("state")
        return sorted(names.union(self.baseline.files - self._repeat.files))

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
        for (step, name), expected in self._expected("variables").items():
            if at_end and step != last_step:
                continue
            values = found[step, name]
            is_lost = bool(values) and not values & expected
            if is_lost or values - expected - harmless[step, name]:
                names.append(name)
        return list(dict.fromkeys(names))

    def _varying(self, *kinds: Kind) -> set[str]:
        """Return the names whose values differ between the undisturbed runs, at any step."""
        values = self.baseline.values(*kinds)
        repeated = self._repeat.values(*kinds)
        return {name for step, name in values if values[step, name] != repeated[step, name]}

    def _expected(self, *kinds: Kind) -> _Values:
        """Return the values in the records of the given kinds on which both undisturbed runs agree."""
        varying = self._varying(*kinds)
        values = self.baseline.values(*kinds)
        return {(step, name): values[step, name] for step, name in values if name not in varying}

    def _weights(self, actual: Observation) -> Iterator[Finding]:
        """Yield a failure if the weights differ by more than the undisturbed runs allow."""
        differences = actual.weight_differences
        if not differences:
            return
        name = max(differences, key=differences.__getitem__)
        if self.is_exact or differences[name] > NOISE_FACTOR * self.noise:
            tensors = pluralize(len(differences), "tensor")
            text = f"the weights differ in {tensors}, by up to {differences[name]:.3g} in `{name}`"
            yield Finding("failure", text)

    def _registered_state(self, actual: Observation) -> Iterator[Finding]:
        """Yield a failure if the registered objects or variables differ when the script has ended."""
        found = actual.values("state")
        expected = self._expected("state")
        if names := [name for step, name in expected if found[step, name] != expected[step, name]]:
            yield Finding("failure", f"the registered state differs in {listing(names)}")

    def _unregistered_state(
        self, actual: Observation, healthy: Observation | None
    ) -> Iterator[Finding]:
        """Yield a failure if a variable that training changes is still wrong at the end.

        Such a variable, for example an average of the weights, may reach only a file or the output,
        which the check does not read. A variable that the undisturbed run never changes belongs to the
        set-up, such as the epoch at which the script starts, and may differ after a restart.
        """
        history = defaultdict[str, set[str]](set)
        for (_, name), values in self._expected("variables").items():
            history[name] |= values
        suspects = self.suspects(actual, healthy, at_end=True)
        if names := [name for name in suspects if len(history[name]) > 1]:
            text = f"unregistered variables are wrong at the end: {listing(names)}"
            yield Finding("failure", text)

    def _metrics(self, actual: Observation) -> Iterator[Finding]:
        """Yield one finding for each metric that has a wrong value, or else lacks a value."""
        found = actual.values(*_METRICS)
        wrong: dict[str, Finding] = {}
        missing: dict[str, Finding] = {}
        for (step, name), expected in self._expected(*_METRICS).items():
            subject = f"after {pluralize(step, 'step')}, the metric `{name}`"
            if not found[step, name]:  # nobody logs while the run has no main worker
                missing.setdefault(name, Finding("remark", f"{subject} is not logged"))
            elif values := found[step, name] - expected:
                text = f"{subject} is {min(values)} instead of {min(expected)}"
                wrong.setdefault(name, Finding("failure", text))
        yield from (missing | wrong).values()
