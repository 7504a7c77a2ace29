"""Child end of the control channel to the benchmark's main process (parent end: `processes`)."""

from __future__ import annotations

import asyncio
import json
import os
import queue
import threading
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import Any, Protocol

from scripts.benchmarks.harness.results import Prepared

MAX_LIFETIME = 3600.0
"""Seconds after which a server process exits by itself; the parent normally stops it much earlier."""


class Workload(Protocol):
    """The code that a benchmark child process times."""

    @property
    def prepare(self) -> Callable[..., Awaitable[Prepared]]:
        """Set up a case and warm up; receives `Case.params` as keyword arguments."""

    async def measure(self) -> dict[str, float]:
        """Time one round and return seconds per run."""


class BlockingWorkload(Protocol):
    """A `Workload` that must run outside of any event loop."""

    @property
    def prepare(self) -> Callable[..., Prepared]:
        """Set up a case and warm up; receives `Case.params` as keyword arguments."""

    def measure(self) -> dict[str, float]:
        """Time one round and return seconds per run."""


class ParentChannel:
    """JSON Lines channel to the parent over stdin and stdout. EOF on stdin exits this process."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings = settings
        # OpenCL drivers also print to stdout, so redirect it and keep a private duplicate.
        self._stdout = os.fdopen(os.dup(1), "w", encoding="utf-8")
        os.dup2(2, 1)
        self._requests: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        threading.Thread(target=self._listen, daemon=True).start()

    @property
    def tuning_args(self) -> dict[str, Any]:
        """The ``cores`` and ``quick`` arguments for a workload that tunes its thread count."""
        return {"cores": self.settings["threads"], "quick": self.settings["quick"]}

    def _listen(self) -> None:
        # Unbuffered, because Python aborts if a buffer lock is still held at exit.
        with open(0, "rb", buffering=0, closefd=False) as stdin:
            for line in stdin:
                self._requests.put(json.loads(line))
        os._exit(0)

    def send(self, **document: Any) -> None:
        """Send a JSON object to the parent."""
        print(json.dumps(document), file=self._stdout, flush=True)

    async def serve(self, address: str) -> None:
        """Report this server's address, then wait until the parent stops the process."""
        self.send(address=address)
        await asyncio.sleep(MAX_LIFETIME)

    async def serve_requests(self, description: str, workload: Workload) -> None:
        """Report ``description``, then handle prepare and measure requests until stopped."""
        self.send(description=description)
        while True:
            request = await asyncio.to_thread(self._requests.get)
            if "prepare" in request:
                self.send(**asdict(await workload.prepare(**request["prepare"])))
            else:
                self.send(**await workload.measure())

    def serve_blocking(self, description: str, workload: BlockingWorkload) -> None:
        """Like `serve_requests`, but without an event loop."""
        self.send(description=description)
        while True:
            request = self._requests.get()
            if "prepare" in request:
                self.send(**asdict(workload.prepare(**request["prepare"])))
            else:
                self.send(**workload.measure())
