"""Trains a recipe with real ``paramserver`` processes on the hosts of a `Network`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from typing import Any

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import Command
from scripts.benchmarks.suites.jobs import Job, set_options
from scripts.benchmarks.suites.slowlink.network import Network

BOTH = "shard,worker"
COORDINATOR_PORT = 7000
PEER_KEYS = ("replicas", "timeout", "session_timeout", "failure_timeout", "recovery_timeout")
"""The keys of the section ``cluster`` that the peers need too."""


class Cluster(AsyncExitStack):
    """A coordinator on the first host and one peer per host, which talk over TCP with TLS.

    The hosts share the cache of prepared data, so the data set does not cross the network, as in a
    second run on real machines.

    Args:
        network: The hosts.
        roles: The roles of each host's peer, as for ``--roles``.
        device: The peers' ``device.select``.
        keys: Recipe keys by dotted name; the peers get those that `PEER_KEYS` names.

    Attributes:
        join_options: The options with which a command reaches this cluster.
        peers: The peers that have been started, by the index of their host.
    """

    def __init__(
        self, network: Network, roles: Sequence[str], device: str, keys: Mapping[str, Any]
    ) -> None:
        super().__init__()
        self.network = network
        self._roles = roles
        self._address = f"{network.hosts[0].address}:{COORDINATOR_PORT}"
        self._directory = self.enter_context(TemporaryDirectory(prefix="bench-"))
        secret = Path(self._directory, "secret")
        secret.touch(0o600)
        secret.write_text(token_hex(32))
        self.join_options = f"--secret-file={secret}", f"--join={self._address}"
        shared = {key: keys[key] for name in PEER_KEYS if (key := f"cluster.{name}") in keys}
        self._options = [f"--set={o}" for o in set_options({**shared, "device.select": device})]
        self.peers: dict[int, Command] = {}

    async def start(self) -> None:
        """Start the processes, and wait until they have joined; raise `NotReady` if one fails."""
        options = "--embedded", "--roles=none", f"--listen={self._address}", self.join_options[0]
        host = self.network.hosts[0]
        # In the user's state directory, the coordinator would find the last cluster at this address.
        env = environments.for_ours(len(host.cores)) | {"XDG_STATE_HOME": self._directory}
        command = host.running("paramserver", "start", *options, *self._options, env=env)
        await (await self.enter_async_context(command)).until_logged("listening on")
        for index in range(len(self._roles)):
            await self.start_peer(index)
        for peer in self.peers.values():
            await peer.until_logged("listening on")

    async def start_peer(self, index: int) -> None:
        """Start a host's peer, after killing any earlier one; do not wait for it to join."""
        host = self.network.hosts[index]
        roles = self._roles[index]
        name = host.name
        if index in self.peers:
            self.peers[index].process.kill()
            name += f"-{token_hex(2)}"  # a killed peer's name is taken until its session expires
        command = "paramserver", "worker" if "worker" in roles else "start", f"--roles={roles}"
        options = f"--name={name}", f"--listen={host.address}:0", *self.join_options, *self._options
        self.peers[index] = await self.enter_async_context(host.running(*command, *options))

    def training(self, job: Job) -> AbstractAsyncContextManager[Command]:
        """Drive a run from the first host; it starts when all workers have joined."""
        workers = sum("worker" in roles for roles in self._roles)
        job = job.with_keys({"cluster.min_workers": workers})
        return self.network.hosts[0].running(*job.command(*self.join_options))
