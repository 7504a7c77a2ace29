"""Runs several peers in the foreground as if they were one process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence

from paramserver.base import TERMINATION_SIGNALS, echo
from paramserver.launch.children import POLL_INTERVAL
from paramserver.launch.launcher import PeerCommand, describe_exit


async def run_together(module: str, commands: Mapping[str, Sequence[str]]) -> int:
    """Run ``python -m module arguments`` for each command, until all of them have exited.

    The children write to this process's stdout and stderr, and receive its termination signals.
    One that exits does not affect the others.

    Args:
        module: The module to run.
        commands: Each child's arguments, by name. ``--launcher FD`` is appended, which the child
            must pass to `paramserver.launch.lifeline.die_with_launcher`.

    Returns:
        The first nonzero return code, which is minus the number of a fatal signal; otherwise 0.
    """
    running: dict[str, subprocess.Popen[bytes]] = {}
    received: list[int] = []

    def forward(number: int) -> None:
        received.append(number)
        for process in running.values():
            process.send_signal(number)

    for number in TERMINATION_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
            asyncio.get_running_loop().add_signal_handler(number, forward, number)
    result = 0
    with contextlib.ExitStack() as stack:
        read, write = os.pipe()
        stack.callback(os.close, read)
        stack.callback(os.close, write)
        for name, arguments in commands.items():
            running[name] = stack.enter_context(_start(module, arguments, read))
            stack.callback(running[name].kill)
        while running:
            await asyncio.sleep(POLL_INTERVAL)
            for name in [name for name, process in running.items() if process.poll() is not None]:
                code = running.pop(name).returncode
                result = result or code
                if running and not received:
                    echo(f"{name} {describe_exit(code)}; still running: {', '.join(running)}")
    return result


def _start(module: str, arguments: Sequence[str], pipe: int) -> subprocess.Popen[bytes]:
    """Start a child in its own session, so that it does not get the terminal's Ctrl-C twice."""
    command = PeerCommand(module, tuple(arguments)).argv(f"--launcher={pipe}")
    return subprocess.Popen(
        command, stdin=subprocess.DEVNULL, pass_fds=(pipe,), start_new_session=True
    )
