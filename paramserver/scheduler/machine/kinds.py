"""Selects the state machine for a run's kind. No other part of the scheduler asks for that kind.

As in etcd's Raft, whose nodes hold the step function of their role, a replica selects its machine once
and passes every event to it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.config import RunSpec, ScriptRunSpec, TableRunSpec
from paramserver.errors import ParamserverError
from paramserver.scheduler.machine.events import Event, Query
from paramserver.scheduler.machine.instructions import (
    Answer,
    Instruction,
    QueryResult,
    Reject,
    Respond,
    StatusChanged,
)
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.script import handlers as script_handlers
from paramserver.scheduler.machine.script import membership
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.script.saved import SavedScriptProgress
from paramserver.scheduler.machine.table import handlers as table_handlers
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.machine.table.saved import SavedTableProgress

StoredProgress = SavedTableProgress | SavedScriptProgress
"""The `SavedProgress` of a run of either kind."""


@dataclass(frozen=True, kw_only=True)
class Machine[S: RunSpec, R: BaseRun]:
    """The functions that make up the state machine of one kind of run.

    Attributes:
        new_run: Returns the state in which an attempt starts at the given time.
        read_progress: Validates the untrusted output of `BaseRun.progress`, or raises `BadCheckpoint`.
        dispatch: Applies an event and returns its reply, or raises the error that rejects it.
        settle: Tells the workers what follows from an event, also from a rejected one.
        query: Answers a request that changes nothing.
    """

    new_run: Callable[[S, float], R]
    read_progress: Callable[[Mapping[str, object], S], StoredProgress]
    dispatch: Callable[[R, Event, float], Answer | None]
    settle: Callable[[R, float], None]
    query: Callable[[R, Query], QueryResult]

    def handle(self, run: R, event: Event, now: float) -> list[Instruction]:
        """Apply one event to a run. This is deterministic and performs no I/O.

        Args:
            run: The state, which is modified in place.
            event: A request from a peer or an observation of the scheduler.
            now: Monotonic time in seconds.

        Returns:
            The instructions to execute, in order. A rejected event yields a `Reject` instruction.
        """
        run.commands += 1
        run.time = now
        revision = run.revision
        try:
            reply = self.dispatch(run, event, now)
            if reply is not None:
                run.instructions.append(Respond(reply))
        except ParamserverError as error:
            run.instructions.append(Reject(error))
        self.settle(run, now)
        if run.revision != revision:
            run.instructions.append(StatusChanged())
        instructions = run.instructions
        run.instructions = []
        return instructions


TABLE_MACHINE = Machine[TableRunSpec, TableRun](
    new_run=TableRun,
    read_progress=SavedTableProgress.from_dict,
    dispatch=table_handlers.dispatch,
    settle=table_handlers.settle,
    query=table_handlers.query,
)
SCRIPT_MACHINE = Machine[ScriptRunSpec, ScriptRun](
    new_run=ScriptRun,
    read_progress=SavedScriptProgress.parse,
    dispatch=script_handlers.dispatch,
    settle=membership.follow_workers,
    query=script_handlers.query,
)


def machine_for(spec: RunSpec) -> Machine[Any, Any]:
    """Return the state machine of the run `spec`."""
    return SCRIPT_MACHINE if isinstance(spec, ScriptRunSpec) else TABLE_MACHINE


def new_run(spec: RunSpec, now: float) -> BaseRun:
    """Return the state in which an attempt of the run `spec` starts at the time `now`."""
    run: BaseRun = machine_for(spec).new_run(spec, now)
    return run


def read_progress(state: Mapping[str, object], spec: RunSpec) -> StoredProgress:
    """Validate untrusted output of `BaseRun.progress` for resuming the run `spec`.

    Raises:
        BadCheckpoint: The state is corrupt, or belongs to a different run.
    """
    return machine_for(spec).read_progress(state, spec)
