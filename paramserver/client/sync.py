"""The library for programs without an event loop of their own: scripts, notebooks, PyTorch loops.

The client lives on an event loop in a thread of its own, and a call waits for its answer. So it also
works inside a running loop, such as a notebook's, which the call blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import weakref
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

from paramserver.base.loop import run_loop
from paramserver.client.connect import Client, connect
from paramserver.client.push_result import PushResult
from paramserver.client.table import TableClient
from paramserver.client.values import assemble, take_apart
from paramserver.cluster.map_view import CLIENT_CLOSED_MESSAGE
from paramserver.errors import ClientClosed, DeadlineExceeded, UserError
from paramserver.spec.table import Optimizer

T = TypeVar("T")

PATIENCE = 5.0
"""Seconds that the thread may take beyond a call's timeout, to cancel a call, and to end."""


class _ClientThread:
    """A thread whose event loop has one client, from `connect` until `end`."""

    def __init__(self, opening: AbstractAsyncContextManager[Client]) -> None:
        self._opening = opening
        self._process = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._main: asyncio.Task[object] | None = None
        self._ending = False
        self._connected: Future[Client] = Future()
        self._thread = threading.Thread(
            target=lambda: run_loop(self._live()), name="paramserver client", daemon=True
        )

    def __repr__(self) -> str:
        return f"<_ClientThread, {'ending or ended' if self._ending else 'running'}>"

    def connect(self) -> Client:
        """Start the thread, and return its client once it is connected."""
        self._thread.start()
        return self._connected.result()

    async def _live(self) -> None:
        self._main, self._loop = asyncio.current_task(), asyncio.get_running_loop()
        try:
            if self._ending:  # before there was a loop to tell
                raise asyncio.CancelledError
            async with self._opening as client:
                self._connected.set_result(client)
                await self._loop.create_future()  # until `end` cancels this task
        except asyncio.CancelledError:
            self._connected.cancel()
        except BaseException as error:
            if self._connected.done():
                raise
            self._connected.set_exception(error)

    def call(self, work: Coroutine[Any, Any, T], seconds: float) -> T:
        """Run ``work`` on the thread's event loop, and return its result.

        If an exception such as KeyboardInterrupt ends the wait, the work is cancelled first.

        Raises:
            ClientClosed: the client is closed, or was closed meanwhile.
            DeadlineExceeded: there was no result within ``seconds``.
        """
        over = threading.Event()

        async def run() -> T:
            try:
                return await work
            finally:
                over.set()

        running = run()
        try:
            self._refuse_ended()
            assert self._loop is not None
            result = asyncio.run_coroutine_threadsafe(running, self._loop)
        except BaseException as error:
            running.close()
            work.close()
            if isinstance(error, RuntimeError):  # the loop was closed in this very moment
                raise ClientClosed(CLIENT_CLOSED_MESSAGE) from None
            raise
        try:
            while True:
                try:
                    return result.result(seconds)
                except TimeoutError:
                    if result.done():
                        return result.result()
                    if not self._is_responsive(seconds):
                        raise
        except CancelledError:
            raise ClientClosed(CLIENT_CLOSED_MESSAGE) from None
        except BaseException as error:
            if result.done():
                raise
            result.cancel()
            over.wait(PATIENCE)
            if isinstance(error, TimeoutError):
                raise DeadlineExceeded(f"the client has no answer after {seconds:g} s") from None
            raise
        finally:
            del result  # a failed future and this frame would form a reference cycle

    def _is_responsive(self, seconds: float) -> bool:
        """Return True if the event loop runs a callback within ``seconds``."""
        assert self._loop is not None
        ran = threading.Event()
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(ran.set)
        return ran.wait(seconds)

    def _refuse_ended(self) -> None:
        if os.getpid() != self._process:
            raise UserError(
                f"this client belongs to process {self._process}, from which this one was forked: "
                "connect after the fork"
            )
        if self._ending:
            raise ClientClosed(CLIENT_CLOSED_MESSAGE)

    def end(self) -> None:
        """Close the client, and wait for the end of the thread. It may be called again."""
        if os.getpid() != self._process:
            return
        self._ending = True
        with contextlib.suppress(RuntimeError):  # the loop is closed
            if self._loop is not None and self._main is not None:
                self._loop.call_soon_threadsafe(self._main.cancel)
        with contextlib.suppress(RuntimeError):  # the thread collects garbage, or did not start
            self._thread.join(PATIENCE)


