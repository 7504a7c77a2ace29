"""The outcome of a push."""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.wire.messages.shard import PushReply


@dataclass(slots=True)
class PushResult:
    """The outcome of one push over all primaries."""

    committed: bool = True
    slices: int = 0
    staleness: int = 0
    duplicates: int = 0

    def add(self, answer: PushReply) -> None:
        """Add one primary's answer."""
        self.committed = self.committed and answer.committed
        self.slices += answer.slices
        self.staleness += answer.staleness
        self.duplicates += answer.duplicates

    @property
    def duplicate(self) -> bool:
        """True if every slice had the push already."""
        return self.slices == 0 and self.duplicates > 0
