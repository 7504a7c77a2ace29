"""The requests that a script's workers send to their driver and to each other, and the replies.

The requests for the project's files are in `nodes.frameworks.project.messages`.
"""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from nodes.frameworks.member.interface import StateKey
from paramserver.base import Stall
from paramserver.errors import ModelTooLarge
from paramserver.rpc import Count, RequestMessage, message
from paramserver.scheduler.messages import Outcome, Rejection

MAX_LINES = 1000
MAX_LINE_CHARS = 1 << 16
MAX_TRACEBACK_CHARS = 1 << 15
MAX_DESCRIPTION_BYTES = 4 << 20
MAX_STATE_BYTES = 1 << 42
MAX_HOLDERS = 3
"""The most workers from which a newcomer tries to fetch a state."""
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


class SizeLimit(NamedTuple):
    """The limits of a worker that has run out of memory. Each such worker offloads its partial sums.

    Attributes:
        worker: The worker's name.
        kind: Its `Description.kind`. The name may pass to another device, which has no limit.
        examples: The most examples that it computes at a time, if that is limited.
        step: The run's step in which it has last run out of memory.
        probe_examples: The most examples in a probe, if only that has failed to fit.
    """

    worker: Name
    kind: Text
    examples: Annotated[int, Field(gt=0)] | None
    step: Count
    probe_examples: Annotated[int, Field(gt=0)] | None = None


class ScriptEnd(NamedTuple):
    """How a worker's script ended.

    Attributes:
        exit_code: The process's exit code. It is 0 if the script has completed, and 2 for a
            mistake that would recur after a restart.
        error: What went wrong, in one line. Further lines may list the usual causes of a mistake.
        traceback: The traceback of the exception that ended it, if any.
        cause: The name of the error class that describes the failure, if the exit code says too little.
        is_quarantined: True if it has ended with `FaultyWorker`.
        size_limit: Set if the script has run out of memory, and starts again with this limit.
    """

    exit_code: Annotated[int, Field(ge=0, le=255)]
    error: Text = ""
    traceback: Annotated[str, Field(max_length=MAX_TRACEBACK_CHARS)] = ""
    cause: Name | None = None
    is_quarantined: bool = False
    size_limit: SizeLimit | None = None

    @property
    def is_out_of_memory(self) -> bool:
        """True if the script has run out of memory."""
        return self.cause == ModelTooLarge.__name__


@message(7000)
class ScriptSetup:
    """Reply to `FindScriptRun`: what a worker must know before it starts the script.

    Attributes:
        run: The run's name.
        settings: The run's `ScriptConfig`, as JSON.
        hash_seed: The ``PYTHONHASHSEED`` of all workers.
        states: The driver's folder for state files. Its name is random, so a worker that sees this path
            shares a file system with the driver. A worker writes there, so no other kind of name is
            accepted: a file in ``~/.bashrc.d``, for example, would be executed.
    """

    run: Name
    settings: str
    hash_seed: Name
    states: Annotated[Text, Field(pattern=r"/\.states-[0-9a-f]{16}$")]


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
        size_limits: The latest limit of each worker that has run out of memory.
        is_done: True if the run has succeeded.
        restart_reason: If set, the worker must start its script again.
        stalled_step: The last step in which a worker has seemed to hang, or `SETUP`.
    """

    accepted: bool = False
    end: ScriptEnd | None = None
    grants_main: bool | None = None
    size_limits: list[SizeLimit] = []  # noqa: RUF012
    is_done: bool = False
    restart_reason: Text | None = None
    stalled_step: int = SETUP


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
        shows_output: True if the user is to see its output: it is the main worker, or there is none.
        rejection: Set if the script may have failed only because it joined a run in progress. It says
            whether the worker tries again at the start of an epoch, or exits.
        claims_main: True if its script asks, before it joins, whether it will be the main worker.
        has_started: True once it has the project's files, and runs the script.
        stall: Set if its script has not called the run for ``cluster.timeout``.
        is_in_main_code: True if its script has read ``is_main`` since its last call of the run.
        attempt: The attempt of the run that it has joined, or 0 before that.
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
    shows_output: bool = False
    rejection: Rejection | None = None
    claims_main: bool = False
    has_started: bool = False
    stall: Stall | None = None
    is_in_main_code: bool = False
    attempt: int = 0


class StateInfo(NamedTuple):
    """Identifies a state file. All copies with this ``name`` have the same bytes.

    Attributes:
        name: The name of the original file, which is never used again.
        size: Its size in bytes.
        step: The number of steps after which it was saved.
    """

    name: Token
    size: Annotated[int, Field(ge=0, le=MAX_STATE_BYTES)]
    step: Count


class StateHolder(NamedTuple):
    """A worker that has a state or is fetching it, and the ``host:port`` at which it listens."""

    name: Name
    address: Name

    @property
    def host(self) -> str:
        """The host in the address."""
        return self.address.rpartition(":")[0]


@message(7100)
class StateStatus:
    """The driver's reply to the requests of a state's source.

    Attributes:
        is_wanted: True if the source must upload the state.
        is_pending: True if the driver is still working on the request, which must be sent again.
    """

    is_wanted: bool = False
    is_pending: bool = False


@message(7101)
class RegisterState(RequestMessage[StateStatus]):
    """Tell the driver that ``source`` has saved a state, and begin the lease of that state.

    Other workers find the state by its ``key``, which is None for a checkpoint.
    """

    attempt: Count
    state: StateInfo
    key: StateKey | None
    source: StateHolder


@message(7102)
class RenewState(RequestMessage[StateStatus]):
    """Renew the lease of a state. This long poll returns early when the state becomes wanted.

    Attributes:
        name: The state's name.
        is_wanted: True if the source does not need to be told that the state is wanted.
        progress: A count that grows while its upload makes progress.
    """

    name: Token
    is_wanted: bool = False
    progress: int = 0


@message(7103)
class ReleaseState(RequestMessage[StateStatus]):
    """End the lease of a state, so that the driver deletes its copy."""

    name: Token


@message(7105)
class CommitState(RequestMessage[StateStatus]):
    """Ask the driver to commit a state that it has as a checkpoint; see `SavedState`."""

    attempt: Count
    name: Token
    outcome: Outcome | None
    stall: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0


@message(7106)
class StateLocation:
    """Reply to `FindState`.

    Attributes:
        state: The state, or None if the attempt starts at the script's top.
        holders: The workers to read it from, the best one first. The driver is the last resort.
        is_pending: True if the driver is still loading the state, so the request must be sent again.
    """

    state: StateInfo | None = None
    holders: Annotated[list[StateHolder], Field(max_length=MAX_HOLDERS)] = []  # noqa: RUF012
    is_pending: bool = False


@message(7107)
class FindState(RequestMessage[StateLocation]):
    """Ask the driver where a state is, which ``newcomer`` will also serve to those that ask later.

    `StateStore.fetch` describes ``key``.
    """

    attempt: Count
    key: StateKey | None
    newcomer: StateHolder
