"""The baseline with a network: rows as Redis strings, read with MGET and written with MSET.

The server has a Unix socket, huge pages and no persistence. The client calls hiredis directly, since
redis-py would add Python code per key.
"""

from __future__ import annotations

import re
import socket
import time
from typing import Any

import hiredis
import numpy as np

from paramserver.base.arrays import Floats
from paramserver.errors import NotReady
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.processes import MEASURE_TIMEOUT
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.suites.sparse import workload

BUFFER_BYTES = 1 << 20


class RedisRows:
    """One client's sequential reads and writes, from and to NumPy arrays."""

    def __init__(self, address: str, *, quick: bool) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(MEASURE_TIMEOUT)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self._socket.connect(address)
        self._reader = hiredis.Reader()
        self._buffer = bytearray(BUFFER_BYTES)
        self._rows = workload.QUICK_ROWS if quick else workload.ROWS
        self._batches = [*map(workload.ids_of, workload.zipf_batches(self._rows, quick=quick))]

    def call(self, *command: bytes) -> Any:
        """Send a command and return its reply.

        Raises:
            NotReady: The command failed, or the server closed the connection.
        """
        self._socket.sendall(hiredis.pack_command(command))  # type: ignore[arg-type]
        while (reply := self._reader.gets()) is False:
            if not (size := self._socket.recv_into(self._buffer)):
                raise NotReady("redis-server closed the connection")
            self._reader.feed(self._buffer, 0, size)  # type: ignore[arg-type]
        if isinstance(reply, hiredis.ReplyError):
            raise NotReady(f"redis-server: {reply}")
        return reply

    def _get(self, keys: list[bytes]) -> Floats:
        values = b"".join(self.call(b"MGET", *keys))
        return np.frombuffer(values, np.float32).reshape(len(keys), workload.DIM)

    def _set(self, keys: list[bytes], values: Floats) -> None:
        pairs = keys * 2
        pairs[::2] = keys
        pairs[1::2] = values.reshape(-1).view(f"V{4 * workload.DIM}").tolist()
        self.call(b"MSET", *pairs)

    async def prepare(self) -> Prepared:
        """Store all rows, and warm up."""
        if not self.call(b"DBSIZE"):
            for ids in workload.all_ids(self._rows):
                self._set(ids.view("V8").tolist(), np.zeros((len(ids), workload.DIM), np.float32))
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per step."""
        values = workload.gradients()
        start = time.perf_counter()
        for ids in self._batches:
            keys = ids.view("V8").tolist()
            self._get(keys)
            self._set(keys, values)
        return {"seconds": (time.perf_counter() - start) / len(self._batches)}


async def role(channel: ParentChannel) -> None:
    """Time a client of the server at the setting ``address``."""
    rows = RedisRows(channel.settings["address"], quick=channel.settings["quick"])
    (version,) = re.findall(r"redis_version:(\S+)", rows.call(b"INFO", b"server").decode())
    await channel.serve_requests(f"Redis {version} with hiredis {hiredis.__version__}", rows)
