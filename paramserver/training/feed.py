"""The interface through which a follow run gets its data, one file after another.

A run with `TableRunSpec.follows` begins like any other, on the data of its `Task`. After that fit,
the driver takes further files from a `Feed`, and each worker's `FollowCompute` switches to them. See
`docs/concepts/live-models.md`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from paramserver.cluster.messages import ProblemKind


class NewFile(NamedTuple):
    """A file that is ready to be learned.

    Attributes:
        position: Its position in the file log.
        name: Its name, for users.
        fingerprint: Identifies its examples to `FollowCompute.use_data`.
        examples: The number of its examples, at least 1.
    """

    position: int
    name: str
    fingerprint: str
    examples: int


class Verdict(NamedTuple):
    """A few ``metrics`` of a file, and the reason why it is held back, if it is."""

    metrics: Mapping[str, float]
    held_because: str | None = None


class Feed(Protocol):
    """The files of a follow run, in the order of a durable file log.

    All methods may block, and the driver makes one call at a time. A method raises `NotReady` for an
    I/O error, and the driver then calls it again later.
    """

    @property
    def start(self) -> int:
        """The position of the last file of the first fit."""

    @property
    def poll_interval(self) -> float:
        """The seconds for which the driver sleeps if there is no new file."""

    def next_file(self, after: int) -> NewFile | None:
        """Return the first file to learn after the position ``after``, or None if there is none yet.

        The file must be in the file log by then, so that a restart finds the same order. `Task.blobs`
        must offer its blobs until the next call. After a restart or a rollback, ``after`` goes back.
        """

    def judge(self, file: NewFile, payloads: Sequence[bytes]) -> Verdict:
        """Decide from the workers' statistics whether to learn a file; see `Task.test_report`.

        The decision is durable, and `next_file` skips a file that is held back.
        """

    def quarantine(self, file: NewFile, reason: str) -> None:
        """Durably set aside a file that has led to NaN or infinity, and tell the user."""

    def quarantined(self) -> tuple[int, str | None]:
        """Return the number of files that were set aside, and the name and reason of the last one."""

    def skipped_rows(self) -> int:
        """Return the number of bad rows that were left out. A file that is read again counts once."""

    def warnings(self) -> Mapping[ProblemKind, str]:
        """Return a short message for each other kind of problem that health should report now."""

    def rewind(self, position: int, exclude: Sequence[str]) -> None:
        """Prepare to learn the files after ``position`` again, except for those in ``exclude``.

        The exclusion is durable, and may be repeated. The files that were passed to `quarantine` get
        another try, because the model that is being undone may have been at fault.

        Raises:
            UserError: A name is not that of a later file, or a file that is needed has changed or is
                gone. Nothing was excluded.
        """


class FollowCompute(Protocol):
    """The `Compute` of a follow run."""

    def use_data(self, fingerprint: str) -> None:
        """Make the examples of a `NewFile` both the training set and the test set.

        No example that was cached or read ahead may be used afterwards. The weights stay as they are.

        Raises:
            BlobUnavailable: The driver no longer offers the file.
        """
