"""Trains a recipe with real ``paramserver`` processes on the hosts of a `Network`."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from typing import Any

from paramserver.base.waiting import cancel_and_wait
from paramserver.errors import NotReady
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.processes import START_TIMEOUT
from scripts.benchmarks.suites.slowlink.network import Host, Network
from scripts.benchmarks.suites.training_run import (
    Event,
    log_tail,
    read_events,
    set_options,
    train_arguments,
)

BOTH = "shard,worker"
COORDINATOR_PORT = 7000
PEER_KEYS = ("replicas", "timeout", "session_timeout", "recovery_timeout")
"""The keys of the section ``cluster`` that the peers need too."""
RUN_TIMEOUT = 3600.0
POLL_INTERVAL = 0.05


@dataclass(frozen=True)
class Training:
    """The outcome of a run.

    Attributes:
        result: What `paramserver train --json` printed.
        events: Its event log.
        traffic: Bytes between the hosts, from before the first peer started until the driver exited.
        delay_cpu_seconds: The CPU time of the network's delay processes during that time.
    """

    result: dict[str, Any]
    events: list[Event]
    traffic: int
    delay_cpu_seconds: float


class Cluster:
    """A coordinator on the first host and one peer per host, which talk over TCP with TLS.

    The hosts share the cache of prepared data, so the data set does not cross the network, as in a
    second run on real machines.

    Args:
        network: The hosts.
        roles: The roles of each host's peer, as for ``--roles``; by default `BOTH` everywhere.
        device: The peers' ``device.select``.
        keys: Recipe keys by dotted name; the peers get those that `PEER_KEYS` names.
    """

    def __init__(
        self,
        network: Network,
        roles: Sequence[str] | None = None,
        device: str = "cpu",
        keys: Mapping[str, Any] | None = None,
    ) -> None:
        self.network = network
        self.roles = tuple(roles or [BOTH] * len(network.hosts))
        self.address = f"{network.hosts[0].address}:{COORDINATOR_PORT}"
        shared = {f"cluster.{key}" for key in PEER_KEYS}
        values = {key: value for key, value in (keys or {}).items() if key in shared}
        self._options = [f"--set={o}" for o in set_options({**values, "device.select": device})]
        self._stack = AsyncExitStack()
        self._peers: dict[int, asyncio.subprocess.Process] = {}
        self._directory = Path()
        self._runs = 0

    async def __aenter__(self) -> Cluster:
        """Start the processes, and wait until they have joined; raise `NotReady` if one fails."""
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._stack)
            directory = self._stack.enter_context(TemporaryDirectory(prefix="bench-"))
            self._directory = Path(directory)
            self._secret.touch(0o600)
            self._secret.write_text(token_hex(32))
            options = "--embedded", "--roles=none", f"--listen={self.address}"
            first = self.network.hosts[0]
            await _joined(
                *await self._start(first, "coordinator", "paramserver", "start", *options)
            )
            for started in [await self._start_peer(index) for index in range(len(self.roles))]:
                await _joined(*started)
            stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    @property
    def join_options(self) -> list[str]:
        """The options with which a command reaches this cluster."""
        return [f"--join={self.address}", f"--secret-file={self._secret}"]

    @property
    def events(self) -> list[Event]:
        """The events so far of the latest run."""
        return read_events(self._output)

    async def restart(self, index: int) -> None:
        """Kill a host's peer with SIGKILL, and start another; do not wait for it to join."""
        self._peers[index].kill()
        await self._peers[index].wait()
        await self._start_peer(index)

    async def train(self, recipe: str, keys: Mapping[str, Any]) -> dict[str, Any]:
        """Drive a run from the first host, and return its result; raises like `run_driver`."""
        self._runs += 1
        workers = sum("worker" in roles for roles in self.roles)
        keys = {"cluster.min_workers": workers, **keys}
        host = self.network.hosts[0]
        return await run_driver(host, recipe, keys, self._output, *self.join_options)

    @property
    def _secret(self) -> Path:
        return self._directory / "secret"

    @property
    def _output(self) -> Path:
        return self._directory / f"run-{self._runs}"

    async def _start_peer(self, index: int) -> tuple[asyncio.subprocess.Process, Path]:
        host, roles = self.network.hosts[index], self.roles[index]
        # The name of a killed peer is taken until its session expires.
        name = f"{host.name}-{token_hex(2)}" if index in self._peers else host.name
        options = f"--roles={roles}", f"--listen={host.address}:0", f"--join={self.address}"
        command = "worker" if "worker" in roles else "start"
        self._peers[index], log = await self._start(host, name, "paramserver", command, *options)
        return self._peers[index], log

    async def _start(
        self, host: Host, name: str, *command: str
    ) -> tuple[asyncio.subprocess.Process, Path]:
        log, env = self._directory / f"{name}.log", environments.for_ours(len(host.cores))
        options = f"--name={name}", f"--secret-file={self._secret}", *self._options
        running = host.running(*command, *options, log=log, env=env)
        return await self._stack.enter_async_context(running), log


async def _joined(process: asyncio.subprocess.Process, log: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while "listening on" not in log.read_text():  # noqa: ASYNC240
        if process.returncode is not None or time.monotonic() > deadline:
            raise NotReady(f"{log.stem} did not start: {log_tail(log)}")
        await asyncio.sleep(POLL_INTERVAL)


async def run_driver(
    host: Host, recipe: str, keys: Mapping[str, Any], output: Path, *options: str
) -> dict[str, Any]:
    """Run `paramserver train` on a host with ``keys`` as ``--set``, and return its result.

    Raises:
        NotReady: The command failed or timed out.
    """
    arguments = *train_arguments(recipe, set_options(keys), output), *options
    log, env = output.with_suffix(".log"), environments.for_ours(len(host.cores))
    async with host.running("paramserver", *arguments, log=log, env=env) as process:
        try:
            out, _ = await asyncio.wait_for(process.communicate(), RUN_TIMEOUT)
        except TimeoutError:
            raise NotReady(f"paramserver train timed out after {RUN_TIMEOUT:g} s") from None
    if process.returncode != 0:
        raise NotReady(f"paramserver train exited with code {process.returncode}: {log_tail(log)}")
    return dict(json.loads(out))


async def train(
    network: Network,
    recipe: str,
    keys: Mapping[str, Any],
    *,
    roles: Sequence[str] | None = None,
    device: str = "cpu",
    during: Callable[[Cluster], Coroutine[Any, Any, None]] | None = None,
) -> Training:
    """Start a `Cluster`, train a recipe on it, and stop it.

    Args:
        network: The hosts.
        recipe: A bundled recipe's name, or a file.
        keys: Its overrides, by dotted key.
        roles: See `Cluster`.
        device: See `Cluster`.
        during: Runs alongside the driver, for example to inject faults.

    Raises:
        NotReady: A peer did not start, or the run failed or timed out.
    """
    traffic, seconds = network.traffic, network.delay_cpu_seconds
    async with Cluster(network, roles, device, keys) as cluster:
        beside = asyncio.create_task(during(cluster) if during else asyncio.sleep(0))
        try:
            result = await cluster.train(recipe, keys)
            if beside.done():
                beside.result()
        finally:
            await cancel_and_wait(beside)
        traffic, seconds = network.traffic - traffic, network.delay_cpu_seconds - seconds
        return Training(result, cluster.events, traffic, seconds)
