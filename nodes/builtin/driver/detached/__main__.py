"""The driver process that a shard starts to train a run that was submitted to the cluster.

It trains only recipes, so a submitter cannot make a shard execute code.
"""

from __future__ import annotations

import asyncio
import signal

from nodes.builtin.driver.detached.successor import RecipeSuccessor
from nodes.run import run_driver
from paramserver.base import echo, new_identity
from paramserver.checkpoint import open_storage
from paramserver.files import Cache
from paramserver.launch import BootstrapInfo
from paramserver.peer import Peer
from paramserver.remote import LOG_FILE, DriverJob, RunWriter, StoredRun


async def _drive(document: bytes, info: BootstrapInfo) -> None:
    job = DriverJob.model_validate_json(document)
    storage = open_storage(job.config.cluster)
    assert storage is not None
    with Cache.default().scratch() as directory:
        writer = RunWriter(StoredRun(storage, job.state.run), job.state, directory)
        (directory / LOG_FILE.format(job.state.tenure)).symlink_to(job.log)
        echo(f"run {job.state.run}: driving it on {job.state.host}")
        identity = new_identity(job.name)
        peer = Peer(job.config, identity, info.secret, join=info.join or None, candidate=False)
        async with peer.running():
            session = RecipeSuccessor(writer, peer)
            # Until here SIGTERM ends the process at once, which has trained nothing yet.
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, session.stored.hand_over)
            await session.drive()


if __name__ == "__main__":
    run_driver(_drive)
