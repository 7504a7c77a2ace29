"""The driver of a script's run."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

from paramserver.base import (
    cancel_and_wait,
)
from paramserver.config import ScriptRunSpec
from paramserver.errors import (
    Fenced,
    ParamserverError,
    SlicesLost,
    TryAgain,
)
from paramserver.scheduler import RunDocument
from paramserver.scheduler.messages import (
    MAX_REASON_CHARS,
    MAX_REASONS,
    Outcome,
    SetTurnedAway,
)
from paramserver.training.context import PeerContext, ask_scheduler
from paramserver.training.driver.base import BaseDriver, StateListener
from paramserver.training.driver.plan import ScriptPlan
from paramserver.training.driver.script_saver import ScriptSaver
from paramserver.training.result import Result


class ScriptDriver(BaseDriver):
    """Drives one attempt of a script's run; see `BaseDriver` for the arguments.

    The script's state is in its workers, which hand it to `commit_state` for each checkpoint. The run
    cannot outlive its driver, so no other driver ever continues the attempt.
    """

    plan: ScriptPlan
    _saver: ScriptSaver | None

    def __init__(
        self,
        plan: ScriptPlan,
        spec: ScriptRunSpec,
        peer: PeerContext,
        output: Path,
        listener: StateListener,
        poll_peers: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(plan, spec, peer, output, listener, poll_peers)
        self._commit: asyncio.Task[None] | None = None  # of the latest state
        self._committing = asyncio.Lock()
        self._position = (0, False)  # of the newest state; see `_advance_to`

    async def commit_state(
        self, file: Path, step: int, outcome: Outcome | None, stall: float
    ) -> None:
        """Commit the state that a script has saved after ``step`` steps as the run's next checkpoint.

        As with any periodic checkpoint, a failure of the storage is only logged and reported.

        Args:
            file: The state, with the name `STATE_FILE`. It must stay in place until the next call has
                returned or the attempt has ended.
            step: The number of steps that the script had taken.
            outcome: How the worker is about to end, if this state is its last.
            stall: The seconds for which training has paused to save it.

        Raises:
            TryAgain: The attempt has ended, or its scheduler is unreachable.
            Fenced: The attempt already has a later state.
            LockLost: Another driver has taken over the run's checkpoints.
        """
        async with self._committing:
            self._advance_to(step, outcome)
            ending = None
            if self._saver is not None and outcome in ("done", "stopped"):
                ending = await self._saver.fetch_ending(outcome, self._final_timeout)
            if self._saver is not None:
                self._saver.record_stall(stall)
                commit = self._commit = asyncio.create_task(self._saver.commit(file, step, ending))
                await asyncio.wait({commit})
                if not commit.cancelled():
                    return commit.result()
        raise TryAgain(f"attempt {self._spec.attempt} of run {self._spec.name} has ended")

    def _advance_to(self, step: int, outcome: Outcome | None) -> None:
        """Record where in the script a state was saved, or raise `Fenced` if the newest one is later.

        A source that was evicted may not know that yet. For example, it freezes with the state of step
        40, and sends that just after its successor has sent the final one. The model would be exported
        from the state that arrived last. The step alone does not order two states, because the code
        after the last loop may change the weights too.
        """
        position = (step, outcome in ("done", "lost"))
        if position < self._position:
            raise Fenced(f"run {self._spec.name} has a later state than this one of step {step}")
        self._position = position

    async def _drive(self, result: Result) -> None:
        saver = ScriptSaver(self.plan, self._spec, self._peer, self.output)
        self._saver = saver
        try:
            async with asyncio.TaskGroup() as group:
                try:
                    state = await self._follow(result, saver, group)
                except SlicesLost, TryAgain:
                    if saver.ending is None:
                        raise
                    state = saver.ending
                    result.update(state)
                    self._listener(state)
            async with self._committing:
                await self._finish(result, state, saver)
        finally:
            self._saver = None
            if self._commit is not None and not self._commit.done():
                await cancel_and_wait(self._commit)
            saver.close()

    async def _observe(self, result: Result, state: RunDocument, group: asyncio.TaskGroup) -> None:
        await super()._observe(result, state, group)
        # The listener adds to the result, but only what the scheduler knows gets into a checkpoint.
        first = list(result.turned_away.items())[:MAX_REASONS]
        workers = {name: reason[:MAX_REASON_CHARS] for name, reason in first}
        if workers != state["turned_away"]:
            with contextlib.suppress(ParamserverError):  # the next state causes another try
                request = SetTurnedAway(self._spec.name, workers)
                await ask_scheduler(self._peer, self._spec, request)

    def _check_tenure(self) -> None:
        # A commit raises `LockLost` if another driver has taken over the checkpoints.
        if self._commit is not None and self._commit.done():
            self._commit.result()
        super()._check_tenure()
