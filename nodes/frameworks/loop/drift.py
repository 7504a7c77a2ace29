"""Detects that the workers' copies of the script's state have drifted apart.

All workers apply the same gradients to the same state, so workers of one kind stay identical, and a
difference between them is the script's mistake. Workers of different kinds, such as a CPU and a GPU,
round differently. They adopt one worker's values at each check.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import xxhash

from nodes.frameworks.loop.budget import Budget
from nodes.frameworks.loop.workers import Workers
from nodes.frameworks.state import ScriptState, suspects

log = logging.getLogger(__name__)

CHECK_EVERY = 100
"""The workers are compared after steps 1, 2, 4, ..., 64, and then after this many steps."""


def is_due(steps: int) -> bool:
    """Return True if the workers are to be compared after this many steps."""
    return steps % CHECK_EVERY == 0 or (steps < CHECK_EVERY and steps.bit_count() == 1)


class _Note(NamedTuple):
    """What a worker tells the others before a comparison."""

    has_time: bool
    joined_at: int
    kind: str
    was_mixed: bool
    was_compared: bool


class Drift:
    """Compares this worker's registered objects with the others'.

    Args:
        state: The script's state.
        workers: The other workers.
        budget: Limits the time for the comparisons.
    """

    def __init__(self, state: ScriptState, workers: Workers, budget: Budget) -> None:
        self._state, self._workers, self._budget = state, workers, budget
        self._was_compared = self._was_mixed = self._has_told = False

    def check(self, kind: str, steps: int, *, always: bool = False) -> None:
        """Compare the workers after ``steps`` steps. All of them must call this method at one place.

        Args:
            kind: This worker's `Description.kind`.
            steps: The number of finished steps.
            always: Compare even if the checks have used up their share of the time.

        Raises:
            UserError: Two workers of one kind differ; see `Workers.settle`.
        """
        workers, label = self._workers, f"the comparison of the workers after {steps} steps"
        has_time = self._budget.allows("drift")
        own = _Note(
            always or has_time, workers.joined_at, kind, self._was_mixed, self._was_compared
        )
        notes: dict[str, _Note] = workers.exchange(label, own)
        if len(notes) == 1 or not all(note.has_time for note in notes.values()):
            return
        started, checksums = time.monotonic(), self._state.checksums()
        digest = xxhash.xxh3_64_intdigest(repr(sorted(checksums.items())).encode())
        is_mixed = len({note.kind for note in notes.values()}) > 1
        if len(set(workers.exchange(label, digest).values())) > 1:
            # A new worker has the state of another worker, which may be of another kind.
            strict = not (is_mixed or any(note.was_mixed for note in notes.values()))
            kinds = {name: note.kind for name, note in notes.items() if strict or note.was_compared}
            joined = {name: note.joined_at for name, note in notes.items()}
            remaining = self._settle(
                label, workers.exchange(label, checksums), kinds, joined, steps
            )
            if names := _differing(*remaining):
                self._resynchronize(label, names)
        self._was_compared, self._was_mixed = True, is_mixed
        self._budget.spend("drift", time.monotonic() - started)

    def _settle(
        self,
        label: str,
        checksums: dict[str, Mapping[str, int]],
        kinds: Mapping[str, str],
        joined: Mapping[str, int],
        steps: int,
    ) -> list[Mapping[str, int]]:
        """Settle what rounding cannot explain, and return the remaining workers' checksums."""
        for older, younger in itertools.combinations(sorted(checksums, key=joined.__getitem__), 2):
            if older not in checksums or younger not in checksums:
                continue
            first, second = checksums[older], checksums[younger]
            is_alike = older in kinds and kinds[older] == kinds.get(younger)
            wrong = _differing(first, second) if is_alike else sorted(first.keys() ^ second.keys())
            if not wrong:
                continue
            more = f" and {len(wrong) - 1} more values" if len(wrong) > 1 else ""
            variables = self._workers.exchange(label, suspects.fingerprints(self._state))
            reason = (
                f"{older} and {younger} differ in {wrong[0]}{more} after {steps} steps. Each worker "
                "must change it alike: not in the loop over microbatches, not only if run.is_main, and "
                "not from the clock or a microbatch's loss (use batch.loss)"
                + suspects.advice(variables.get(older, {}), variables.get(younger, {}))
            )
            self._workers.settle(joined, older, younger, reason)
            self._workers.warn_of_earlier_steps(younger, joined[younger])
            del checksums[younger]
        return list(checksums.values())

    def _resynchronize(self, label: str, names: Sequence[str]) -> None:
        """Give all workers the oldest one's values."""
        state = self._state
        packed = self._workers.from_oldest(label, lambda: state.pack_leaves(names))
        assert packed is not None
        state.load_values(packed)
        if not self._has_told:
            self._has_told = True
            log.warning(
                f"the workers' devices or libraries round differently, for example in {names[0]}: the "
                "run makes their state equal again from time to time, so it is not exactly reproducible"
            )


def _differing(*workers: Mapping[str, int]) -> list[str]:
    """Return the names whose checksums are not the same in all workers."""
    names = dict.fromkeys(name for checksums in workers for name in checksums)
    return [name for name in names if len({checksums.get(name) for checksums in workers}) > 1]
