"""Runs the driver of a detached run in a child process of a shard, or of a host's daemon.

A crash of the driver then does not take its parent down.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import tempfile
from collections.abc import Iterator
from pathlib import Path

import paramserver.peer
from paramserver.base import in_background, new_identity
from paramserver.config import ClusterConfig, ClusterSecret, FrozenModel, PeerConfig
from paramserver.launch import (
    POLL_INTERVAL,
    BootstrapInfo,
    Child,
    PeerCommand,
    SurveyedHost,
    stop_children,
)
from paramserver.remote.detached.stored import RunState
from paramserver.remote.detached.writer import LOG_FILE

log = logging.getLogger(__name__)

TRACEBACK = "Traceback (most recent call last):"
DRIVER_MODULE = "nodes.builtin.driver.detached"
MIN_START_TIMEOUT = 120.0
"""Seconds that a driver may take to join the cluster, however short the cluster's timeouts are."""
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "VECLIB_MAXIMUM_THREADS": "1"}


class DriverJob(FrozenModel):
    """The settings that a shard passes to the driver process that it starts for a detached run.

    Nothing in ``config`` comes from the run's submitter.

    Attributes:
        name: The name of the driver's peer.
        config: The shard's configuration, with free ports.
        state: The run's stored state, with the tenure that the shard has claimed for the new driver.
        log: The file that receives the driver's output.
    """

    name: str
    config: PeerConfig
    state: RunState
    log: Path


class HostedJob(FrozenModel):
    """The settings that a host's daemon passes to the driver of a run over SSH.

    Attributes:
        module: The module that drives this kind of run. A shard never lets a submitter choose that.
        storage: The daemon's storage.
        directory: A private directory on the same file system, for the driver's temporary files.
        state: The run's stored state, with the tenure that the daemon has claimed for the driver.
        cluster: The cluster's name and the timeouts for requests to the daemon.
        hosts: The run's hosts, this one first.
        address: The IP address at which the others reach it.
    """

    module: str
    storage: Path
    directory: Path
    state: RunState
    cluster: ClusterConfig
    hosts: tuple[SurveyedHost, ...]
    address: str


@contextlib.contextmanager
def _started(module: str, job: DriverJob | HostedJob, output: Path) -> Iterator[Child]:
    """Start a driver, with its job in a file beside its ``output``, and kill it after the block."""
    path = output.with_name("job.json")
    path.write_text(job.model_dump_json())
    child = Child(PeerCommand(module, (str(path),), ONE_THREAD), output)
    try:
        yield child
    finally:
        stop_children([child], grace=0.0)


async def run_hosted_driver(job: HostedJob, secret: ClusterSecret, daemon: str) -> str | None:
    """Run the driver of a run over SSH until it exits; the result is that of `run_driver_process`.

    Args:
        job: What to drive.
        secret: The daemon's secret.
        daemon: The daemon's address on this host.
    """
    try:
        job.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="driver-", dir=job.directory) as directory:
            job = job.model_copy(update={"directory": Path(directory)})
            output = job.directory / LOG_FILE.format(job.state.tenure)
            with _started(job.module, job, output) as child:
                child.send_bootstrap(BootstrapInfo(secret, daemon))
                while (code := child.process.poll()) is None:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL)
                return _describe_exit(child, code, "the driver")
    except OSError as error:
        return f"cannot start a driver on {job.hosts[0].name}: {error.strerror}"


async def run_driver_process(
    peer: paramserver.peer.Peer, secret: ClusterSecret, state: RunState, leaving: asyncio.Event
) -> str | None:
    """Start a child process that drives the stored run ``state``, and wait until it exits.

    The result describes what went wrong, or is None on success. Cancelling the call kills the process.
    Once ``leaving`` is set, the process gets SIGTERM, on which it saves the run and exits.
    """
    config = peer.config
    name = new_identity(None, "driver").name
    cluster = config.cluster.model_copy(update={"port": 0})
    status = config.status.model_copy(update={"port": 0})
    config = config.model_copy(update={"cluster": cluster, "status": status})
    uses_zookeeper = config.cluster.zookeeper.address is not None
    try:
        with tempfile.TemporaryDirectory(prefix="paramserver-driver-") as directory:
            output = Path(directory) / "driver.log"
            job = DriverJob(name=name, config=config, state=state, log=output)
            with _started(DRIVER_MODULE, job, output) as child:
                join = peer.join or ("" if uses_zookeeper else peer.address)
                child.send_bootstrap(BootstrapInfo(secret, join))
                async with in_background(_terminate_when(leaving, child)):
                    return await _watch(peer, child, name)
    except OSError as error:
        return f"cannot start a driver on {peer.me.name}: {error.strerror}"


async def _terminate_when(leaving: asyncio.Event, child: Child) -> None:
    await leaving.wait()
    child.process.terminate()


async def _watch(peer: paramserver.peer.Peer, child: Child, name: str) -> str | None:
    """Wait until a driver exits, or has been out of the cluster for too long.

    Return a description of what went wrong, or None if the driver exited successfully.
    """
    coordinator = peer.coordinator
    patience = peer.config.cluster.recovery_timeout
    left = max(patience, MIN_START_TIMEOUT)
    while (code := child.process.poll()) is None:
        await asyncio.sleep(POLL_INTERVAL)
        if name in coordinator.members.current:
            left = patience
        elif coordinator.state == "connected":
            left -= POLL_INTERVAL
            if left < 0:
                return "it stopped responding"
    return _describe_exit(child, code, name)


def _describe_exit(child: Child, code: int, name: str) -> str | None:
    if code < 0:
        return f"it was killed by signal {-code}"
    output = child.tail().strip()
    start = output.rfind(TRACEBACK)
    if code and start >= 0:  # the driver could not store it any more
        log.warning("%s crashed: %s", name, output[start:])
    return (output.rpartition("\n")[2].strip() or f"exit code {code}") if code else None
