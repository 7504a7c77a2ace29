"""The status page of a run's driver: the run as its driver knows it, and for a while after its end."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable

from paramserver.base.loop import TERMINATION_SIGNALS, run_loop
from paramserver.base.wording import echo, pluralize
from paramserver.config.sections import PeerConfig
from paramserver.coordination.coordinator import MemberInfo
from paramserver.errors import ParamserverError
from paramserver.peer.peer import Peer
from paramserver.peer.status_document import VERSION
from paramserver.status.server import StatusServer
from paramserver.training.events.stream import Event
from paramserver.training.result import Result
from paramserver.wire.messages.run_document import RunDocument


class RunPage:
    """Shows a run on the status page of this process; it takes the run's states as they come.

    ``waits_for`` returns what the run waits for, None if it waits for nothing.
    """

    def __init__(self, result: Result) -> None:
        self._result = result
        self._state: RunDocument | None = None
        self._end: dict[str, object] = {}
        self._config: PeerConfig | None = None
        self._port = 0
        self.waits_for: Callable[[], str | None] = lambda: "its peers"

    def __repr__(self) -> str:
        return f"<RunPage of {self._result.run} at port {self._port}>"

    def __call__(self, event: Event) -> None:
        """Store the run's status from a progress event; the status includes the journal."""
        if event["kind"] == "progress":
            self._state = event["run"]

    @contextlib.asynccontextmanager
    async def on(self, peer: Peer) -> AsyncIterator[None]:
        """Show the run on the page of a peer of this process; an error in the context ends the run."""
        self._config = peer.config
        self._port = int(peer.status_address.rpartition(":")[2])
        peer.show_run(self.document)
        echo(f"status page: http://{peer.status_address}/")
        try:
            yield
        except asyncio.CancelledError:
            self._end = {"phase": "finished", "status": "stopped"}
            raise
        except ParamserverError as error:
            self._end = {"phase": "finished", "status": "failed", "error": str(error)}
            raise

    def document(self) -> dict[str, object]:
        """Return the run's part of the status document."""
        run = {
            "run": self._result.run,
            **(self._state or {}),
            **self._end,
            "output": self._result.output,
        }
        if run.get("phase") != "finished" and (waits_for := self.waits_for()) is not None:
            run["waits_for"] = waits_for
        return run

    def linger(self, seconds: float) -> None:
        """Serve the run's end for some seconds more, where the page was; a signal ends it at once."""
        if self._config is None:
            return
        result = self._result
        self._end = {"phase": "finished", "status": result.status, "error": result.error}
        try:
            run_loop(self._serve(self._config, seconds))
        except ParamserverError as error:
            echo(f"the status page is over: {error}")

    async def _serve(self, config: PeerConfig, seconds: float) -> None:
        cluster = config.cluster
        document = {"version": VERSION, "cluster": cluster.name, "run": self.document()}
        server = StatusServer(lambda: document, lambda: ("ok", "ok"))
        address = await server.start(config.status.host, self._port, cluster.advertise)
        ended = asyncio.Event()
        loop = asyncio.get_running_loop()
        for number in TERMINATION_SIGNALS:
            loop.add_signal_handler(number, ended.set)
        echo(
            f"the status page stays for {seconds:g} s: http://{address}/ (Enter or Ctrl-C ends it)"
        )
        typed = os.isatty(0)
        if typed:  # a line ends it, and is left for the shell: it may be the next command
            loop.add_reader(0, ended.set)
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), seconds)
        finally:
            if typed:
                loop.remove_reader(0)
            await server.close()


def missing_peers(members: Iterable[MemberInfo], workers: int, shards: int) -> str | None:
    """Return which peers a run waits for, and how many are there; None if there are enough."""
    here = Counter(role for member in members for role in member.roles)
    lacking = [
        f"{pluralize(wanted, role)}, has {here[role]}"
        for role, wanted in (("worker", workers), ("shard", shards))
        if here[role] < wanted
    ]
    return "; ".join(lacking) or None
