"""The requests that a script's workers send to their driver, and the replies.

They have the message kinds 244 to 247, 252 and 253. No message carries code: each worker reads the
script from its own file system.
"""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from paramserver.rpc import RequestMessage, message

MAX_LINES = 1000
MAX_LINE_CHARS = 1 << 16
MAX_TRACEBACK_CHARS = 1 << 15
MAX_DESCRIPTION_BYTES = 4 << 20
MAX_WEIGHTS_PER_FETCH = 1 << 20
MAX_BYTES_PER_FETCH = 4 << 20

Name = Annotated[str, Field(max_length=300)]
Text = Annotated[str, Field(max_length=MAX_LINE_CHARS)]


class Line(NamedTuple):
    """A line that a script has printed, without its line break."""

    stream: Literal["stdout", "stderr"]
    text: Text


class ScriptEnd(NamedTuple):
    """How a worker's script ended.

    Attributes:
        exit_code: The process's exit code. It is 0 if the code after the loop completed, and 2 for a
            mistake that would recur after a restart.
        error: What went wrong, in one line.
        traceback: The traceback of the exception that ended it, if any.
    """

    exit_code: Annotated[int, Field(ge=0, le=255)]
    error: Text = ""
    traceback: Annotated[str, Field(max_length=MAX_TRACEBACK_CHARS)] = ""


@message(245)
class ScriptDirective:
    """The driver's reply to `ReportScript`, which tells the worker what to do next.

    Attributes:
        run: The run's name.
        action: "wait" until further notice, "train", "finish" (fetch the final weights and run the
            code after the loop), or "exit".
        exit_code: The code with which the worker must exit, if the action is "exit".
        reason: Why the worker must exit, unless ``exit_code`` is 0.
        diloco: True if the script's own optimizer takes local steps. It is set only with the action
            "wait", which every worker receives first.
    """

    run: str
    action: Literal["wait", "train", "finish", "exit"]
    exit_code: int = 0
    reason: str = ""
    diloco: bool = False


@message(244)
class ReportScript(RequestMessage[ScriptDirective]):
    """A worker's periodic report to its driver.

    From the time that the script reaches its loop until the driver accepts it, the request's body holds
    the script's `Description` as JSON.

    Attributes:
        run: The run that the worker wants to join, or None for any run of a script.
        name: Its peer's name.
        incarnation: Its peer's incarnation.
        host: The name of its machine.
        address: Its peer's ``host:port``.
        first_line: The number of lines that the worker has sent before ``lines``. The driver uses it to
            skip the lines of a repeated report.
        lines: What the script has printed outside its loop.
        status: The incomplete last line, such as the progress bar of a download.
        end: How the script has ended, if it has.
    """

    run: Name | None
    name: Name
    incarnation: int
    host: Name
    address: Name
    first_line: Annotated[int, Field(ge=0)] = 0
    lines: Annotated[list[Line], Field(max_length=MAX_LINES)] = []  # noqa: RUF012
    status: Name = ""
    end: ScriptEnd | None = None


@message(247)
class FinalWeights:
    """Reply to `FetchFinalWeights`. The body is the float32 weights."""


@message(246)
class FetchFinalWeights(RequestMessage[FinalWeights]):
    """Read ``count`` elements of a finished run's weights, beginning at element ``start``."""

    start: Annotated[int, Field(ge=0)]
    count: Annotated[int, Field(gt=0, le=MAX_WEIGHTS_PER_FETCH)]


@message(253)
class ModelFilePart:
    """Reply to `FetchModelFile`. The body is the requested bytes.

    Attributes:
        path: The file's absolute path on the driver's machine.
        size: Its size in bytes.
        inode: Its inode number.
        modified: Its modification time in nanoseconds. A worker compares the size, the inode and this
            time to find out whether it sees the same file at that path.
    """

    path: Text
    size: Annotated[int, Field(gt=0)]
    inode: int
    modified: int


@message(252)
class FetchModelFile(RequestMessage[ModelFilePart]):
    """Read ``count`` bytes of a finished run's model file, beginning at byte ``start``.

    The worker that finishes the script needs this file for the rows of the sparse tables.
    """

    start: Annotated[int, Field(ge=0)]
    count: Annotated[int, Field(ge=0, le=MAX_BYTES_PER_FETCH)]
