"""A main worker that freezes as it sends files or a state, and goes on after it was replaced."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from nodes.frameworks.messages import CommitState
from paramserver.scheduler.messages import AwaitPlan, Report
from paramserver.shard.reducer.messages import ReduceChunk, RestoreTotal
from tests.harness.simulation.scripts.worker import WorkerProcess

if TYPE_CHECKING:
    from tests.harness.simulation.scripts.run import ScriptRun

MAX_FREEZE = 12.0
"""The seconds after which the worker wakes up even without a new main worker."""
REVEALING = (AwaitPlan, Report, ReduceChunk, RestoreTotal)
"""The requests whose replies would tell the worker that it was evicted."""
NEWS_DELAY = 1.0
"""The seconds by which they are delayed after it has woken up."""
SLOW_DISK = 0.05
"""The most seconds per call of the driver's disk meanwhile, so that two commits overlap."""


class Deposition:
    """Freezes the main worker ``worker`` just before its next request of the scenario's kind."""

    def __init__(self, run: ScriptRun, worker: WorkerProcess) -> None:
        self._run = run
        self._worker = worker
        self._kind = run.scenario.deposed_before
        self._awaits_last_state = run.scenario.wakes_at_end
        self._has_frozen = False
        self._is_overtaken = asyncio.Event()
        self._may_hear = asyncio.Event()
        peer = worker.launched.peer
        assert peer is not None
        for pool in (peer.pool, peer.blob_pool):
            pool.request = partial(self._request, pool.request)  # type: ignore[method-assign]

    async def _request(
        self,
        send: Callable[..., Awaitable[Any]],
        address: str,
        message: object,
        *args: Any,
        **options: Any,
    ) -> Any:
        if isinstance(message, self._kind) and not self._has_frozen:
            self._has_frozen = True
            self._run.disturb(self._freeze())
            await self._is_overtaken.wait()
        elif isinstance(message, REVEALING) and self._has_frozen:
            await self._may_hear.wait()
        return await send(address, message, *args, **options)

    async def _freeze(self) -> None:
        run = self._run
        name = self._worker.name
        process = self._worker.launched.process
        run.cluster.record(f"fault: {name} freezes before {self._kind.__name__}")
        run.loop.freeze(process)
        for other in (run.cluster.host, *run.peers):
            run.cluster.fabric.cut(name, other.name)
        run.cluster.fabric.request_hooks.append(self._on_request)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._is_overtaken.wait(), MAX_FREEZE)
            run.events["deposed main workers"] += 1
        run.cluster.record(f"fault ended: {name} wakes up")
        self._is_overtaken.set()
        run.loop.thaw(process)
        run.cluster.host.process.disk = SLOW_DISK
        await asyncio.sleep(NEWS_DELAY)
        run.cluster.host.process.disk = run.cluster.disk
        self._may_hear.set()

    def _on_request(self, request: object) -> None:
        """Wake the worker when its replacement commits a state, which follows that worker's files."""
        if isinstance(request, CommitState) and (request.outcome or not self._awaits_last_state):
            self._is_overtaken.set()
