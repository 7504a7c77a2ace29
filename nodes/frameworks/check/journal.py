"""The files through which ``paramserver check`` instructs a scenario's workers, and observes them."""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

VARIABLE = "_PARAMSERVER_CHECK"
"""The environment variable that gives a worker the directory of its `RehearsalJournal`."""

Fault = Literal["pause", "join", "kill", "stop"]
Kind = Literal[
    "started",  # a process begins to execute the script
    "device",  # it joins the run: `text` is its `Description.kind`
    "loop",  # a loop begins: `text` is its position, and `values` has the index at which it is cut
    "step",  # a step has ended: `values` has its metrics
    "boundary",  # the boundary after a step: `text` is its place
    "variables",  # `values` has the fingerprints of the unregistered variables at that boundary
    "metrics",  # `values` was logged outside a step
    "state",  # the script has ended: `values` has the checksums of the registered state
    "warning",
    "fault",  # the scenario's fault is injected
    "confirmed",  # a process that started after the fault has been admitted
    "deferred",  # a newcomer waits for the next epoch, because of `text`
    "turned_away",  # a newcomer will not try again, because of `text`
    "given_up",  # a worker has kept crashing, as `text` says
    "failed",  # the script has failed with the error `text`
    "out_of_memory",  # or it has run out of memory, as `text` says
    "inexact",  # the run has gone on although it is no longer bit-identical, because of `text`
]


@dataclass(frozen=True, slots=True)
class Instructions:
    """How the workers of a ``paramserver check`` scenario shorten the script, and which fault occurs.

    Attributes:
        epochs: The most iterations of a loop over epochs.
        steps: The most iterations of a loop over steps.
        timeout: The seconds for which a scenario may record nothing before it is given up.
        fault: The fault to inject, if any. A pause only makes the script's timers differ.
        fault_step: The number of steps before the fault.
        is_strict: Whether an operator without a deterministic form fails; see `determinism`.
    """

    epochs: int
    steps: int
    timeout: float
    fault: Fault | None = None
    fault_step: int = 0
    is_strict: bool = True


@dataclass(frozen=True, slots=True)
class CheckEvent:
    """An event that a worker records for ``paramserver check``, such as a step or a warning.

    Attributes:
        kind: What has happened. It determines the meaning of ``text`` and ``values``.
        pid: The worker's process.
        step: The number of finished steps, over all loops.
        epoch: The last epoch that this process has finished, counted from 1 over all loops.
        phase: The number of calls of ``prepare``.
    """

    kind: Kind
    pid: int = 0
    step: int = 0
    epoch: int = 0
    phase: int = 0
    text: str = ""
    values: dict[str, float] = field(default_factory=dict)


class RehearsalJournal:
    """The instructions and the records of one scenario, in a directory that all its processes share."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._file = directory / "journal.jsonl"
        self._records: list[CheckEvent] = []
        self._offset = 0
        self._grown_at = time.monotonic()

    def create(self, instructions: Instructions) -> None:
        """Create the directory, with the instructions and without records."""
        self.directory.mkdir()
        (self.directory / "instructions.json").write_text(json.dumps(asdict(instructions)))
        self._file.touch()

    def instructions(self) -> Instructions:
        """Return the instructions that were passed to `create`."""
        return Instructions(**json.loads((self.directory / "instructions.json").read_bytes()))

    def append(self, record: CheckEvent) -> None:
        """Add a record in a single write, so that it mixes with no other, and survives a kill."""
        with self._file.open("ab", buffering=0) as file:
            file.write(json.dumps(asdict(record)).encode() + b"\n")

    def read(self, *kinds: Kind) -> list[CheckEvent]:
        """Return the records of all workers in order: those of the given kinds, or else all."""
        with self._file.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self._records.append(CheckEvent(**json.loads(line)))
                self._offset += len(line)
                self._grown_at = time.monotonic()
        return [record for record in self._records if not kinds or record.kind in kinds]

    def idle_seconds(self) -> float:
        """Return the time since this process has last seen a new record."""
        self.read()
        return time.monotonic() - self._grown_at
