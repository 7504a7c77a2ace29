"""The lifeline is a pipe from a launcher to its child, which makes the child exit with the launcher.

No launched peer may outlive its launcher, even if the launcher is killed with SIGKILL and runs no
cleanup. An orphan would keep its memory, its GPU and its port forever. The launcher therefore writes
one line of `BootstrapInfo` to the pipe, and keeps the write end open. The kernel closes that end
however the launcher exits. Three mechanisms cover all cases:

1. The child reads EOF, and shuts down without draining (`watch_lifeline`). This is also how a launcher
   stops a child on purpose, and it works through ``srun`` on another machine.
2. A stopped or hung child cannot read. It has therefore asked Linux for SIGKILL when its parent exits
   (`die_with_launcher`). On other systems, a thread stands in for that signal.
3. Linux sends no signal if the parent had exited before that request. The child therefore checks the
   pipe for a hangup after it has made the request.

For example, ``paramserver train`` starts peer-0 and peer-1, and is killed 2 s later. peer-0 is already
running, so Linux kills it. peer-1 is still importing its modules, and has not asked for the signal yet.
It asks 1 s later, finds the pipe closed, and exits. If it checked the pipe before asking, the launcher
could die between the two calls, and the signal would never come.
"""

from __future__ import annotations

import asyncio
import os
import select
from collections.abc import Callable

from paramserver.errors import NotReady, TryAgain
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.operating_system import die_with_parent

MAX_BOOTSTRAP_BYTES = 65536
"""Maximum size of an encoded `BootstrapInfo`."""
SHUTDOWN_TIMEOUT = 2.0
"""Seconds within which a child exits after its launcher."""


def read_bootstrap_info(fd: int) -> BootstrapInfo:
    """Read the cluster's address and secret, which the launcher sends over the pipe ``fd``.

    The call blocks until the launcher writes them or exits.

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


def die_with_launcher(fd: int) -> None:
    """Ask the kernel to kill this process when its launcher exits, even if this process is stopped.

    Linux sends the signal when the thread that started the child exits, so that thread must outlive
    the run.

    Raises:
        TryAgain: The launcher already exited, so no signal would arrive.
    """
    die_with_parent()
    lifeline = select.poll()
    lifeline.register(fd, select.POLLHUP)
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
