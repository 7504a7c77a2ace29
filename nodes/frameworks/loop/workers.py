"""Passes values between a script's workers, and decides who must leave if they disagree."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

from nodes.errors import NotAdmitted
from nodes.frameworks.group import Collective, Group, Total
from nodes.frameworks.state import Framework, decode, encode
from paramserver.base import Span
from paramserver.errors import UserError

PIECE_BYTES = 16 << 20
"""The most bytes of a value in one collective."""
NEWCOMER = sys.maxsize
"""The `WorkerExchange.joined_at` of a worker that has not passed the admission check yet."""


def next_work(collective: Collective) -> Span | Total:
    """Call `Collective.next`; see `advise_on_divergence`."""
    return advise_on_divergence(collective.next)


def advise_on_divergence[T](wait: Callable[[], T]) -> T:
    """Wait for a collective. If the workers' scripts have diverged, add advice to the error."""
    try:
        return wait()
    except UserError as error:
        raise UserError(
            f"{error}. Load the same data, and branch or leave a loop only on batch.loss, "
            "batch.metrics, run.step or a registered counter, since any other starts anew in a worker "
            "that joins. Share a stop flag or the time with run.broadcast(). With a trainer, decide "
            "in a callback instead"
        ) from None


def oldest(joined: Mapping[str, int]) -> str:
    """Return the name of the worker that joined first, given each one's `WorkerExchange.joined_at`."""
    return min(joined, key=joined.__getitem__)


class WorkerExchange:
    """Exchanges values between this worker and the other workers of a script.

    All workers must call the exchanging methods at the same place in the script, which ``label``
    names.

    Attributes:
        group: Their group. While this worker catches up, it is alone.
        joined_at: The number of steps that this worker has skipped, or `NEWCOMER`.
    """

    def __init__(self, group: Group, framework: Framework) -> None:
        self.group = group
        self._framework = framework
        self.joined_at = 0

    @property
    def is_alone(self) -> bool:
        """True if there is no other worker until the next boundary."""
        return len(self.group.members) == 1

    def exchange(self, label: str, value: Any) -> dict[str, Any]:
        """Send a small ``value`` to all workers, and return each worker's value by its name."""
        collective = self.group.begin(label, 1, (), encode(value, self._framework))
        work = next_work(collective)
        while not isinstance(work, Total):
            collective.finish([b""], 0)
            work = next_work(collective)
        return {name: decode(note, self._framework) for name, note in work.workers.items()}

    def send(self, label: str, data: bytes | None) -> bytes | None:
        """Broadcast bytes of any size from one worker, and return them in every worker.

        The sender passes ``data``, and all others pass None. The result is None if there is no
        sender, or if it fails during the transfer.
        """
        notes = self.exchange(label, None if data is None else (len(data), data[:PIECE_BYTES]))
        if (source := next((name for name, note in notes.items() if note), None)) is None:
            return None
        size, *pieces = notes[source]
        for start in range(PIECE_BYTES, size, PIECE_BYTES):
            piece = None if data is None else data[start : start + PIECE_BYTES]
            notes = self.exchange(label, piece)
            if source not in notes:
                return None
            pieces.append(notes[source])
        return b"".join(pieces)

    def from_oldest(self, label: str, produce: Callable[[], bytes] | None) -> bytes | None:
        """Call ``produce`` in the oldest worker, and return the resulting bytes in every worker.

        Workers that pass None for ``produce`` are left out. If the chosen worker fails, the next
        oldest takes over. The result is None if no worker is left to choose.
        """
        while True:  # each further round has fewer workers
            notes = self.exchange(label, self.joined_at if produce else None)
            if not (joined := {name: note for name, note in notes.items() if note is not None}):
                return None
            is_source = oldest(joined) == self.group.name
            own = produce() if produce and is_source else None
            if (data := self.send(label, own)) is not None:
                return data

    def settle(self, joined: Mapping[str, int], older: str, younger: str, reason: str) -> None:
        """Make the younger of two workers leave the run, after a check has found that they differ.

        All workers call this method with the same arguments.

        A worker that has skipped more steps than the other may lack something that the script has not
        registered. It leaves, and the run goes on. If both have executed the same code, nothing says
        which of them is right.

        Raises:
            NotAdmitted: This worker is ``younger``, and must leave.
            UserError: Both have joined at the same step. Every worker raises this error.
        """
        if joined[older] == joined[younger] != NEWCOMER:
            raise UserError(reason)
        if self.group.name == younger:
            raise NotAdmitted(reason)
