"""The lifeline: a pipe from a launcher to a child, which makes the child exit with the launcher.

The launcher writes `BootstrapInfo` as one line, and keeps the pipe open. However the launcher exits,
the child reads EOF and shuts down. A stopped child cannot read, so Linux also kills it with a
parent-death signal.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import select
import signal
from collections.abc import Callable

from paramserver.errors import NotReady, TryAgain
from paramserver.peer.launch.bootstrap import BootstrapInfo

MAX_BOOTSTRAP_BYTES = 65536
"""Maximum size of an encoded `BootstrapInfo`."""
SHUTDOWN_TIMEOUT = 2.0
"""Seconds within which a child exits after its launcher."""
PR_SET_PDEATHSIG = 1  # from Linux's prctl.h; other systems have none


def read_bootstrap_info(fd: int) -> BootstrapInfo:
    """Read the first line of the lifeline ``fd``, blocking until the launcher writes or exits.

    Raises:
        TryAgain: The launcher exited.
        NotReady: The pipe is unreadable or contains something else.
    """
    try:
        # Unbuffered, so that nothing after the line is consumed.
        with open(fd, "rb", buffering=0, closefd=False) as lifeline:
            line = lifeline.readline(MAX_BOOTSTRAP_BYTES)
    except OSError as error:
        raise NotReady(f"cannot read the lifeline (file descriptor {fd}): {error}") from error
    if not line:
        raise TryAgain("the launcher exited before it sent the address to join")
    return BootstrapInfo.decode(line, f"on file descriptor {fd}: --lifeline")


def die_with_parent(number: signal.Signals = signal.SIGKILL) -> None:
    """Ask Linux to signal this process when the thread that created it exits; elsewhere do nothing."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(number), 0, 0, 0)


def die_with_launcher(fd: int) -> None:
    """Ask the kernel to kill this process when its launcher exits, even if this process is stopped.

    Linux sends the signal when the thread that started the child exits, so that thread must outlive
    the run.

    Raises:
        TryAgain: The launcher already exited, so no signal would arrive.
    """
    die_with_parent()
    lifeline = select.poll()
    lifeline.register(fd, 0)
    if any(event & select.POLLHUP for _, event in lifeline.poll(0)):
        raise TryAgain("the launcher exited")


async def watch_lifeline(fd: int, on_exit: Callable[[], None]) -> None:
    """Wait for the launcher to exit, then call ``on_exit`` to start a graceful shutdown.

    If the shutdown hangs, the process is terminated within `SHUTDOWN_TIMEOUT`.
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
