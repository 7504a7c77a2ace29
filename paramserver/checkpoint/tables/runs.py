"""The slices of a run's checkpoints in the storage. All calls block.

    runs/RUN/slices/TENURE-ATTEMPT-STEP-WRITER/INDEX.safetensors

There is no log: the run's driver commits a checkpoint by writing its manifest, with the scheduler's
state, into the run's directory. No two writers share a folder, so none can damage another's files.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from paramserver.checkpoint.storage.directory import Directory
from paramserver.checkpoint.tables.log import SliceFiles

ROOT = "runs"
_NAME = re.compile(r"([0-9]{1,10})-([0-9]{1,10})-([0-9]{1,18})-(.+)")


class CheckpointId(NamedTuple):
    """Identifies one attempt to checkpoint a run. Its string form names the folder of the slices."""

    tenure: int
    attempt: int
    step: int
    writer: str

    def __str__(self) -> str:
        return f"{self.tenure}-{self.attempt}-{self.step:09d}-{self.writer}"

    @classmethod
    def parse(cls, name: str) -> CheckpointId | None:
        """Return the ID that a folder is named after, if any."""
        match = _NAME.fullmatch(name)
        return cls(int(match[1]), int(match[2]), int(match[3]), match[4]) if match else None


class RunSlices(SliceFiles):
    """The slice files that the checkpoints of the run named ``run`` keep in ``cluster.storage``."""

    def __init__(self, storage: Directory, run: str) -> None:
        super().__init__(storage, f"{ROOT}/{run}")

    def files(self) -> list[str]:
        """Return the keys of all files."""
        return [*self._storage.list(f"{self._prefix}/slices")]

    def collect(self, tenure: int, step: int, keep: Collection[tuple[int, int]]) -> None:
        """Delete the checkpoints that a newer one has made obsolete, and what failed writers left.

        Args:
            tenure: The caller's tenure. Later tenures are spared, so a replaced driver does no harm.
            step: Only checkpoints of earlier steps are deleted. Neither a delayed call nor a driver
                that starts from scratch can therefore delete a checkpoint that is further along.
            keep: The attempt and step of each checkpoint that is still needed.
        """
        prefix, garbage = f"{self._prefix}/slices", []
        for key in self.files():
            one = CheckpointId.parse(key.removeprefix(f"{prefix}/").partition("/")[0])
            if (
                one
                and one.tenure <= tenure
                and one.step < step
                and (one.attempt, one.step) not in keep
            ):
                garbage.append(key)
        self._storage.delete(garbage)