class SyncTable:
    """One table of a `SyncClient`; see `TableClient`, whose calls these are."""

    def __init__(self, client: SyncClient, table: TableClient) -> None:
        self._client = client
        self._table = table

    def __repr__(self) -> str:
        return f"<SyncTable {self.name!r}>"

    @property
    def name(self) -> str:
        """The table's name."""
        return self._table.name

    @property
    def size(self) -> int:
        """The number of elements of the table."""
        return self._table.size

    @property
    def step(self) -> int:
        """The step of bsp with which a worker goes on after a `pull`: see `TableClient.step`."""
        return self._table.step

    def pull(self, *, step: int | None = None) -> Any:
        """Return the table's value, in bsp once ``step`` has begun: see `TableClient.pull`."""
        return self._client.call(self._table.pull(step=step))

    def push(self, gradient: object, *, scale: float = 1.0) -> PushResult:
        """Push a gradient (times ``scale``), which the optimizer applies: see `TableClient.push`."""
        taken = _on_host(self.name, gradient)
        return self._client.call(self._table.push(taken, scale=scale))

    def push_microbatch(
        self, gradient: object, *, step: int, microbatch: int, examples: int = 1
    ) -> PushResult:
        """Push one microbatch of a bsp step: see `TableClient.push_microbatch`."""
        taken = _on_host(self.name, gradient)
        return self._client.call(
            self._table.push_microbatch(taken, step=step, microbatch=microbatch, examples=examples)
        )


class SyncClient:
    """A connection to a cluster whose calls wait for their answers: see `connect_sync`.

    Several threads may use it. A process that is forked needs a client of its own.
    """

    def __init__(self, opening: AbstractAsyncContextManager[Client], timeout: float) -> None:
        self._thread = _ClientThread(opening)
        weakref.finalize(self, self._thread.end)  # also called at the interpreter's exit
        self._timeout = timeout
        try:
            self._client = self._thread.connect()
        except BaseException:
            self.close()
            raise

    def __repr__(self) -> str:
        return f"<SyncClient of {self._client!r}>"

    def __enter__(self) -> SyncClient:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. All calls raise `ClientClosed` from then on."""
        self._thread.end()

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Return the result of one of the client's coroutines."""
        return self._thread.call(work, self._timeout + PATIENCE)

    def tables(self) -> dict[str, int]:
        """Return the tables of the cluster and their sizes in elements."""
        return self.call(self._client.tables())

    def open_table(self, name: str) -> SyncTable:
        """Open a table that exists: see `Client.open_table`."""
        return SyncTable(self, self.call(self._client.open_table(name)))

    def create_table(
        self,
        name: str,
        initial: object,
        *,
        optimizer: Optimizer | None = None,
        microbatches: int | None = None,
        exist_ok: bool = False,
    ) -> SyncTable:
        """Create a table and set its first weights: see `Client.create_table`."""
        taken = _on_host(name, initial)
        made = self._client.create_table(
            name, taken, optimizer=optimizer, microbatches=microbatches, exist_ok=exist_ok
        )
        return SyncTable(self, self.call(made))

    def drop_table(self, name: str) -> None:
        """Drop a table for all clients: see `Client.drop_table`."""
        self.call(self._client.drop_table(name))


def _on_host(table: str, value: object) -> object:
    """Bring arrays of devices to the host in the caller's thread, whose stream computes them."""
    return assemble(*take_apart(table, value))


def connect_sync(
    address: str,
    *,
    cluster: str = "local",
    secret_file: str | Path | None = None,
    timeout: float = 10.0,
) -> SyncClient:
    """Connect to any peer of a cluster, from a program without an event loop; see `connect`.

        with paramserver.connect_sync("127.0.0.1:7000") as client:
            table = client.create_table("weights", {"w": numpy.zeros((3, 2)), "b": numpy.zeros(2)})
            weights = table.pull()
            table.push({"w": gradient_of_w, "b": gradient_of_b})

    Without ``with``, call the client's `close` at the end. ``timeout`` bounds each call, in seconds.
    Ctrl-C ends a call at once; a push that it ends may have been applied.

    Raises:
        UserError: address, secret or timeout cannot be one.
        Unreachable: no peer answers at ``address``.
        AuthenticationFailed: the cluster has another name or secret.
    """
    opening = connect(address, cluster=cluster, secret_file=secret_file, timeout=timeout)
    return SyncClient(opening, timeout)
