"""Trial processes: children of the doctor, each with a timeout and a lifeline.

Drivers crash, hang and abort, and PoCL ends its process if it cannot link. So all code that touches a
device runs in a child, which sends its results as lines of JSON. A child ends with its parent, after
`MAX_LIFETIME`, or when the parent ends it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from tempfile import TemporaryFile
from typing import IO, Any

from paramserver.errors import NotReady
from paramserver.launch.children import safe_path

MAX_LIFETIME = 120
"""Seconds after which a child ends in any case."""

EXIT_TIMEOUT = 1.0
"""Seconds that a child has to end, first by itself and then by a signal."""

MAX_STDERR_LINES = 4
"""The most lines of a child's stderr that are shown after it failed."""


class ProbeProcess:
    """The parent's side of a trial: the child process and the documents that it sends.

    It has ``timeout`` seconds for all of them; ``errors`` is the file with its stderr.
    """

    def __init__(
        self, process: asyncio.subprocess.Process, errors: IO[bytes], timeout: float
    ) -> None:
        self._process = process
        self._errors = errors
        self._timeout = timeout
        self._deadline = asyncio.get_running_loop().time() + timeout

    def __repr__(self) -> str:
        return f"<ProbeProcess pid {self._process.pid}, exit {self._process.returncode}>"

    @property
    def pid(self) -> int:
        """The child's process id."""
        return self._process.pid

    async def receive(self) -> dict[str, Any]:
        """Return the child's next document.

        Raises:
            NotReady: it ended or crashed first, or its timeout passed; the text says how.
        """
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout_at(self._deadline):
                line = await self._process.stdout.readline()
                if line.endswith(b"\n"):
                    document: dict[str, Any] = json.loads(line)
                    return document
                status = await self._process.wait()
        except TimeoutError:
            raise NotReady(f"no end after {self._timeout:g} s{self._stderr_tail()}") from None
        raise NotReady(f"{_describe_exit(status)}{self._stderr_tail()}")

    def _stderr_tail(self) -> str:
        self._errors.seek(0)
        lines = self._errors.read().decode(errors="replace").splitlines()
        words = [line.strip() for line in lines if line.strip()][-MAX_STDERR_LINES:]
        return f": {' | '.join(words)}" if words else ""

    async def end(self) -> None:
        """End the child: close its lifeline, and kill it if it stays."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(EXIT_TIMEOUT):
                await self._process.wait()
        self.kill()
        with contextlib.suppress(TimeoutError):  # a call into a kernel driver may delay it
            async with asyncio.timeout(EXIT_TIMEOUT):
                await self._process.wait()

    def kill(self) -> None:
        """Kill the child, and the compilers and linkers that it started."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)


@asynccontextmanager
async def start_probe(module: str, *arguments: str, timeout: float) -> AsyncIterator[ProbeProcess]:
    """Run ``python -m module arguments`` while the context is open, ``timeout`` seconds at most."""
    with TemporaryFile() as errors:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *safe_path(),
            "-m",
            module,
            *arguments,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=errors,
            start_new_session=True,
        )
        probe = ProbeProcess(process, errors, timeout)
        try:
            yield probe
        except BaseException:
            probe.kill()
            raise
        finally:
            await probe.end()


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"its process ended with exit code {status}"
    try:
        name = signal.Signals(-status).name
    except ValueError:
        name = f"signal {-status}"
    return f"its process was ended by {name}"


class ProbeChannel:
    """The child's side: sends documents to the parent, and ends this process in time."""

    def __init__(self) -> None:
        # Drivers print to stdout too, and the parent must read our lines only.
        self._channel = os.fdopen(os.dup(1), "w", encoding="utf-8")
        os.dup2(2, 1)
        # The alarm's default action ends the process even if a driver never returns.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(MAX_LIFETIME)
        threading.Thread(target=_exit_with_parent, daemon=True).start()

    def send(self, **document: object) -> None:
        """Send the parent a document of JSON values."""
        print(json.dumps(document), file=self._channel, flush=True)


def _exit_with_parent() -> None:
    """Wait for the end of stdin, which the parent keeps open, then end this process."""
    while os.read(0, 4096):
        continue
    os._exit(0)
