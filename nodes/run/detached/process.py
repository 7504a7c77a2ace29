"""The main function of a driver's process, whose command-line arguments are ``JOB --lifeline FD``.

`paramserver.remote.driver_process` starts that process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from nodes.run.detached.successor import Successor
from nodes.run.driver.peers import Daemons
from paramserver.base import POLL_INTERVAL, echo, in_background, new_identity, run_loop
from paramserver.checkpoint import Manifest, attempt_and_step, open_directory
from paramserver.cli import start_logging
from paramserver.errors import NotReady, ParamserverError, StorageFailed
from paramserver.launch import BootstrapInfo, die_with_launcher, read_bootstrap_info
from paramserver.operating_system import volunteer_for_oom_killer
from paramserver.remote import HostedJob, RunWriter, StoredRun
from paramserver.remote.daemon.messages import DriverEndpoint, DriverRegistered, RegisterDriver
from paramserver.rpc import ConnectionPool, Identity, TcpNetwork


def run_driver(drive: Callable[[bytes, BootstrapInfo], Awaitable[None]]) -> None:
    """Call ``drive`` with this process's encoded job. The process exits if its parent dies."""
    lifeline = int(sys.argv[-1])
    die_with_launcher(lifeline)
    volunteer_for_oom_killer()  # instead of the parent
    start_logging(verbose=False)
    job = Path(sys.argv[1]).read_bytes()
    info = read_bootstrap_info(lifeline)

    async def run() -> None:
        try:
            await drive(job, info)
        except ParamserverError as error:
            echo(str(error))
            os._exit(error.exit_code)  # without waiting for a thread that the storage blocks

    run_loop(run())


async def drive_on_host(
    create: Callable[[RunWriter], Successor[Any]], document: bytes, daemon: BootstrapInfo
) -> None:
    """Drive a run on an SSH host, and send heartbeats to that host's daemon meanwhile.

    ``document`` is the run's `HostedJob` as JSON, and ``create`` returns the session that trains it.
    """
    job = HostedJob.model_validate_json(document)
    stored = StoredRun(open_directory(job.storage, needs_links=False), job.state.run)
    stored.read_index(job.state)  # going on without it would silently drop the returned files
    session = create(RunWriter(stored, job.state, job.directory))
    identity = Identity(job.cluster.name, *new_identity(None, "driver"), "client")
    pool = ConnectionPool(TcpNetwork(identity, daemon.secret))
    published: DriverEndpoint | None = None
    reply = DriverRegistered()

    async def send_heartbeat(write_error: str | None = None) -> None:
        nonlocal reply
        heartbeat = RegisterDriver(published, write_error or session.stored.write_error)
        with contextlib.suppress(ParamserverError):  # the daemon replaces a silent driver
            reply = await pool.request(daemon.join, heartbeat, timeout=job.cluster.timeout)
            if reply.hand_over:
                session.stored.hand_over()

    async def send_heartbeats() -> None:
        while True:
            await send_heartbeat()
            await asyncio.sleep(POLL_INTERVAL)

    async def publish(endpoint: DriverEndpoint) -> None:
        nonlocal published
        published = endpoint
        await send_heartbeat()

    async def wait_for_standby(manifest: Manifest) -> str:
        _, step = attempt_and_step(manifest.folder)
        while reply.standby is not None:  # the daemon gives up on a standby that makes no progress
            if reply.safe_step is not None and reply.safe_step >= step:
                return f"on {reply.standby}"
            await asyncio.sleep(POLL_INTERVAL / 4)
        raise NotReady("no other host copies the run")

    session.use_daemons(Daemons(job.hosts, job.address, publish, wait_for_standby))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, session.stored.hand_over)
    try:
        async with in_background(send_heartbeats()):
            await session.drive()
    except (StorageFailed, OSError) as error:
        await send_heartbeat(str(error))  # because a full disk has no room for it in the log
        raise
    finally:
        await pool.close()
