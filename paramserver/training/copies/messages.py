"""The requests with which a driver keeps a copy of its checkpoints on another host."""

from __future__ import annotations

from paramserver.checkpoint.messages import FileName
from paramserver.rpc import Count, RequestMessage, message


@message(5300)
class CopyProgress:
    """The reply to any request in this module. A completed commit returns the copy's ``directory``."""

    directory: str | None = None


@message(5301)
class WriteCopy(RequestMessage[CopyProgress]):
    """Write the request's body into a file of a checkpoint that is not committed yet.

    Attributes:
        copy: The name of the copy, which is unique to the run's driver.
        number: Rises with each checkpoint that the driver sends.
        name: The file.
        offset: The body's position in that file.
    """

    copy: FileName
    number: Count
    name: FileName
    offset: Count


@message(5302)
class CommitCopy(RequestMessage[CopyProgress]):
    """Verify and commit the checkpoint whose manifest is the body. Repeat this until it is complete."""

    copy: FileName
    number: Count


@message(5303)
class DeleteCopy(RequestMessage[CopyProgress]):
    """Delete a copy that its run no longer needs."""

    copy: FileName
