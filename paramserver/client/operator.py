"""Administrative requests to a cluster and its runs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from paramserver.base import POLL_INTERVAL, PROBE_TIMEOUT, pluralize
from paramserver.client.connect import Client
from paramserver.client.retry import SCHEDULER_UNAVAILABLE, retry_until
from paramserver.cluster.messages import DrainPeer, DrainStatus, GetHealth, GetHealthReply
from paramserver.coordination import MemberInfo
from paramserver.errors import NotReady, ParamserverError, RequestFailed, UserError
from paramserver.rpc import RequestMessage
from paramserver.scheduler import RunDocument
from paramserver.scheduler.messages import (
    RequestCheckpoint,
    SetBatchSize,
    SetLearningRate,
    SetWorkerEnabled,
    StopRun,
    WatchRun,
)
from paramserver.shard.replication.messages import CountSlices

PROGRESS_INTERVAL = 10.0
"""Seconds between progress reports while waiting for a checkpoint."""
DRAIN_POLL_INTERVAL = 0.2
"""Seconds between status requests to a draining peer."""


class Operator(Client):
    """A `Client` that can also inspect and control the cluster's runs.

    Attributes:
        selected: The name of the run to control; None for the only one in progress.
    """

    selected: str | None = None

    @property
    def run(self) -> str:
        """The name of the run to control.

        Raises:
            NotReady: No run is in progress, or the selected run is not in progress.
            UserError: Several runs are in progress, and none is selected.
        """
        cluster_map = self._maps.view.map
        name = self.selected
        names = ", ".join(cluster_map.runs)
        if name is None and len(cluster_map.runs) > 1:
            raise UserError(f"several runs are in progress; name one of them: {names}")
        if name is None and not cluster_map.runs:
            raise NotReady(f"cluster {self._cluster} has no run in progress")
        if name is None or name in cluster_map.runs:
            return name or next(iter(cluster_map.runs))
        if (queued := cluster_map.queued(name)) is not None:
            raise NotReady(f"run {name} is queued: it is waiting for {queued.waits_for}")
        others = f" (available: {names})" if names else ""
        raise NotReady(f"cluster {self._cluster} has no run {name} in progress{others}")

    async def state(self, run: str) -> RunDocument | None:
        """Return the status document of a run, or None if it is not in progress."""
        try:
            status = await self._request_scheduler(run, WatchRun(run=run, after=-1))
        except NotReady:  # the run has just ended
            return None
        return status.state

    async def is_durable(self, table: str) -> bool:
        """Return True if a table is checkpointed in ``cluster.storage``, or exists only there.

        Raises:
            UnknownTable: There is no such table, in the cluster or in its storage.
        """
        return (await self._find(table)).storage is not None

    async def health(self) -> GetHealthReply:
        """Return the cluster's current problems, and the size of the sparse tables on its shards."""
        return await self.ask_any_peer(GetHealth())

    async def ask_any_peer[T](self, message: RequestMessage[T]) -> T:
        """Send a request that every peer can answer, and return the reply."""
        return await self._maps.request(message, self._timeout)

    async def checkpoint(self, report: Callable[[str], None] = lambda _: None) -> str:
        """Ask the run's driver to write a checkpoint, and wait for it.

        There is no overall time limit: the wait lasts as long as the run exists and its driver keeps
        polling the scheduler.

        Args:
            report: Called with a line of progress every `PROGRESS_INTERVAL` seconds.

        Returns:
            The checkpoint's directory on the driver's machine.

        Raises:
            NotReady: The checkpoint could not be written, the run ended, or the driver is silent.
            RequestFailed: The scheduler was unreachable for the client's timeout.
        """
        run = self.run
        requested = await self._request_scheduler(run, RequestCheckpoint(run=run))
        revision = -1
        loop = asyncio.get_running_loop()
        start = reported = loop.time()
        while True:
            status = await self._request_scheduler(run, WatchRun(run=run, after=revision))
            revision = status.revision
            latest = status.state["checkpoint"]
            if latest["number"] >= requested.number:
                if latest["error"] is not None:
                    raise NotReady(latest["error"])
                return str(latest["directory"])
            if status.state["phase"] == "finished":
                raise _run_ended_error(run)
            if status.driver_silent:
                raise NotReady(
                    f"the driver of run {run} is not responding, so it cannot write a checkpoint: "
                    "check the process that started the run"
                )
            now = loop.time()
            if now - reported >= PROGRESS_INTERVAL:
                reported = now
                report(
                    f"waiting for the checkpoint: {now - start:.0f} s so far; run {run} is in phase "
                    f"{status.state['phase']} after {status.state['steps']:,} steps"
                )
            await asyncio.sleep(0.1)

    async def stop(self, reason: str) -> None:
        """Stop the run gracefully; its driver then saves the model and a checkpoint."""
        run = self.run
        await self._request_scheduler(run, StopRun(run=run, reason=reason))

    async def set_batch_size(self, size: int) -> None:
        """Change the run's minibatch size, starting with the next step or assignment.

        Raises:
            Rejected: The size is not valid for this run.
        """
        run = self.run
        await self._request_scheduler(run, SetBatchSize(run=run, batch_size=size))

    async def set_learning_rate(self, rate: float) -> int | None:
        """Replace the run's learning rate schedule with a constant rate.

        Returns:
            The first BSP step that uses the new rate. The result is None in SSP and ASP, where the rate
            applies from each worker's next assignment. It is also None if the run's journal no longer
            has the change.

        Raises:
            Rejected: The run uses a solver.
            NotReady: The run is not training the whole model now.
        """
        run = self.run
        await self._request_scheduler(run, SetLearningRate(run=run, learning_rate=rate))
        state = await self.state(run)
        for event in reversed(state["events"] if state is not None else []):
            if event["kind"] == "learning_rate" and event["learning_rate"] == rate:
                return event["first_step"]
        return None

    async def set_worker_enabled(self, name: str, enabled: bool) -> None:
        """Stop or resume giving work to the worker ``name``. Its peer keeps its other roles.

        Raises:
            Rejected: The run has no such worker, or would be left without an enabled one.
            NotReady: The run is not training.
        """
        run = self.run
        await self._request_scheduler(run, SetWorkerEnabled(run=run, name=name, enabled=enabled))

    async def drain(
        self, peer: MemberInfo, patience: float, report: Callable[[str], None] = lambda _: None
    ) -> tuple[DrainStatus, DrainStatus]:
        """Ask a peer to give up its slices and its work, and wait until it has none.

        The peer goes on draining if this call ends early.

        Args:
            peer: The peer to drain.
            patience: Seconds to wait without progress; a slice that is copied counts as progress.
            report: Called with a line of progress, at most every `POLL_INTERVAL` seconds.

        Returns:
            The peer's status at the start of the drain, and at its end.

        Raises:
            NotReady: No other shard can take the slices, or there was no progress.
            RequestFailed: The peer was unreachable for the client's timeout.
        """

        async def attempt(remaining: float) -> DrainStatus:
            return await self._pool.request(peer.address, DrainPeer(*peer.id), timeout=remaining)

        now = asyncio.get_running_loop().time
        first = status = await retry_until(self._maps, self._deadline(), attempt)
        least = _items_left(first)
        progressed = now()
        next_report = now()
        received: dict[str, int] = {}
        while _items_left(status):
            if await self._have_received(status.receivers, received) or _items_left(status) < least:
                least = min(least, _items_left(status))
                progressed = now()
            if now() - progressed > patience:
                raise NotReady(
                    f"draining {peer.name} made no progress for {patience:g} s, and it still has "
                    f"{_describe(status)}: check the other shards' logs; the drain continues"
                )
            if now() >= next_report:
                next_report = now() + max(now() - progressed, POLL_INTERVAL)
                report(f"draining {peer.name}: it still has {_describe(status)}")
            await asyncio.sleep(DRAIN_POLL_INTERVAL)
            status = await retry_until(self._maps, self._deadline(), attempt)
        return first, status

    async def _have_received(self, addresses: Sequence[str], most: dict[str, int]) -> bool:
        """Return True if any shard at ``addresses`` has received more slices since the last call.

        ``most`` maps each address to the highest number of slices seen so far, and is updated in place.
        """
        before = dict(most)

        async def count(address: str) -> None:
            with contextlib.suppress(ParamserverError):
                reply = await self._pool.request(address, CountSlices(), timeout=PROBE_TIMEOUT)
                most[address] = max(most.get(address, 0), reply.slices)

        await asyncio.gather(*map(count, addresses))
        return most != before

    async def _request_scheduler[A](self, run: str, message: RequestMessage[A]) -> A:
        """Send a request to the run's scheduler, following it through failovers."""

        async def attempt(remaining: float) -> A | None:
            scheduler = self._maps.view.map.scheduler(run)
            if scheduler is None:
                return None
            return await self._pool.request(scheduler.address, message, timeout=remaining)

        try:
            reply = await retry_until(self._maps, self._deadline(), attempt, SCHEDULER_UNAVAILABLE)
        except RequestFailed as error:
            entry = self._maps.view.map.runs.get(run)
            if entry is None or entry.script is None:
                raise
            # A script's scheduler is in its driver, whose address means nothing to the user.
            raise RequestFailed(
                "the run's driver does not respond; if it has ended, continue with "
                f"`paramserver run --resume` ({error})"
            ) from error
        if reply is None:
            raise _run_ended_error(run)
        return reply


def _items_left(status: DrainStatus) -> int:
    workers = 1 if status.working else 0
    return status.slices + status.schedulers + workers


def _describe(status: DrainStatus) -> str:
    """Describe the slices, scheduler replicas and worker that a draining peer still has."""
    parts = {
        pluralize(status.slices, "slice"): status.slices,
        pluralize(status.schedulers, "scheduler replica"): status.schedulers,
        "a running worker": status.working,
    }
    return ", ".join(text for text, count in parts.items() if count)


def _run_ended_error(run: str) -> NotReady:
    return NotReady(
        f"run {run} has ended or lost its driver: its last checkpoint is in the run's directory"
    )
