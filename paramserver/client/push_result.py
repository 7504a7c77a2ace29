"""The outcome of a push."""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.shard.messages import PushReply


@dataclass(slots=True)
class PushResult:
    """The outcome of one push, summed over all primaries.

    Attributes:
        committed: True if the push was applied and replicated; in BSP, if its step has completed.
        slices: The number of slices that received the push for the first time.
        staleness: The updates that those slices applied since the pull that the gradient is based on,
            summed over the slices.
        duplicates: The number of slices that already had the push, from an earlier retry.
    """

    committed: bool = True
    slices: int = 0
    staleness: int = 0
    duplicates: int = 0

    def add(self, reply: PushReply) -> None:
        """Add the reply of one primary."""
        self.committed = self.committed and reply.committed
        self.slices += reply.slices
        self.staleness += reply.staleness
        self.duplicates += reply.duplicates

    @property
    def duplicate(self) -> bool:
        """True if every slice already had the push."""
        return self.slices == 0 and self.duplicates > 0
