"""Probe processes: subprocesses that isolate the doctor's checks and enforce timeouts.

Drivers can crash or hang, and PoCL aborts if it cannot link. All device code therefore runs in a
child process, which sends results as JSON lines. The child exits when its parent exits or stops it,
or when it has sent nothing for `MAX_SILENCE` seconds.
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

from paramserver.base import safe_path
from paramserver.errors import NotReady
from paramserver.operating_system import kill_group

MAX_SILENCE = 120
"""Seconds without a message after which a child terminates itself."""

EXIT_TIMEOUT = 1.0
"""Seconds to wait for a child to exit, both before and after killing it."""

MAX_STDERR_LINES = 4
"""Maximum lines of a failed child's stderr to show."""


class ProbeProcess:
    """The doctor's handle to a child process that runs a check, and so may crash or hang safely.

    Args:
        process: The child, with piped stdin and stdout.
        errors: File that receives the child's stderr.
        timeout: Seconds allowed for each of the child's messages.
    """

    def __init__(
        self, process: asyncio.subprocess.Process, errors: IO[bytes], timeout: float
    ) -> None:
        self._process = process
        self._errors = errors
        self._timeout = timeout

    @property
    def pid(self) -> int:
        """The child's process id."""
        return self._process.pid

    async def receive(self) -> dict[str, Any]:
        """Return the child's next JSON message.

        Raises:
            NotReady: The child exited, crashed or timed out; includes the end of its stderr.
        """
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout(self._timeout):
                line = await self._process.stdout.readline()
                if line.endswith(b"\n"):
                    document: dict[str, Any] = json.loads(line)
                    return document
                status = await self._process.wait()
        except TimeoutError:
            raise NotReady(f"timed out after {self._timeout:g} s{self._stderr_tail()}") from None
        raise NotReady(f"{_describe_exit(status)}{self._stderr_tail()}")

    def _stderr_tail(self) -> str:
        self._errors.seek(0)
        lines = self._errors.read().decode(errors="replace").splitlines()
        words = [line.strip() for line in lines if line.strip()][-MAX_STDERR_LINES:]
        return f": {' | '.join(words)}" if words else ""

    async def end(self) -> None:
        """Stop the child: close its stdin, and kill it if it does not exit."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        await self._wait_for_exit()
        self.kill()
        await self._wait_for_exit()

    async def _wait_for_exit(self) -> None:
        with contextlib.suppress(TimeoutError):  # the child may be stuck in a kernel driver
            await asyncio.wait_for(self._process.wait(), EXIT_TIMEOUT)

    def kill(self) -> None:
        """Kill the child's process group, including any compilers and linkers."""
        if self._process.returncode is None:
            kill_group(self._process.pid)


@asynccontextmanager
async def start_probe(module: str, *arguments: str, timeout: float) -> AsyncIterator[ProbeProcess]:
    """Run ``python -m module arguments`` as a `ProbeProcess` until the context exits."""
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
        return f"the process exited with code {status}"
    try:
        name = signal.Signals(-status).name
    except ValueError:
        name = f"signal {-status}"
    return f"the process was killed by {name}"


class ProbeChannel:
    """The child's end of a probe: sends messages to the parent and bounds the child's lifetime."""

    def __init__(self) -> None:
        # Drivers print to stdout too, and the parent must read our lines only.
        self._channel = os.fdopen(os.dup(1), "w", encoding="utf-8")
        os.dup2(2, 1)
        # SIGALRM's default action kills the process even if a driver never returns.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(MAX_SILENCE)
        threading.Thread(target=_exit_with_parent, daemon=True).start()

    def send(self, **document: object) -> None:
        """Send the keyword arguments to the parent as one JSON object."""
        print(json.dumps(document), file=self._channel, flush=True)
        signal.alarm(MAX_SILENCE)


def _exit_with_parent() -> None:
    """Exit on EOF on stdin, which the parent holds open."""
    while os.read(0, 4096):
        continue
    os._exit(0)
