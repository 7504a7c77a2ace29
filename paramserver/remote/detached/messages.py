"""Requests about the runs in ``cluster.storage``, which any shard with storage serves."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.checkpoint.messages import RunName
from paramserver.files.messages import MAX_BODY_SIZE, BlobDigest
from paramserver.rpc import RequestMessage, message

RUNS_STORE = "runs"
"""The store of the file service that has the stored runs.

The path ``RUN/TENURE`` has a tenure's parts, and ``RUN/FOLDER/NAME`` is a file of a checkpoint. A read
fails with `BlobUnavailable` if the run's driver has deleted the file.
"""
MAX_PART_BYTES = MAX_BODY_SIZE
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
    digest: BlobDigest
    size: Annotated[int, Field(gt=0, le=MAX_PART_BYTES)]


@message(8200)
class StoredStates:
    """The reply to any request in this module, with the run states that it read or wrote as JSON."""

    states: list[str] = []  # noqa: RUF012


@message(8202)
class SubmitRun(RequestMessage[StoredStates]):
    """Hand a run to the cluster. Idempotent.

    Attributes:
        run: The run's name.
        submission: The stored `FilePart` that contains the run's `Submission`.
    """

    run: RunName
    submission: FilePart


@message(8203)
class ReadStates(RequestMessage[StoredStates]):
    """Read the state of one run, or of the `MAX_LISTED_RUNS` most recent ones if ``run`` is None.

    If ``pin`` is not empty, a daemon keeps the state's files until this client uses that name again or
    has left. A shard ignores it.
    """

    run: RunName | None
    pin: Annotated[str, Field(max_length=32)] = ""


@message(8206)
class StopStoredRun(RequestMessage[StoredStates]):
    """Ask the run's current and future drivers to stop it gracefully."""

    run: RunName


@message(8208)
class DeleteStoredRun(RequestMessage[StoredStates]):
    """Delete the files of a run that has ended, or of an interrupted submission."""

    run: RunName
