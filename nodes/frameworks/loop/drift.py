"""Detects that the workers' copies of the script's state have drifted apart.

All workers apply the same gradients to the same state, so workers of one kind stay identical, and a
difference between them is an error of the script. Workers of different kinds, such as a CPU and a GPU,
round differently. They adopt one worker's values at each check.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import xxhash

from nodes.frameworks.group import Group, Total
from nodes.frameworks.state import Framework, ScriptState
from nodes.frameworks.state.framework import Bytes
from paramserver.base import Floats
from paramserver.errors import UserError

log = logging.getLogger(__name__)

CHECK_EVERY = 100
"""The workers are compared after steps 1, 2, 4, ..., 64, and then after this many steps."""
TIME_SHARE = 0.01
FREE_SECONDS = 0.5
"""A check is skipped if the earlier ones took longer than this plus `TIME_SHARE` of the run's time."""

Exchange = Callable[[str, Any], Mapping[str, Any]]
"""Takes a label and this worker's value, and returns every worker's value by the worker's name."""


def is_due(steps: int) -> bool:
    """Return True if the workers are to be compared after this many steps."""
    return steps % CHECK_EVERY == 0 or (steps < CHECK_EVERY and steps.bit_count() == 1)


class Drift:
    """Compares this worker's state with the others'.

    Args:
        state: The script's state.
        framework: Converts its tensors.
        exchange: Shares a small value with the other workers.
        clock: Returns the time in seconds.
    """

    def __init__(
        self,
        state: ScriptState,
        framework: Framework,
        exchange: Exchange,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._state, self._framework, self._exchange, self._clock = (
            state,
            framework,
            exchange,
            clock,
        )
        self._started, self._spent = clock(), 0.0
        self._was_compared = self._was_mixed = self._has_told = False

    def check(self, group: Group, kind: str, steps: int, *, always: bool = False) -> None:
        """Compare the workers after ``steps`` steps. All of them must call this method at one place.

        Args:
            group: The workers.
            kind: This worker's `Description.kind`.
            steps: The number of finished steps.
            always: Compare even if the checks have used up their share of the time.

        Raises:
            UserError: Two workers of one kind differ. Every worker raises the same error.
        """
        label = f"the comparison of the workers after {steps} steps"
        has_time = self._spent <= FREE_SECONDS + TIME_SHARE * (self._clock() - self._started)
        notes = self._exchange(
            label, (always or has_time, kind, self._was_mixed, self._was_compared)
        )
        if len(notes) == 1 or not all(note[0] for note in notes.values()):
            return
        started, checksums = self._clock(), self._state.checksums()
        digest = xxhash.xxh3_64_intdigest(repr(sorted(checksums.items())).encode())
        is_mixed = len({note[1] for note in notes.values()}) > 1
        if len(set(self._exchange(label, digest).values())) > 1:
            # A new worker has the state of the main worker, which may be of another kind.
            strict = not (is_mixed or any(note[2] for note in notes.values()))
            kinds = {name: note[1] for name, note in notes.items() if strict or note[3]}
            names = _differences(self._exchange(label, checksums), kinds, steps)
            self._resynchronize(group, label, names)
        self._was_compared, self._was_mixed = True, is_mixed
        self._spent += self._clock() - started

    def _resynchronize(self, group: Group, label: str, names: Sequence[str]) -> None:
        """Give all workers one worker's values. A sum with one part has exactly that part's bits."""
        tree, tensors = self._state.pack_values(names)
        sizes = [-(-self._framework.layout(tensor).size // 4) for tensor in tensors]
        collective = group.begin(label, 1, sizes)
        while not isinstance(total := collective.next(), Total):
            for index, tensor in enumerate(tensors):
                collective.send(index, _as_floats(self._framework.to_bytes(tensor)))
            collective.finish([tree], 0)
        arrays = total.arrays

        def read(index: int) -> Bytes:
            return np.array(arrays[index]).view(np.uint8)[
                : self._framework.layout(tensors[index]).size
            ]

        self._state.load_values(total.parts[0], read)
        if not self._has_told:
            self._has_told = True
            log.warning(
                f"the workers' devices or libraries round differently, for example in {names[0]}: the "
                "run makes their state equal again from time to time, so it is not exactly reproducible"
            )


def _as_floats(data: Bytes) -> Floats:
    return (np.pad(data, (0, -data.size % 4)) if data.size % 4 else data).view(np.float32)


def _differences(
    workers: Mapping[str, Mapping[str, int]], kinds: Mapping[str, str], steps: int
) -> list[str]:
    """Return the names whose checksums differ, unless rounding cannot explain a difference."""
    names = dict.fromkeys(name for checksums in workers.values() for name in checksums)
    differing = [name for name in names if len({one.get(name) for one in workers.values()}) > 1]
    order = list(workers)
    for index, first in enumerate(order):
        for second in order[index + 1 :]:
            alike = first in kinds and kinds[first] == kinds.get(second)
            pairs = {
                name: (workers[first].get(name), workers[second].get(name)) for name in differing
            }
            if wrong := [n for n, (a, b) in pairs.items() if a != b and (alike or None in (a, b))]:
                more = f" and {len(wrong) - 1} more values" if len(wrong) > 1 else ""
                raise UserError(
                    f"{first} and {second} differ in {wrong[0]}{more} after {steps} steps. Each "
                    "worker must change it alike: not in the loop over microbatches, not only if "
                    "run.is_main, and not from the clock or a microbatch's loss (use batch.loss)"
                )
    return differing
