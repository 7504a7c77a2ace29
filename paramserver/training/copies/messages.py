"""The requests with which a checkpoint is copied to another host."""

from __future__ import annotations

from paramserver.checkpoint.messages import FileName
from paramserver.rpc import Count, RequestMessage, message

COPIES_STORE = "copies"
"""The store of the file service that stages the files of a copy, at the path ``COPY/FOLDER/NAME``."""


@message(5300)
class CopyProgress:
    """The reply to any request in this module.

    Attributes:
        directory: The copy's directory, once a commit is complete.
        progress: Until then, a count that grows while the commit makes progress.
    """

    directory: str | None = None
    progress: Count = 0


@message(5302)
class CommitCopy(RequestMessage[CopyProgress]):
    """Verify and commit the staged files. Repeat this request until the commit is complete.

    The body is the checkpoint's manifest or, for a daemon, the `RunState` that refers to it.

    Attributes:
        copy: The name of the copy.
        token: Tells a new commit from a repeated request.
    """

    copy: FileName
    token: FileName


@message(5303)
class DeleteCopy(RequestMessage[CopyProgress]):
    """Delete a copy that its run no longer needs."""

    copy: FileName
