"""The lifeline: a pipe from a launcher to each of its children.

The launcher writes one line of JSON into it, with the cluster's secret and address: arguments and
environment would show them to others. Then it keeps the pipe open. However the launcher ends, the
child reads the end of file and ends too. A frozen child cannot read: on Linux the system kills it.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import os
import select
import signal
from collections.abc import Callable
from dataclasses import asdict, dataclass

from paramserver.errors import NotReady, TryAgain

MAX_BOOTSTRAP_BYTES = 65536
"""The most bytes of the handover."""
SHUTDOWN_TIMEOUT = 2.0
"""Seconds that a child has to end after its launcher."""
PR_SET_PDEATHSIG = 1  # from Linux's prctl.h; other systems have none


@dataclass(frozen=True, slots=True)
class BootstrapInfo:
    """What a launcher tells a child: the cluster's secret (hex) and the address to join."""

    secret: str
    join: str

    def encode(self) -> bytes:
        """Return the line for the pipe."""
        return json.dumps(asdict(self)).encode() + b"\n"


def read_bootstrap_info(fd: int) -> BootstrapInfo:
    """Read the first line of the lifeline ``fd``; block until the launcher has written it or ended.

    Raises:
        TryAgain: the launcher has ended.
        NotReady: the pipe holds something else.
    """
    line = b""
    while not line.endswith(b"\n") and len(line) < MAX_BOOTSTRAP_BYTES:
        try:
            chunk = os.read(fd, 1)
        except OSError as error:
            raise NotReady(f"cannot read the lifeline (file descriptor {fd}): {error}") from error
        if not chunk:
            break
        line += chunk
    if not line:
        raise TryAgain("the launcher ended before it sent the address to join")
    try:
        return BootstrapInfo(**json.loads(line))
    except (ValueError, TypeError) as error:
        raise NotReady(
            f"the lifeline (file descriptor {fd}) holds no handover; it is for children of "
            "`node train` only"
        ) from error


def die_with_launcher(fd: int) -> None:
    """Have the system kill this process when its launcher ends, also while this process is frozen.

    Linux does so when the thread ends that started the child; a launcher's waits for the run's end.

    Raises:
        TryAgain: the launcher has ended already, so there will be no signal.
    """
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    lifeline = select.poll()
    lifeline.register(fd, 0)
    if any(event & select.POLLHUP for _, event in lifeline.poll(0)):
        raise TryAgain("the launcher has ended")


async def watch_lifeline(fd: int, on_exit: Callable[[], None]) -> None:
    """Wait for the launcher's end, then call ``on_exit``, which must end this process in good order.

    If that takes too long, the process is ended by force, within 2 s of the launcher's end.
    """
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def readable() -> None:
        try:
            chunk = os.read(fd, 4096)
        except BlockingIOError:
            return
        except OSError:
            chunk = b""
        if not chunk:
            loop.remove_reader(fd)
            ended.set()

    os.set_blocking(fd, False)
    loop.add_reader(fd, readable)
    try:
        await ended.wait()
    finally:
        loop.remove_reader(fd)
    on_exit()
    loop.call_later(SHUTDOWN_TIMEOUT * 0.75, os._exit, 75)
