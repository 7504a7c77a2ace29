"""The worker role of a peer: open the device, then join each run that the cluster starts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

from paramserver.base.identity import PeerId
from paramserver.base.timing import POLL_INTERVAL
from paramserver.base.waiting import Notifier, cancel_and_wait
from paramserver.blobs.client import BlobClient
from paramserver.client.table import TableClient
from paramserver.errors import Banned, ParamserverError, TryAgain
from paramserver.peer.role import RoleHost
from paramserver.spec.run import RECIPE_TASK, RunSpec, WorkerScope
from paramserver.training.task import Backend, Compute
from paramserver.training.worker.loop import RunWorker
from paramserver.training.worker.reporter import Reporter
from paramserver_kernels.errors import KernelError

log = logging.getLogger(__name__)

OPEN_BEFORE_JOINING = 5.0
"""Seconds that a peer waits for its device before it joins the cluster anyway.

A bad device setting fails within this time, before other peers have seen this one. A slow kernel
compiler takes longer, and the run should know that a worker is on its way.
"""
MAX_BACKOFF_EXPONENT = 15


class WorkerRole:
    """Trains on the cluster's runs, one at a time; implements `paramserver.peer.role.Role`.

    Args:
        backend: The device and the kind of model that this worker computes with.
        task: The `RunSpec.task` of the runs that ``backend`` can compute for.
        run: The name of the only run to work for; None for any run of that task.
    """

    name = "worker"

    def __init__(self, backend: Backend, task: str = RECIPE_TASK, run: str | None = None) -> None:
        self.scope = WorkerScope(task, run)
        self._backend = backend
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="compute")
        self._opening: asyncio.Future[None]
        self._worker: RunWorker | None = None
        self._idle = Notifier()
        self._leaving = False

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
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        if self._worker is not None:
            self._worker.leave()
        while not await self._idle.until(lambda: self._worker is None, POLL_INTERVAL):
            if self._worker is not None and self._worker.scheduler_unreachable:
                log.warning("leaving in the middle of a step: the scheduler is unreachable")
                return
            if loop.time() > deadline:
                log.warning("leaving in the middle of a step: it takes over %g s", seconds)
                return

    async def run(self, peer: RoleHost) -> None:
        """Work on one run after another until cancelled.

        An error in a run only ends this worker's part in that run.

        Raises:
            Banned: This worker was banned from a run and has no shard role to keep serving.
            KernelError: The device could not be opened.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._work_on_runs(peer))
                await self._opening
        finally:
            self._thread.shutdown(wait=False, cancel_futures=True)

    async def _work_on_runs(self, peer: RoleHost) -> None:
        done: tuple[str, int] | None = None
        while True:
            run = await peer.runs.next_run(self.scope, other_than=done)
            if self._leaving:
                return
            if (spec := await peer.runs.spec(run)) is not None:
                try:
                    async with _blob_client(peer, spec) as blobs:
                        await self._work(peer, spec, blobs)
                except Banned as error:
                    if "shard" not in peer.roles:
                        raise
                    log.error("stopped computing for this run, still serving slices: %s", error)
                except ParamserverError as error:
                    log.error("stopped computing for run %s: %s", run.name, error)
            done = (run.name, run.attempt)

    async def _work(self, peer: RoleHost, spec: RunSpec, blobs: BlobClient) -> None:
        """Work on one run until it leaves the cluster map.

        A live worker that was evicted, or that lost contact with the scheduler, rejoins as a new
        incarnation. It backs off exponentially while its incarnations complete no work, as when it
        cannot reach a shard.

        Raises:
            Banned: It was evicted for a fault of its own.
        """
        if (built := await self._build(peer, spec, blobs)) is None:
            return
        compute, fingerprint = built
        me, failures = peer.me, 0
        while not self._leaving:
            reporter = self._reporter(me, peer, spec, fingerprint)
            table = TableClient(
                peer.pool, peer.maps, spec.table_name, spec.attempt, me, timeout=spec.timeout
            )
            try:
                await self._train(
                    peer, spec, RunWorker(spec, reporter, table, compute, self._thread, blobs)
                )
                return
            except Banned:
                raise
            except TryAgain as error:
                failures = 0 if reporter.has_reported_work else failures + 1
                exponent = min(max(failures - 1, 0), MAX_BACKOFF_EXPONENT)
                delay = min(spec.timeout * (2**exponent - 1), spec.recovery_timeout)
                log.warning("%s: rejoining in %g s", error, delay)
                me = PeerId(me.name, max(time.time_ns(), me.incarnation + 1))
                loop = asyncio.get_running_loop()
                await loop.run_in_executor(self._thread, compute.release_buffers)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await peer.runs.wait_for_end(spec.name, spec.attempt)
                    return

    async def _build(
        self, peer: RoleHost, spec: RunSpec, blobs: BlobClient
    ) -> tuple[Compute, str] | None:
        """Prepare for a run while heartbeats report the progress; None if this worker cannot train."""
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
            if self._opening.exception() is error:
                return None  # `run` raises it
            traceback = None if isinstance(error, ParamserverError | KernelError) else error
            log.error("cannot work on run %s: %s", spec.name, error, exc_info=traceback)
            await reporter.decline(str(error) or type(error).__name__)
            return None
        finally:
            await cancel_and_wait(heartbeats)

    def _reporter(self, me: PeerId, peer: RoleHost, spec: RunSpec, fingerprint: str) -> Reporter:
        def address() -> str:
            return peer.runs.address(spec.name)

        return Reporter(spec, me, self.device, self._backend.kind, fingerprint, peer.pool, address)

    async def _train(self, peer: RoleHost, spec: RunSpec, worker: RunWorker) -> None:
        """Run one incarnation until the run finishes or is withdrawn."""
        self._worker = worker
        working = asyncio.create_task(worker.run())
        withdrawn = asyncio.create_task(peer.runs.wait_for_end(spec.name, spec.attempt))
        try:
            await asyncio.wait({working, withdrawn}, return_when=asyncio.FIRST_COMPLETED)
            status = working.result().status if working.done() else "withdrawn"
            log.debug("run %s is over: %s", spec.name, status)
        finally:
            for task in (working, withdrawn):
                await cancel_and_wait(task)
            self._worker = None
            self._idle.notify()


@contextlib.asynccontextmanager
async def _blob_client(peer: RoleHost, spec: RunSpec) -> AsyncIterator[BlobClient]:
    """Yield the client of a run's blobs; its downloads fail as soon as the run is withdrawn."""

    def driver() -> str | None:
        member = peer.coordinator.members.current.get(spec.driver[0]) if spec.driver else None
        return member.address if member is not None else None

    def abort_if_ended() -> None:
        if not peer.view.map.has_run(spec.name, spec.attempt):
            client.abort()

    client = BlobClient(spec, peer.blob_pool, driver, lambda: peer.runs.address(spec.name))
    unsubscribe = peer.view.changes.subscribe(abort_if_ended)
    try:
        yield client
    finally:
        unsubscribe()
        await client.close()
