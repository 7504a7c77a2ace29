"""The driver's status page, which shows the run while it trains and briefly after it ends."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable
from typing import Protocol

from paramserver.base import TERMINATION_SIGNALS, announce, echo, run_loop
from paramserver.config import PeerConfig, StatusTokens
from paramserver.errors import ParamserverError
from paramserver.monitor.status.document import describe_ending
from paramserver.monitor.status.overview import Ending, RunFacts
from paramserver.monitor.status.server import StatusServer, page_url
from paramserver.scheduler import RunDocument
from paramserver.training import Event, PeerContext, Result


class PageHost(PeerContext, Protocol):
    """The parts of a peer that `RunPage` needs to show a run on the peer's status page."""

    status_address: str
    status_tokens: StatusTokens | None

    def show_run(self, facts: Callable[[], RunFacts]) -> None:
        """Add the run that this process drives to the status document."""


class RunPage:
    """An event sink that publishes a run on this process's status page.

    Args:
        result: The run's result; supplies its name, directory and final status.
        on_url: Called with the page's address when that is printed.

    Attributes:
        waits_for: Returns what the driver is waiting for, or None.
        stalls: Describes the workers that the run is waiting for, and that make no progress.
        target_scale: The factor that turns the root of the loss into an error in the label's unit.
        shows_error: False if the run's error may quote a script's arguments or output.
    """

    def __init__(self, result: Result, on_url: Callable[[str], None] = lambda _: None) -> None:
        self._result = result
        self._on_url = on_url
        self._run: RunDocument | None = None
        self._ending: Ending | None = None
        self._config: PeerConfig | None = None
        self._port = 0
        self._tokens: StatusTokens | None = None
        self.waits_for: Callable[[], str | None] = lambda: "its peers"
        self.stalls: Callable[[], list[str]] = lambda: self._run["stalls"] if self._run else []
        self.target_scale: float | None = None
        self.shows_error = True

    def __call__(self, event: Event) -> None:
        """Store the run's status from a progress event, and its outcome from the last event."""
        if event["kind"] == "progress":
            self._run = event["run"]
        elif event["kind"] == "end":
            self._end(self._result.status, self._result.error)

    def _end(self, state: str, error: str | None) -> None:
        self._ending = Ending(state, self._ending.time if self._ending else time.time(), error)

    @contextlib.asynccontextmanager
    async def attach(self, peer: PageHost, *, prints_url: bool = True) -> AsyncIterator[None]:
        """Show the run on the status page of `peer`, whose last event tells how the context ended."""
        self._config = peer.config
        self._port = int(peer.status_address.rpartition(":")[2])
        self._tokens = peer.status_tokens
        peer.show_run(self.facts)
        if prints_url:
            url = page_url(peer.status_address, self._tokens)
            announce(f"status page: {url}")
            self._on_url(url)
        try:
            yield
        except asyncio.CancelledError:
            self._end("stopped", None)
            raise
        except Exception as error:
            self._end("failed", str(error))
            raise
        if self._run is not None and self._run["phase"] == "finished":
            self._end(self._run["status"], self._run["error"])
        else:  # the scheduler was lost, or the run was withdrawn
            self._end(self._result.status, self._result.error)

    def describe_wait(self) -> str | None:
        """Return what the run is waiting for, followed by the first worker that makes no progress."""
        return ": ".join(filter(None, [self.waits_for(), *self.stalls()[:1]])) or None

    def facts(self) -> RunFacts:
        """Return what the driver knows about its run."""
        facts = RunFacts(
            self._result.run,
            self._run,
            waits_for=self.describe_wait() if self._ending is None else None,
            ending=self._ending,
            output=self._result.output,
            target_scale=self.target_scale,
        )
        return facts if self.shows_error else facts.without_error()

    def linger(self, seconds: float) -> None:
        """Serve the final status on the same port for `seconds`, or until a signal or Enter."""
        if self._config is None:
            return
        self._end(self._result.status, self._result.error)
        try:
            run_loop(self._serve(self._config, seconds))
        except ParamserverError as error:
            echo(f"the status page is no longer available: {error}")

    async def _serve(self, config: PeerConfig, seconds: float) -> None:
        cluster = config.cluster
        server = StatusServer(
            lambda: describe_ending(cluster.name, self.facts()), lambda: ("ok", "ok")
        )
        address = await server.start(
            config.status.host, self._port, cluster.advertise_host, self._tokens
        )
        dismissed = asyncio.Event()
        loop = asyncio.get_running_loop()
        for signal_number in TERMINATION_SIGNALS:
            loop.add_signal_handler(signal_number, dismissed.set)
        echo(
            f"status page open for {seconds:g} s more: {page_url(address, self._tokens)} "
            "(Enter or Ctrl-C closes it)"
        )
        interactive = os.isatty(0)
        if interactive:  # the input is not consumed: it may be the user's next shell command
            loop.add_reader(0, dismissed.set)
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(dismissed.wait(), seconds)
        finally:
            if interactive:
                loop.remove_reader(0)
            await server.close()
