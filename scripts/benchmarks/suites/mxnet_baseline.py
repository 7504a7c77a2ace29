"""The baseline for one shard: ps-lite (Li et al. 2014), through MXNet's store ``dist_async``.

Usage: ``python -m scripts.benchmarks.suites.mxnet_baseline ROLE SETTINGS``, where ROLE is scheduler,
server or worker. MXNet needs an old NumPy, so this runs in an environment without our packages.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import sys
import time
from typing import Any

import numpy as np

from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.results import Prepared

KEY = 0


class Worker:
    """Pushes and pulls one array, ``count`` times per round; the parent's timeout bounds it."""

    def __init__(self, mxnet: Any, count: int, learning_rate: float) -> None:
        self._mxnet = mxnet
        self._count = count
        self._store = mxnet.kv.create("dist_async")
        self._store.set_optimizer(mxnet.optimizer.SGD(learning_rate=learning_rate))

    async def prepare(self, size: int, **_: object) -> Prepared:
        """Create ``size`` bytes of zeros, and run one round.

        The result is the mean weight after the first push. Later pushes have other values, because
        MXNet receives each pull in the array that it last pushed.
        """
        gradient = np.random.default_rng(1).random(size // 4, np.float32)
        self._gradient = self._mxnet.nd.array(gradient)
        self._weights = self._mxnet.nd.zeros(gradient.shape)
        self._store.init(KEY, self._weights)
        self._transfer()
        result = float(self._weights.asnumpy().mean())
        await self.measure()
        return Prepared(result)

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds of a push and of the pull that follows it."""
        start = time.perf_counter()
        for _ in range(self._count):
            self._transfer()
        return {"seconds": (time.perf_counter() - start) / self._count}

    def _transfer(self) -> None:
        self._store.push(KEY, self._gradient)
        self._store.pull(KEY, out=self._weights)
        self._weights.wait_to_read()


def main() -> None:
    """Run one process of a cluster whose scheduler listens on the setting ``port``."""
    role = sys.argv[1]
    settings = json.loads(sys.argv[2])
    channel = ParentChannel(settings)
    os.environ.update(
        DMLC_ROLE=role,
        DMLC_NUM_SERVER="1",
        DMLC_NUM_WORKER="1",
        DMLC_NODE_HOST="127.0.0.1",
        DMLC_PS_ROOT_URI="127.0.0.1",
        DMLC_PS_ROOT_PORT=str(settings["port"]),
        OMP_NUM_THREADS=str(settings["threads"]),
    )
    if role != "worker":
        channel.send()  # in these roles, the import serves and never returns
    mxnet = importlib.import_module("mxnet")
    worker = Worker(mxnet, settings["count"], settings["learning_rate"])
    asyncio.run(channel.serve_requests(f"MXNet {mxnet.__version__}", worker))


if __name__ == "__main__":
    main()
