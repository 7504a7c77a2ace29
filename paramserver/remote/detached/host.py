"""Lets a shard host detached runs, whose files are kept in ``cluster.storage``.

The shard answers clients' requests about these runs, and starts a driver process for each unfinished
run that has no driver.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine

from paramserver.base import POLL_INTERVAL, REJOIN_GRACE, Wakeup
from paramserver.checkpoint import Directory, StorageCalls
from paramserver.errors import (
    InvalidDocument,
    LockLost,
    ParamserverError,
)
from paramserver.remote.detached.service import StoredRunService
from paramserver.remote.detached.stored import (
    Claim,
    RunState,
    StoredRun,
    open_runs,
)
from paramserver.training import PeerContext, discard, is_member, read_submitted

log = logging.getLogger(__name__)


MAX_DRIVERS = 8
"""The most drivers that one shard runs at a time. Further runs wait until a driver has ended."""
MAX_FAILURES = 5
"""A run fails once this many drivers in a row have crashed or given up without a new checkpoint."""
SCAN_INTERVAL = 30.0
"""Seconds between two scans of the storage while the cluster's members do not change."""

StartDriver = Callable[[RunState, asyncio.Event], Coroutine[None, None, str | None]]
"""A function that runs the driver of a tenure, and returns the reason if the driver crashed.

Once the event is set, the driver must save its run and exit; see `StoredDriver.hand_over`.
"""


def state_for_driver(state: RunState, host: str, has_failed: bool, crash: str | None) -> RunState:
    """Return the state with which a driver starts on ``host``, or with which the run fails instead.

    ``has_failed`` is True if that host's last driver crashed, for the reason ``crash``, or gave up.
    """
    state = state.updated(host=host, needs_driver=False, waits_for=RunState.DRIVER_START)
    if has_failed:
        state = state.updated(failures=state.failures + 1, error=crash or state.error)
    if state.failures < MAX_FAILURES:
        return state
    error = f"{MAX_FAILURES} drivers failed in a row; the last: {state.error}"
    log.warning("run %s failed: %s", state.run, error)
    return state.updated(
        status="failed", exit_code=1, cause=ParamserverError.__name__, error=error, waits_for=None
    )


