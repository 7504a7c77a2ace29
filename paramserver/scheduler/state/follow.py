"""What a follow run remembers about its files. Its size does not depend on their number."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from paramserver.base import Count
from paramserver.scheduler.messages import DataFile
from paramserver.scheduler.run_document import FileScore, FollowDocument

MAX_SCORES = 100


@dataclass(slots=True)
class FollowState:
    """The state of a follow run after its first fit. Checkpoints store it.

    Attributes:
        files: The number of files that the weights have learned since the first fit.
        examples: The number of examples in the last of those files.
        passes: The number of passes over files that this attempt has started. It is not stored.
        version: The newest version that the driver has reported. A version is reported after its
            commit, so its own checkpoint has the version and the scores before it.
        scores: The scores of the most recent files, the oldest first.
        quarantined: The number of files that were set aside.
        last_quarantined: The name of the last of them, and the reason.
        error: Why the driver cannot go on at the moment.
        warnings: A message for each other kind of health problem.
        skipped_rows: The number of bad rows that were left out of the learned files.
    """

    files: Count = 0
    examples: Count = 0
    passes: Count = 0
    version: Count | None = None
    scores: Annotated[list[FileScore], Field(max_length=MAX_SCORES)] = field(default_factory=list)
    quarantined: Count = 0
    last_quarantined: str | None = None
    error: str | None = None
    warnings: dict[str, str] = field(default_factory=dict)
    skipped_rows: Count = 0

    def dump(self, file: DataFile | None) -> FollowDocument:
        """Return the status of the run while it learns `file`, or waits for one."""
        return {
            "version": self.version,
            "files": self.files,
            "passes": self.passes,
            "file": file.name if file is not None else None,
            "scores": list(self.scores),
            "quarantined": self.quarantined,
            "last_quarantined": self.last_quarantined,
            "error": self.error,
            "warnings": dict(self.warnings),
            "skipped_rows": self.skipped_rows,
        }
