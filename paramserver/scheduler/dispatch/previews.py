"""Which member saves a preview for the newcomers of a script, and which newcomer fetches which one.

A *preview* tells a worker outside the plan where the members are, so that it can get ready while they
train; see docs/concepts/scripts.md. One preview serves all newcomers that wait when it is saved.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from paramserver.base import PeerId
from paramserver.scheduler.messages import Cursor, Preview
from paramserver.scheduler.state.serialization import Peer

CHECKPOINT = Preview(1, source=None)
"""The checkpoint from which an attempt has resumed. It serves as the preview until the first step."""


@dataclass
class Previews:
    """The scheduler's record of the previews, and of the members' position since then.

    Attributes:
        newest: The number of the last preview that was requested.
        requested: The preview that a member must save at its next boundary, if any.
        is_saved: True once that member has saved it.
        assigned: The last preview of each worker that has had one, and has not yet got a state.
        in_use: The numbers of the previews that must not be deleted yet.
        cursor: The members' last known position, once they have taken a step in this attempt.
    """

    newest: int = CHECKPOINT.number
    requested: Preview | None = None
    is_saved: bool = False
    assigned: dict[Peer, Preview] = field(default_factory=dict)
    in_use: list[int] = field(default_factory=list)
    cursor: Cursor | None = None

    def record_saved(self, preview: Preview) -> None:
        """Record that a member has saved ``preview``."""
        if preview == self.requested:
            self.is_saved = True

    def update(self, wanted: Mapping[PeerId, int], source: PeerId, *, resumed: bool) -> bool:
        """Assign a saved preview to each newcomer that wants one, or ask a member to save a new one.

        The result is True if anything has changed.

        Args:
            wanted: For each worker that asks for a preview, the lowest number that it accepts. It keeps
                asking until it has fetched one.
            source: The member that saves previews.
            resumed: True if the attempt has started from a checkpoint.
        """
        before = (self.requested, dict(self.assigned), self.in_use)
        available = None
        if self.is_saved:
            available = self.requested
            self.requested = None
            self.is_saved = False
        elif resumed and self.cursor is None:  # the members pass no boundary while they seek
            available = CHECKPOINT
        fetched = set()
        is_awaited = False
        for peer, lowest in wanted.items():
            if peer not in self.assigned or self.assigned[peer].number < lowest:
                if available is None or available.number < lowest:
                    is_awaited = True
                    continue
                self.assigned[peer] = available
            fetched.add(self.assigned[peer].number)
        if not is_awaited:
            self.requested = None
        elif self.requested is None or self.requested.source != source:
            self.newest += 1
            self.requested = Preview(self.newest, source)
        self.in_use = sorted(fetched)
        if self.requested is not None:
            self.in_use.append(self.requested.number)
        return before != (self.requested, self.assigned, self.in_use)
