"""The worker role of a peer: open the device, then work for the run that it is allotted to."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import partial

from paramserver.base import (
    POLL_INTERVAL,
    Backoff,
    Notifier,
    PeerId,
    SerialExecutor,
    cancel_and_wait,
    echo,
    in_background,
    new_identity,
)
from paramserver.cluster import RunEntry
from paramserver.config import RECIPE_TASK, RunSpec, TableRunSpec, WorkerScope
from paramserver.errors import Banned, ParamserverError, StoreError, TryAgain
from paramserver.training import (
    Backend,
    BlobClient,
    Compute,
    PeerContext,
    run_router,
    wait_for_primaries,
)
from paramserver.worker.loop import RunWorker
from paramserver.worker.reporter import Reporter
from paramserver.worker.table import WorkerTable
from paramserver_kernels.errors import DeviceError, KernelError

log = logging.getLogger(__name__)

OPEN_BEFORE_JOINING = 5.0
"""Seconds that a peer waits for its device before it joins the cluster anyway.

A bad device setting fails within this time, before other peers have seen this one. A slow kernel
compiler takes longer, and the run should know that a worker is on its way.
"""


@dataclass(slots=True)
class _Participation:
    """What a worker remembers about an attempt of a run, which it may join several times.

    Attributes:
        joined: True once the worker has tried to join. The run accepts each incarnation only once.
        over: True once the run has finished, or this worker has declined it.
        declined: True if this worker failed at the run or was banned from it.
    """

    joined: bool = False
    over: bool = False
    declined: bool = False

    def next_identity(self, peer: PeerId) -> PeerId:
        """Return the identity under which the worker joins the run.

        The first join uses the peer's own identity. Each later join uses a new incarnation.
        """
        again = self.joined
        self.joined = True
        return new_identity(peer.name) if again else peer


class WorkerRole:
    """Trains on the cluster's runs, one at a time; implements `paramserver.training.context.Role`.

    Args:
        backend: The device and the kind of model that this worker computes with.
        task: The `TableRunSpec.task` of the runs that ``backend`` can compute for.
        run: The name of the only run to work for; None for any run of that task.
        exit_on_failure: True if a launcher replaces this worker when a run bans it or a computation
            raises an exception. Otherwise it stays for other runs, unless it is pinned to ``run``.
    """

    name = "worker"

    def __init__(
        self,
        backend: Backend,
        task: str = RECIPE_TASK,
        run: str | None = None,
        *,
        exit_on_failure: bool = False,
    ) -> None:
        self.scope = WorkerScope(task, run)
        self._backend = backend
        self._thread = SerialExecutor("compute")
        self._opening: asyncio.Future[None]
        self._worker: RunWorker | None = None
        self._idle = Notifier()
        self._leaving = False
        self._is_launched = exit_on_failure
        self._exit_on_failure = exit_on_failure or run is not None
        self._history: dict[tuple[str, int], _Participation] = {}  # by active run and attempt

    @property
    def device(self) -> str:
        """The device's display name."""
        return self._backend.device

    async def prepare(self) -> None:
        """Start opening the device, and wait for it for up to `OPEN_BEFORE_JOINING` seconds."""
        self._opening = asyncio.get_running_loop().run_in_executor(self._thread, self._backend.open)
        await asyncio.wait({self._opening}, timeout=OPEN_BEFORE_JOINING)
        if self._opening.done():
            self._opening.result()

    async def leave(self, seconds: float) -> None:
        """Finish the current step and leave the run, waiting at most ``seconds``.

        Returns early if the scheduler is unreachable; other workers then repeat the step.
        """
        self._leaving = True
        await self._finish_step(seconds)

    async def _finish_step(
        self, seconds: float, has_ended: Callable[[], bool] = lambda: False
    ) -> None:
        """Ask the training loop to leave its run after the current step, and wait up to ``seconds``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        if self._worker is not None:
            self._worker.leave()
        while not await self._idle.until(
            lambda: self._worker is None or has_ended(), POLL_INTERVAL
        ):
            if self._worker is not None and self._worker.scheduler_unreachable:
                log.warning("leaving in the middle of a step: the scheduler is unreachable")
                return
            if loop.time() > deadline:
                log.warning("leaving in the middle of a step: it takes over %g s", seconds)
                return

    async def run(self, peer: PeerContext) -> None:
        """Work on one run after another until cancelled.

        An error in a run only ends this worker's part in that run.

        Raises:
            Banned: This worker was banned from a run, and has no reason to keep running, because it is
                not a shard and cannot work for other runs.
            KernelError: The device could not be opened, or has failed.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._work_on_runs(peer))
                await self._opening
        finally:
            self._thread.shutdown(wait=False, cancel_futures=True)

    def _allotted(self, peer: PeerContext) -> RunEntry | None:
        """Return the run that the cluster map allots to this worker, or None.

        A run that has finished, or that this worker has declined, does not count.
        """
        run = peer.view.map.run_for(peer.me.name, self.scope)
        past = self._history.get((run.name, run.attempt)) if run is not None else None
        return None if past is not None and past.over else run

    async def _work_on_runs(self, peer: PeerContext) -> None:
        def forget_ended_runs() -> None:
            self._history = {k: v for k, v in self._history.items() if peer.view.map.has_run(*k)}

        unsubscribe = peer.view.changes.subscribe(forget_ended_runs)
        try:
            while not self._leaving:
                await self._publish(peer)
                if (run := self._allotted(peer)) is not None:
                    await self._work_while_allotted(peer, run)
                else:
                    await peer.view.changes.until(lambda: bool(self._allotted(peer)), POLL_INTERVAL)
        finally:
            unsubscribe()

    async def _publish(self, peer: PeerContext) -> None:
        """Tell the leader which runs this worker can work on, by updating its membership record.

        The record names the task or run that the worker is limited to, and the runs that it has
        declined.
        """
        members = peer.coordinator.members
        task, run = self.scope
        if members.own_info is None:
            return
        declined = tuple(key for key, past in self._history.items() if past.declined)
        info = replace(members.own_info, task=task, run=run, declined=declined)
        if info != members.own_info:
            with contextlib.suppress(StoreError):  # the membership task repeats the write
                await members.register(info)

    async def _work_while_allotted(self, peer: PeerContext, run: RunEntry) -> None:
        """Work on a run until it ends or this worker is allotted to another.

        Raises:
            Banned: See `run`.
        """

        def is_moved() -> bool:
            if self.scope.run is not None:  # a pinned worker has no other run to move to
                return not peer.view.map.has_run(run.name, run.attempt)
            allotted = peer.view.map.run_for(peer.me.name, self.scope)
            return allotted is None or (allotted.name, allotted.attempt) != (run.name, run.attempt)

        async def wait_until_moved() -> None:
            while not await peer.view.changes.until(is_moved, POLL_INTERVAL):
                pass

        past = self._history.setdefault((run.name, run.attempt), _Participation())
        if (spec := await peer.runs.spec_as(run, TableRunSpec)) is None:
            # The run has ended, or its driver is about to submit a lost configuration again.
            await peer.view.changes.until(is_moved, POLL_INTERVAL)
            return
        moved = asyncio.create_task(wait_until_moved())
        working = asyncio.create_task(self._work(peer, spec, past, moved.done))
        try:
            await asyncio.wait({working, moved}, return_when=asyncio.FIRST_COMPLETED)
            if self._worker is not None and peer.view.map.has_run(run.name, run.attempt):
                log.info(
                    "leaving run %s after this step: it is paused, or another run needs a worker",
                    run.name,
                )
                await self._hand_over(peer, spec)
            if working.done():
                working.result()
        except ParamserverError as error:
            past.over = past.declined = True
            if isinstance(error, Banned) and self._exit_on_failure and "shard" not in peer.roles:
                raise
            log.error("stopped computing for run %s: %s", run.name, error)
        finally:
            await cancel_and_wait(working, moved)
            # An eviction may arrive together with the cancellation. It no longer matters, but asyncio
            # would log a traceback if nobody retrieved it.
            with contextlib.suppress(asyncio.CancelledError, ParamserverError):
                working.result()

    async def _hand_over(self, peer: PeerContext, spec: TableRunSpec) -> None:
        """Leave the run ``spec`` after the current step, because this worker is moving to another run.

        Meanwhile, heartbeats tell the next run's scheduler to wait for this worker.
        """

        async def announce() -> None:
            with contextlib.suppress(ParamserverError):  # joining that run deals with its errors
                run = self._allotted(peer)
                if run is not None:
                    following = await peer.runs.spec(run)
                    if following is not None:
                        reporter = self._reporter(peer.me, peer, following, "")
                        reporter.activity = f"finishing a step of run {spec.name}"
                        await reporter.send_heartbeats()

        def has_ended() -> bool:
            return not peer.view.map.has_run(spec.name, spec.attempt)

        async with in_background(announce()):
            await self._finish_step(spec.recovery_timeout, has_ended)

    async def _work(
        self,
        peer: PeerContext,
        spec: TableRunSpec,
        past: _Participation,
        is_moved: Callable[[], bool],
    ) -> None:
        """Work on one run until it finishes or this worker has left it.

        A live worker that was evicted, or that lost contact with the scheduler, rejoins as a new
        incarnation, once it can connect to the run's primaries. It backs off exponentially while its
        incarnations complete no work.

        Raises:
            Banned: It was evicted for a fault of its own.
        """
        async with _blob_client(peer, spec) as blobs:
            try:
                built = await self._build(peer, spec, blobs)
            except TryAgain:  # the driver may be overloaded, so the caller starts over
                past.joined = True
                await asyncio.sleep(spec.timeout)
                return
            if built is None:
                past.over = past.declined = True
                return
            compute, fingerprint = built
            # The delays are 0, 1, 3, 7, ... timeouts, up to half the time for which a run waits for
            # a worker. A longer delay would fail a run whose workers were all evicted.
            backoff = Backoff(spec.timeout, spec.timeout + spec.recovery_timeout / 2)
            while not self._leaving and not is_moved():
                me = past.next_identity(peer.me)
                reporter = self._reporter(me, peer, spec, fingerprint)
                table = WorkerTable(run_router(peer, spec), me, reporter.host)
                try:
                    status = await self._train(
                        RunWorker(spec, reporter, table, compute, self._thread, blobs, peer.shard)
                    )
                    log.debug("run %s is over: %s", spec.name, status)
                    past.over = status != "left"
                    return
                except Banned:
                    raise
                except TryAgain as error:
                    if reporter.has_reported_work:
                        backoff.reset()
                    delay = 0 if reporter.has_reported_work else backoff.next() - spec.timeout
                    log.warning("%s: rejoining in %g s", error, delay)
                    await self._release_buffers(spec, compute)
                except Exception as error:
                    broken = isinstance(error, DeviceError) and bool(error.reason)
                    if isinstance(error, ParamserverError) or broken or self._exit_on_failure:
                        raise
                    past.over = past.declined = True
                    await _decline(spec, reporter, error)
                    return
                await asyncio.sleep(delay)
                await wait_for_primaries(peer, spec, lambda: self._leaving or is_moved())

    async def _release_buffers(self, spec: TableRunSpec, compute: Compute) -> None:
        """Wait for the compute thread after an eviction, and free its buffers.

        Only a new process cures a hung device, so a launched worker exits. It waits a little first,
        because a run that is stopping may need this peer's slices for its last checkpoint.

        Raises:
            Banned: The device hangs, and no launcher would replace this process.
        """
        left = spec.progress_timeout - self._thread.watchdog.seconds
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(max(left, spec.recovery_timeout / 2)):
                await loop.run_in_executor(self._thread, compute.release_buffers)
        except TimeoutError:
            problem = "its device has made no progress for cluster.progress_timeout"
            if self._is_launched:
                echo(f"paramserver: {problem}")
                os._exit(TryAgain.exit_code)  # a normal exit would wait for the thread
            raise Banned(f"{problem}: restart this worker") from None

    async def _build(
        self, peer: PeerContext, spec: TableRunSpec, blobs: BlobClient
    ) -> tuple[Compute, str] | None:
        """Load a run's data and build its model, while heartbeats tell the scheduler the progress.

        The result is the `Compute` and the data's fingerprint, or None if this worker cannot train the
        run.

        Raises:
            TryAgain: The download of the data has stalled. The scheduler has been told.
        """
        loop = asyncio.get_running_loop()
        reporter = self._reporter(peer.me, peer, spec, "")
        reporter.activity = "starting" if self._opening.done() else "compiling kernels"
        heartbeats = asyncio.create_task(reporter.send_heartbeats())
        try:
            await asyncio.shield(self._opening)
            return await loop.run_in_executor(
                self._thread, self._backend.build, spec, reporter.set_activity, blobs
            )
        except Exception as error:  # a run's recipe is untrusted input and must not end this peer
            if self._opening.exception() is not error:  # `run` raises the error of the device
                await _decline(spec, reporter, error)
            if isinstance(error, TryAgain):
                raise
            return None
        finally:
            await cancel_and_wait(heartbeats)

    def _reporter(self, me: PeerId, peer: PeerContext, spec: RunSpec, fingerprint: str) -> Reporter:
        address = partial(peer.runs.address, spec.name)
        kind = self._backend.kind
        host = peer.address.rpartition(":")[0]
        return Reporter(spec, me, self.device, kind, fingerprint, peer.pool, address, host)

    async def _train(self, worker: RunWorker) -> str:
        """Run a worker's training loop, and return the run's final status, or "left" if it left."""
        self._worker = worker
        try:
            return (await worker.run()).status
        finally:
            self._worker = None
            self._idle.notify()


async def _decline(spec: TableRunSpec, reporter: Reporter, error: Exception) -> None:
    """Log why this worker cannot work on a run, and tell its scheduler."""
    traceback = None if isinstance(error, ParamserverError | KernelError) else error
    log.error("cannot work on run %s: %s", spec.name, error, exc_info=traceback)
    await reporter.decline(error)


@contextlib.asynccontextmanager
async def _blob_client(peer: PeerContext, spec: TableRunSpec) -> AsyncIterator[BlobClient]:
    """Yield the client of a run's blobs; its downloads fail once the context is left."""

    def driver() -> str | None:
        member = peer.coordinator.members.current.get(spec.driver[0]) if spec.driver else None
        return member.address if member is not None else None

    client = BlobClient(spec, peer.blob_pool, driver, lambda: peer.runs.address(spec.name))
    try:
        yield client
    finally:
        await client.close()