class DriverHost:
    """Serves the runs in a cluster's storage, and starts their drivers.

    Every shard with storage has a `DriverHost`. If a run's driver has left the cluster, all of them try
    to claim the run's next tenure, which is the right to drive it. The storage accepts only one claim;
    see `paramserver.remote.detached.stored`.

    Args:
        peer: The shard's running peer.
        storage: Its ``cluster.storage``.
        start: Runs a driver.
    """

    def __init__(self, peer: PeerContext, storage: Directory, start: StartDriver) -> None:
        self._peer = peer
        self._storage = storage
        self._start = start
        self._calls = StorageCalls(storage, peer.config.cluster.recovery_timeout)
        self._group = asyncio.TaskGroup()
        self._drivers: dict[str, asyncio.Task[None]] = {}
        self._exits: dict[str, str | None] = {}  # by run: how this shard's last driver ended
        self._ownerless: dict[tuple[str, int], float] = {}  # by run and tenure: since when
        self._errors: set[str] = set()
        self._leaving = asyncio.Event()
        self._wakeup = Wakeup(is_set=True)
        self._service = StoredRunService(
            storage, peer.config.cluster.recovery_timeout, self._wakeup.set, self._is_live
        )
        peer.handlers.update(self._service.serve(peer.files))

    async def run(self) -> None:
        """Start a driver for each detached run that needs one, until cancelled.

        Cancellation also terminates the drivers that were started.
        """
        unsubscribe = self._peer.coordinator.changes.subscribe(self._wakeup.set)
        try:
            async with self._group:
                while True:
                    soon = self._ownerless or self._errors
                    await self._wakeup.wait(POLL_INTERVAL if soon else SCAN_INTERVAL)
                    await self._scan()
        finally:
            unsubscribe()
            self._calls.close()
            self._service.close()

    async def hand_over(self) -> None:
        """Before this shard exits, have its drivers save their runs, and wait until they have ended.

        Only a driver can write a run's checkpoint, and it dies with its shard. Other shards may still
        hold the weights, but nothing says that they stay until a successor has started.

        For example, A is drained and drives a run whose slices are on B. Both get SIGTERM. A has
        nothing to hand off. If it exited at once, B would stop the run, find no driver to save it, and
        exit too. The run would go back to its last periodic checkpoint.
        """
        self._leaving.set()
        if self._drivers:
            log.info("waiting for the checkpoints of %s", ", ".join(self._drivers))
            timeout = self._peer.config.cluster.recovery_timeout
            await asyncio.wait(self._drivers.values(), timeout=timeout)
        for name in self._drivers:
            log.warning("shutting down although run %s may not be saved", name)

    async def _scan(self) -> None:
        before = self._ownerless
        self._ownerless = {}
        errors: set[str] = set()
        try:
            names = await self._calls.run(open_runs, self._storage)
            self._exits = {name: self._exits[name] for name in names if name in self._exits}
        except ParamserverError as error:
            names = []
            errors = {str(error)}
        for name in names:
            try:
                await self._check(StoredRun(self._storage, name), before)
            except LockLost:
                self._wakeup.set()
            except ParamserverError as error:
                errors.add(str(error))
        for text in sorted(errors - self._errors):
            log.warning("cannot check the detached runs, retrying: %s", text)
        self._errors = errors

    async def _check(self, run: StoredRun, ownerless: dict[tuple[str, int], float]) -> None:
        """Clean up after a detached run that has ended, or start a driver if the run has none."""
        peer = self._peer
        call = self._calls.run
        if run.name in self._drivers:
            return None
        state = await call(run.state)
        tenure, claim = await call(run.latest_tenure)  # second, so that a takeover is never missed
        if state is None and (await call(run.checkpoints.listing)).checkpoints:
            raise InvalidDocument(f"run {run.name} has checkpoints, but its state is missing")
        if state is None or (state.ended and state.tenure == tenure):
            self._exits.pop(run.name, None)
            records = peer.coordinator.records
            document, spec = await read_submitted(records, run.name)
            # The run is still in the cluster if its driver did not live to withdraw it.
            if document is not None and spec is not None and 0 < spec.tenure <= tenure:
                await discard(records, document, spec, f"run {run.name} has ended")
            return await call(run.close, tenure)
        coordinator = peer.coordinator
        now = asyncio.get_running_loop().time()
        mine = claim.owner == peer.me
        if not mine and is_member(coordinator, claim.owner):
            return None
        since = self._ownerless[run.name, tenure] = ownerless.get((run.name, tenure), now)
        # An owner whose session has expired may be about to register again. A shard needs no longer
        # for that with a longer session timeout, which would only delay a restarted cluster twice.
        grace = peer.config.cluster.session_timeout
        if claim.owner is not None:
            grace = min(grace, REJOIN_GRACE)
        # A tenure without an owner and a state: a shard is submitting or deleting the run right now.
        if not mine and (claim.owner is not None or state.tenure < tenure) and now - since < grace:
            return None
        own = coordinator.members.own_info
        able = coordinator.state == "connected" and coordinator.quiesced and own and not own.leaving
        # After a restart of the coordinator, the run may go on with shards that are not back yet.
        is_known = peer.view.map.founded or peer.view.map.restored is not None
        if able and is_known and len(self._drivers) < MAX_DRIVERS and not self._leaving.is_set():
            await self._take_over(run, tenure + 1)
        return None

    async def _take_over(self, run: StoredRun, tenure: int) -> None:
        me = self._peer.me
        call = self._calls.run
        state = await call(run.claim, tenure, Claim(owner=me))
        if state is not None and not state.ended:
            has_failed = run.name in self._exits
            state = state_for_driver(state, me.name, has_failed, self._exits.pop(run.name, None))
        if state is not None:
            await call(run.write_state, state)
        if state is None or state.ended:
            self._wakeup.set()
            return
        log.info("driving run %s in tenure %d", run.name, tenure)
        self._drivers[run.name] = self._group.create_task(self._drive(state))

    async def _drive(self, state: RunState) -> None:
        crash = await self._start(state, self._leaving)
        self._exits[state.run] = crash
        if crash is not None and not self._leaving.is_set():
            log.warning("the driver of run %s failed: %s", state.run, crash)
        del self._drivers[state.run]
        self._wakeup.set()

    def _is_live(self, run: str) -> bool:
        cluster_map = self._peer.view.map
        return run in cluster_map.runs or cluster_map.queued(run) is not None
