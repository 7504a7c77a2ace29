"""Stops and deletes a run through the SSH agents of its hosts.

The agent is sent at each login, and needs neither an installation nor a daemon that answers. These
functions therefore also work on a full disk, with frozen processes, and on another release's run.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

from nodes.run.detached.ssh.record import RunRecord, SshRunInfo
from paramserver.base import echo, join_first
from paramserver.errors import NotReady, TryAgain, UserError
from paramserver.remote import LINGER, RunAction, log_in


async def stop_by_signal(info: SshRunInfo, timeout: float) -> list[str]:
    """Have a run's daemons stop it, and kill what is left of it after ``timeout`` seconds.

    Returns:
        The hosts on which it was killed.

    Raises:
        TryAgain: A host has not confirmed the end.
    """
    killed = await _ask(info, info.holders, "stop", timeout)
    _require_answers(info, info.holders - killed.keys(), "stop")
    return sorted(host for host in killed if killed[host])


async def require_idle(info: SshRunInfo) -> None:
    """Raise `UserError` if a host has a process of the run, and `TryAgain` if one does not answer."""
    # This command may have started daemons itself, which exit by themselves.
    running = await _ask(info, info.holders, "check", 2 * LINGER if info.is_compatible else 0.0)
    if any(running.values()):
        raise UserError(f"run {info.daemons.run} has not ended: `paramserver runs stop` ends it")
    _require_answers(info, info.holders - running.keys(), "delete --force")


async def delete_from_hosts(record: RunRecord, *, purge: bool, lost: Collection[str] = ()) -> None:
    """End a run's processes, delete its files from its hosts, and close its record.

    Args:
        record: The run's record.
        purge: True to also delete its data from the hosts' caches.
        lost: Hosts that are known not to answer, and are left to a later command.

    Raises:
        TryAgain: A host has not confirmed the deletion. The record keeps it for the next attempt.
    """
    record.close()  # first, so that no other command restarts a daemon
    info = record.read()
    hosts = info.holders | info.caching if purge else info.holders
    deleted = await _ask(info, hosts.difference(lost), "purge" if purge else "delete")
    record.forget_hosts(deleted, purged=purge)
    _require_answers(info, hosts - deleted.keys(), "delete")


async def _ask(
    info: SshRunInfo, hosts: Collection[str], action: RunAction, timeout: float = 0.0
) -> dict[str, bool]:
    """Log in to ``hosts``, and return the result of `AgentConnection.act_on_run` where it succeeds."""
    answers = {}
    stop = threading.Event()

    def ask(host: str) -> None:
        try:
            with log_in(host, info.config, info.daemons.cluster.timeout, stop) as connection:
                answers[host] = connection.act_on_run(info.daemons.submission, action, timeout)
        except (NotReady, TryAgain) as error:
            if not stop.is_set():
                echo(f"warning: {host}: {' '.join(str(error).split())}")

    # Each host needs its own thread, because a daemon may exit only after another has got its signal.
    with ThreadPoolExecutor(len(hosts) or 1, "ssh") as threads:
        try:
            asking = [threads.submit(copy_context().run, ask, host) for host in hosts]
            await asyncio.gather(*map(asyncio.wrap_future, asking))
        finally:
            stop.set()
    return answers


def _require_answers(info: SshRunInfo, missed: Collection[str], verb: str) -> None:
    if missed:
        raise TryAgain(
            f"{join_first(sorted(missed))} may still have files or processes of the run: "
            f"`paramserver runs {verb} {info.daemons.run}` tries again"
        )
