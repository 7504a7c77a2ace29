"""The requests that a script's workers send to their driver, and the replies.

The requests for the project's files are in `nodes.frameworks.project.messages`.
"""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from paramserver.rpc import Count, RequestMessage, message
from paramserver.scheduler.messages import Outcome, Rejection

MAX_LINES = 1000
MAX_LINE_CHARS = 1 << 16
MAX_TRACEBACK_CHARS = 1 << 15
MAX_DESCRIPTION_BYTES = 4 << 20
PIECE_BYTES = 4 << 20
"""The most bytes of a state file in one message."""
SETUP = -1
"""The `Line.step` of what a script prints until it has reached the place at which it joins the run."""

Name = Annotated[str, Field(max_length=300)]
Text = Annotated[str, Field(max_length=MAX_LINE_CHARS)]
Stream = Literal["stdout", "stderr"]
Token = Annotated[str, Field(pattern=r"^[0-9a-f]{16}-[0-9a-f]{16}$")]
"""The name of a worker's state file: a hash of the worker's name, and a random number."""


class Line(NamedTuple):
    """A line that a script has printed, without its line break.

    Attributes:
        stream: Where the script has printed it.
        text: The line.
        step: The number of steps that the script had taken, or `SETUP`.
        number: The number of lines that this worker had printed before with the same ``step``.
    """

    stream: Stream
    text: Text
    step: int = SETUP
    number: int = 0


class ScriptEnd(NamedTuple):
    """How a worker's script ended.

    Attributes:
        exit_code: The process's exit code. It is 0 if the script has completed, and 2 for a
            mistake that would recur after a restart.
        error: What went wrong, in one line.
        traceback: The traceback of the exception that ended it, if any.
    """

    exit_code: Annotated[int, Field(ge=0, le=255)]
    error: Text = ""
    traceback: Annotated[str, Field(max_length=MAX_TRACEBACK_CHARS)] = ""


@message(7000)
class ScriptSetup:
    """Reply to `FindScriptRun`: what a worker must know before it starts the script.

    Attributes:
        run: The run's name.
        settings: The run's `ScriptConfig`, as JSON.
        hash_seed: The ``PYTHONHASHSEED`` of all workers.
        states: The driver's folder for state files. Its name is random, so a worker that sees this path
            shares a file system with the driver.
    """

    run: Name
    settings: str
    hash_seed: Name
    states: Text


@message(7001)
class FindScriptRun(RequestMessage[ScriptSetup]):
    """Ask a driver for the `ScriptSetup` that a worker needs before it starts its script.

    The request fails if the driver's run is not called ``run``. With None, any name is accepted.
    """

    run: Name | None


@message(7002)
class ScriptDirective:
    """The driver's reply to `ReportScript`.

    Attributes:
        accepted: True once the driver has accepted the worker's description.
        end: If set, the worker must exit, with this exit code and error.
        grants_main: The answer to `ReportScript.claims_main`, or None if the worker must ask again.
    """

    accepted: bool = False
    end: ScriptEnd | None = None
    grants_main: bool | None = None


@message(7003)
class ReportScript(RequestMessage[ScriptDirective]):
    """A worker's periodic report to its driver, with its script's output and progress.

    From the time that the script calls ``prepare`` until the driver accepts it, the request's body
    holds the script's `Description` as JSON.

    Attributes:
        run: The run's name.
        name: The worker's name.
        incarnation: The worker's incarnation.
        main: True if it is the main worker.
        step: The number of steps that its script has taken, or `SETUP`.
        lines: What the script has printed since the last report.
        status: The incomplete last lines, such as progress bars.
        end: How the script has ended, if it has.
        last: True if the worker is about to exit.
        speaks: True if the user is to see its output: it is the main worker, or there is none.
        rejection: Set if the script may have failed only because it joined a run in progress. It says
            whether the worker tries again at the start of an epoch, or exits.
        claims_main: True if its script asks, before it joins, whether it will be the main worker.
    """

    run: Name
    name: Name
    incarnation: int
    main: bool = False
    step: int = SETUP
    lines: Annotated[list[Line], Field(max_length=MAX_LINES)] = []  # noqa: RUF012
    status: Text = ""
    end: ScriptEnd | None = None
    last: bool = False
    speaks: bool = False
    rejection: Rejection | None = None
    claims_main: bool = False


@message(7004)
class StatePiece:
    """The reply to each request about a state file. After `FetchState`, the body is the piece.

    Attributes:
        pending: True if the driver is still working on the request, which must be sent again.
        file: The name of the fetched file in `ScriptSetup.states`; empty if there is no state.
        size: The size of that file in bytes.
        step: The number of steps after which it was saved.
        checksum: The XXH3 hash of the body.
    """

    pending: bool = False
    file: Name = ""
    size: Count = 0
    step: Count = 0
    checksum: int = 0


@message(7005)
class PutState(RequestMessage[StatePiece]):
    """Write the body, whose XXH3 hash is ``checksum``, at byte ``offset`` of the driver's ``file``."""

    file: Token
    offset: Count
    checksum: int


@message(7006)
class PublishState(RequestMessage[StatePiece]):
    """Tell the driver that the state ``file`` is completely written, and has ``size`` bytes.

    The other fields are those of `SavedState`.
    """

    attempt: Count
    file: Token
    size: Count
    step: Count
    generation: Count | None
    checkpoint: bool
    outcome: Outcome | None


@message(7007)
class FetchState(RequestMessage[StatePiece]):
    """Ask the driver for ``count`` bytes of a state file, starting at ``offset``.

    `StateStore.fetch` describes ``generation``, which selects the file.
    """

    attempt: Count
    generation: Count | None
    offset: Count = 0
    count: Annotated[int, Field(ge=0, le=PIECE_BYTES)] = 0
