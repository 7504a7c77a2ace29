"""Rotates a cluster's secret by the documented procedure, again and again."""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from paramserver.config.keyring import Keyring
from paramserver.config.sections import ClusterConfig
from paramserver.errors import AuthenticationFailed, NotReady
from paramserver.monitor.doctor.cluster import check_cluster
from paramserver.rpc.tcp.dial import connect
from paramserver.rpc.wire.handshake import Identity

PHASE_TIMEOUT = 120.0
"""Seconds allowed for all processes to finish a phase."""
MAX_PAUSE = 0.3
"""The longest pause, in seconds, between the edits of two files, and in the middle of an edit."""


class Rotation:
    """Gives each of ``holders`` a secret file of its own in ``directory``, and edits these files.

    Attributes:
        completed: The number of rotations after which the old secret was refused.
    """

    def __init__(self, directory: Path, holders: Sequence[str], seed: int) -> None:
        self._rng = random.Random(seed)
        self._secret = secrets.token_hex(32)
        self.files = {name: directory / f"{name}.secret" for name in holders}
        self.completed = 0
        for path in self.files.values():
            path.touch(0o600)
            path.write_text(f"{self._secret}\n")

    def __repr__(self) -> str:
        return f"<Rotation of {len(self.files)} files, {self.completed} completed>"

    async def run(self, config: ClusterConfig, address: str, done: Callable[[], bool]) -> None:
        """Rotate the secret of the cluster at ``address`` until ``done()``, and at least once.

        Raises:
            NotReady: A phase did not finish, or a removed secret was accepted.
        """
        while not (self.completed and done()):
            old = self._secret
            new = secrets.token_hex(32)
            for phase in (f"{old}\n{new}\n", f"{new}\n{old}\n", f"{new}\n"):
                await self._edit_files(phase)
                await self._until_finished(config, address)
            self._secret = new
            try:
                intruder = Identity(config.name, "intruder", 1, "client")
                (await connect(address, intruder, old.encode(), timeout=PHASE_TIMEOUT)).abort()
            except AuthenticationFailed:
                self.completed += 1
            else:
                raise NotReady("a removed secret was accepted")

    async def _edit_files(self, text: str) -> None:
        """Replace the files in random order. Some are half-written for a while before."""
        for path in self._rng.sample(list(self.files.values()), len(self.files)):
            # A process that starts must find its file complete, so restarted shards get no half of it.
            if not path.name.startswith("shard"):
                path.write_text(text[: self._rng.randrange(len(text))])
                await asyncio.sleep(self._rng.uniform(0, MAX_PAUSE))
            staged = path.with_suffix(".new")
            staged.touch(0o600)
            staged.write_text(text)
            staged.replace(path)
            await asyncio.sleep(self._rng.uniform(0, MAX_PAUSE))

    async def _until_finished(self, config: ClusterConfig, address: str) -> None:
        """Repeat ``paramserver doctor`` until it finds the same secrets in all processes."""
        deadline = time.monotonic() + PHASE_TIMEOUT
        join = address if config.zookeeper.address is None else None
        keyring = Keyring(next(iter(self.files.values())))
        while True:
            lines: list[str] = []
            await check_cluster(config, join, keyring, lines.append)
            if any("the same secrets are held" in line for line in lines):
                return
            if time.monotonic() > deadline:
                raise NotReady("\n".join(["a phase of the rotation did not finish:", *lines]))
            await asyncio.sleep(MAX_PAUSE)
