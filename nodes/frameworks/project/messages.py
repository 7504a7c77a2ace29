"""The requests about a project's files that workers send to their driver."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from nodes.frameworks.messages import Name
from nodes.frameworks.project.manifest import MAX_DOCUMENT_BYTES
from paramserver.base import content_hash
from paramserver.files.messages import BlobDigest
from paramserver.rpc import Count, RequestMessage, message

PROJECT_STORE = "project"
"""The store of a project in the file service. A writer's path is its `MainWorkerTerm.key`."""
MAX_MISSING = 10_000
CUT_OFF = 0
SETUP_ATTEMPT = 0
"""The attempt in the `MainWorkerTerm` of a worker that has claimed the role before ``prepare``."""
Stage = Literal["running", "paused", "ended", "exited"]
"""The state of a main worker when it uploads files.

Its script is "running", is "paused" with all files flushed so that the role can move, or has "ended".
"exited" means that its process is gone too.
"""


class MainWorkerTerm(NamedTuple):
    """Identifies one period in which ``worker`` is the main worker, to fence its predecessors.

    ``generation`` is that of the scheduler's plan that gave it the role.
    """

    worker: Name
    attempt: Count
    generation: Count

    @property
    def key(self) -> str:
        """A name for the term that is safe in a path."""
        return content_hash(repr(tuple(self)).encode())[:16]


@message(7500)
class FileList:
    """Reply to `ListProject`: the size of the requested list, and the blobs to download for it.

    If ``pending`` is set, the list is not ready, and the worker must ask again. ``term`` is that of
    the current main worker.
    """

    size: Annotated[int, Field(ge=0, le=MAX_DOCUMENT_BYTES)]
    blobs: list[BlobDigest]
    pending: bool = False
    term: MainWorkerTerm | None = None


@message(7501)
class ListProject(RequestMessage[FileList]):
    """Ask the driver which files a worker must download into its working copy.

    Without ``term``, the reply refers to the `ProjectManifest`, which lists the project snapshot. A new
    main worker sets ``term`` to get the `FileChanges` that earlier main workers have made. That also
    fences those workers. ``host`` is the name of its machine.
    """

    term: MainWorkerTerm | None = None
    host: Annotated[str, Field(max_length=255)] = ""


@message(7502)
class FileReceipt:
    """The driver's reply to `ReturnFiles`.

    If either field is set, the worker must send that request again.

    Attributes:
        missing: Blobs that the worker must upload first.
        pending: True if the driver is still writing files.
    """

    missing: Annotated[list[BlobDigest], Field(max_length=MAX_MISSING)] = []  # noqa: RUF012
    pending: bool = False


@message(7503)
class ReturnFiles(RequestMessage[FileReceipt]):
    """Ask the driver to write the main worker's `FileChanges`, in the body, to the user's project.

    ``sequence`` counts these requests within one process, from 1. With `CUT_OFF`, the worker has
    failed, and its parent only names the ``unfinished`` files, whichever term is the current one.
    """

    term: MainWorkerTerm
    sequence: Count
    stage: Stage


@message(7505)
class ListShared(RequestMessage[FileList]):
    """Ask for the `FileChanges` that the main workers had made at the last barrier, if there are any.

    If ``at_barrier`` is set, that barrier is now.
    """

    at_barrier: bool
