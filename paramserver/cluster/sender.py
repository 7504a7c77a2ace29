"""The send loop that replicates tables and runs, and the monitor of its links.

`paramserver.shard.replication.replicator` sends slices through it, and the scheduler sends commands.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paramserver.base import FAILURE_TIMEOUT, MIN_RETRY_DELAY, ChainOwner, Clock, PeerId
from paramserver.cluster.map_view import MapView
from paramserver.errors import OutOfMemory, ParamserverError, RequestFailed
from paramserver.rpc import Buffer, ConnectionPool, RequestMessage

log = logging.getLogger(__name__)


class ReplicationLink(NamedTuple):
    """One kind of replication traffic to one successor; failures are tracked per link.

    Attributes:
        successor: The next replica in the chain.
        owner: The name of the table or run that is being replicated.
        snapshots: True for snapshots to a joining replica, False for incremental changes.
    """

    successor: PeerId
    owner: ChainOwner
    snapshots: bool = False


class LinkMonitor:
    """Tracks how long replication to each successor has been failing.

    Links are tracked separately: a successor without memory for one table may accept another.
    """

    def __init__(self, clock: Clock, failure_timeout: float = FAILURE_TIMEOUT) -> None:
        self._clock = clock
        self._failure_timeout = failure_timeout
        self._failing_since: dict[ReplicationLink, float] = {}
        self._unreachable: dict[ReplicationLink, None] = {}

    def record_failure(self, link: ReplicationLink, error: ParamserverError) -> None:
        """Record that a replication request has failed, so that a broken link becomes `unreachable`.

        Only network errors and a lack of memory count. Any other error proves that the link works, and
        clears its earlier failures.
        """
        now = self._clock()
        if not isinstance(error, RequestFailed | OutOfMemory):
            self.reset(link)
        elif now - self._failing_since.setdefault(link, now) >= self._failure_timeout:
            self._unreachable[link] = None

    def reset(self, link: ReplicationLink) -> None:
        """Clear a link's failures, after a reply or after reporting the link to the leader."""
        self._failing_since.pop(link, None)
        self._unreachable.pop(link, None)

    def forget(self, owner: ChainOwner) -> None:
        """Clear the failures of all links of a dropped table or an ended run."""
        for link in [link for link in self._failing_since if link.owner == owner]:
            self.reset(link)

    @property
    def unreachable(self) -> tuple[ReplicationLink, ...]:
        """The links that have failed for `cluster.failure_timeout` or longer."""
        return tuple(self._unreachable)


@dataclass(eq=False, repr=False)
class ReplicationSender[S]:
    """Sends batches to successors, with at most one message in flight per stream.

    A stream is any hashable key. Failed sends are retried every `MIN_RETRY_DELAY` seconds.

    Args:
        pool: Connections to other peers.
        view: The cluster map, which has the successors' addresses.
        monitor: Receives the outcome of every request.
        send_next: Sends a stream's next message through `request`. Returns True if it was
            acknowledged, False if it must be retried, and None if there is nothing to send.
    """

    pool: ConnectionPool
    view: MapView
    monitor: LinkMonitor
    send_next: Callable[[S], Awaitable[bool | None]]

    def __post_init__(self) -> None:
        self._pending: dict[S, None] = {}
        self._active: set[S] = set()
        self._in_flight: dict[asyncio.Task[object], None] = {}
        self._wake = asyncio.Event()

    def wake(self, stream: S) -> None:
        """Tell the send loop that ``stream`` may have new changes for the next replica in its chain."""
        self._pending[stream] = None
        if stream not in self._active:
            self._wake.set()

    def cancel_requests(self) -> None:
        """Cancel the replication requests in flight; call this when the chain has changed.

        The canceled requests are not retried. To send a stream's changes again, call `wake` for it.
        """
        for task in self._in_flight:
            task.cancel()

    async def run(self) -> None:
        """Send the changes of each stream passed to `wake`, in one task per stream, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while await self._wake.wait():
                self._wake.clear()
                for stream in [stream for stream in self._pending if stream not in self._active]:
                    del self._pending[stream]
                    self._active.add(stream)
                    group.create_task(self._drain(stream))

    async def _drain(self, stream: S) -> None:
        """Send a stream's pending changes to the next replica, until that replica is up to date.

        After a failure, the method waits briefly and queues the stream for another attempt.
        """
        try:
            while acked := await self.send_next(stream):
                pass
            if acked is not None:
                self._pending[stream] = None
                await asyncio.sleep(MIN_RETRY_DELAY)
        finally:
            self._active.discard(stream)
            if stream in self._pending:
                self._wake.set()

    async def request[R](
        self,
        link: ReplicationLink,
        message: RequestMessage[R],
        body: Sequence[Buffer],
        timeout: float,
        attempt: int,
        on_progress: Callable[[int], None] | None = None,
    ) -> R | None:
        """Send one message to a successor and record the outcome in the link monitor.

        Args:
            link: The successor and the kind of traffic.
            message: The request.
            body: The request's payload.
            timeout: Seconds that the request may go without progress.
            attempt: The attempt number of the table or run.
            on_progress: Called with a byte count while a slow transfer makes progress.

        Returns:
            The reply, or None if the request failed or was rejected.
        """
        task = asyncio.current_task()
        assert task is not None
        self._in_flight[task] = None
        try:
            address = self.view.address(link.successor)
            reply = await self.pool.request(
                address,
                message,
                body,
                timeout=timeout,
                attempt=attempt,
                on_progress=on_progress,
                replication=True,
            )
        except ParamserverError as error:
            log.debug("replication failed on %s: %s", link, error)
            self.monitor.record_failure(link, error)
            return None
        finally:
            del self._in_flight[task]
        self.monitor.reset(link)
        return reply
