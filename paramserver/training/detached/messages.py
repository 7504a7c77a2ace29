"""Requests about the runs in ``cluster.storage``, which any shard with storage serves."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.checkpoint.messages import FileName, RunName
from paramserver.cluster.messages import Folder
from paramserver.rpc import Count, RequestMessage, message

MAX_PART_BYTES = 64 << 20
MAX_ADOPTED_PARTS = 32
MAX_LISTED_RUNS = 200

Tenure = Annotated[int, Field(ge=0, le=1 << 30)]


class FilePart(NamedTuple):
    """An immutable piece of a run's file.

    Attributes:
        tenure: The tenure of the driver that wrote it; 0 for an input from the submitter.
        digest: Its content hash.
        size: Its size in bytes.
    """

    tenure: Tenure
    digest: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    size: Annotated[int, Field(gt=0, le=MAX_PART_BYTES)]


@message(5200)
class StoredStates:
    """The reply to any request in this module, with the run states that it read or wrote as JSON."""

    states: list[str] = []  # noqa: RUF012
    missing: list[FilePart] = []  # noqa: RUF012


@message(5201)
class PutInput(RequestMessage[StoredStates]):
    """Store the request's body as one piece of an input file, before its run is submitted."""

    run: RunName
    part: FilePart


@message(5215)
class AdoptInputs(RequestMessage[StoredStates]):
    """Take pieces of input files from the host's cache. The reply lists those that are ``missing``."""

    run: RunName
    parts: Annotated[list[FilePart], Field(max_length=MAX_ADOPTED_PARTS)]


@message(5202)
class SubmitRun(RequestMessage[StoredStates]):
    """Hand a run to the cluster. Idempotent.

    Attributes:
        run: The run's name.
        submission: The stored `FilePart` that contains the run's `Submission`.
    """

    run: RunName
    submission: FilePart


@message(5203)
class ReadStates(RequestMessage[StoredStates]):
    """Read the state of one run, or of the `MAX_LISTED_RUNS` most recent ones if ``run`` is None.

    If ``pin`` is not empty, a daemon keeps the state's files until this client uses that name again or
    has left. A shard ignores it.
    """

    run: RunName | None
    pin: Annotated[str, Field(max_length=32)] = ""


@message(5204)
class ReadPart(RequestMessage[StoredStates]):
    """Read one piece (a `FilePart`) of a detached run's file. The reply's body is its content.

    The request fails with `BlobUnavailable` if the run's driver has replaced the part.
    """

    run: RunName
    part: FilePart


@message(5205)
class ReadCheckpointFile(RequestMessage[StoredStates]):
    """Read ``size`` bytes at ``offset`` from a file of a run's checkpoint, as the reply's body.

    The request fails with `BlobUnavailable` if the run's driver has deleted the checkpoint.
    """

    run: RunName
    folder: Folder
    name: FileName
    offset: Count
    size: Annotated[int, Field(gt=0, le=MAX_PART_BYTES)]


@message(5206)
class StopStoredRun(RequestMessage[StoredStates]):
    """Ask the run's current and future drivers to stop it gracefully."""

    run: RunName


@message(5207)
class ReadTail(RequestMessage[StoredStates]):
    """Like `ReadPart`, but from ``offset`` on, and without waiting behind the transfer of a model."""

    control = True

    run: RunName
    part: FilePart
    offset: Count


@message(5208)
class DeleteStoredRun(RequestMessage[StoredStates]):
    """Delete the files of a run that has ended, or of an interrupted submission."""

    run: RunName
