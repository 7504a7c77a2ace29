"""The baseline for one shard: ps-lite (Li et al. 2014), through MXNet's store ``dist_async``.

Usage: ``python -m scripts.benchmarks.suites.ps_lite.mxnet_baseline ROLE SETTINGS``, where ROLE is
scheduler, server or worker. MXNet needs an old NumPy, so this runs in an environment without our
packages.
"""

from __future__ import annotations

import importlib
import itertools
import json
import os
import sys
from collections.abc import Callable
from typing import Any

from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.suites.ps_lite import workload
from scripts.benchmarks.suites.ps_lite.workload import Shape

TRIALS = 2
Steps = dict[str, Callable[[], None]]
"""Equivalent ways to make a step, by name."""


class Worker:
    """Makes ``count`` steps per round; the parent's timeout bounds them.

    `rows.Scenario` describes the arguments of `prepare`.
    """

    def __init__(self, mxnet: Any) -> None:
        self._mxnet = mxnet
        self._store = mxnet.kv.create("dist_async")
        self._store.set_optimizer(mxnet.optimizer.SGD(learning_rate=workload.LEARNING_RATE))

    def prepare(self, shapes: list[Shape], calls: str, count: int) -> Prepared:
        """Create the keys, and choose the fastest way to make a step.

        The result is the sum of the weights after one step. Later pushes may have other values,
        because MXNet receives each pull in the array that it last pushed.
        """
        self._count = count
        gradients = workload.gradients(shapes)
        if calls == "sparse":
            steps, result = self._prepare_sparse(gradients[0])
        else:
            steps, result = self._prepare_dense(gradients)
        if calls == "separate":
            del steps["pushpull"]
        trials = {
            name: min(workload.time_calls(step, count) for _ in range(TRIALS))
            for name, step in steps.items()
        }
        fastest = min(trials, key=lambda name: trials[name])
        self._step = steps[fastest]
        return Prepared(result, fastest)

    def measure(self) -> dict[str, float]:
        """Return the mean seconds of a step."""
        return {"seconds": workload.time_calls(self._step, self._count)}

    def _prepare_dense(self, arrays: list[workload.Array]) -> tuple[Steps, float]:
        nd = self._mxnet.nd
        store = self._store
        keys = [*range(len(arrays))]
        gradients = [nd.array(array) for array in arrays]
        weights = [nd.zeros(array.shape) for array in arrays]
        # A single key is quicker without a list.
        key, gradient, out = (
            each if len(keys) > 1 else each[0] for each in (keys, gradients, weights)
        )

        def pushpull() -> None:
            store.pushpull(key, gradient, out=out)
            wait()

        def push_then_pull() -> None:
            store.push(key, gradient)
            store.pull(key, out=out)
            wait()

        def wait() -> None:
            for array in weights:
                array.wait_to_read()

        store.init(key, out)
        pushpull()
        result = sum(float(array.asnumpy().sum()) for array in weights)
        return {"pushpull": pushpull, "push and pull": push_then_pull}, result

    def _prepare_sparse(self, gradient: workload.Array) -> tuple[Steps, float]:
        """Build all of MXNet's arrays in advance, so that a step only sends and receives them."""
        nd = self._mxnet.nd
        store = self._store
        shape = workload.SPARSE_ROWS, workload.SPARSE_DIM
        every_id = nd.arange(workload.SPARSE_ROWS, dtype="int64")
        rows = nd.sparse.zeros("row_sparse", shape)
        ids = [nd.array(batch, dtype="int64") for batch in workload.id_batches(len(gradient))]
        batches = itertools.cycle(
            [(batch, nd.sparse.row_sparse_array((gradient, batch), shape=shape)) for batch in ids]
        )

        def step() -> None:
            batch, pushed = next(batches)
            store.row_sparse_pull(0, out=rows, row_ids=batch)
            rows.wait_to_read()
            store.push(0, pushed)  # the next pull waits for it

        store.init(0, nd.sparse.row_sparse_array((nd.zeros(shape), every_id), shape=shape))
        step()
        store.row_sparse_pull(0, out=rows, row_ids=every_id)
        return {"row_sparse": step}, float(rows.asnumpy().sum())


def main() -> None:
    """Run one process of a cluster whose scheduler listens on the setting ``port``."""
    role = sys.argv[1]
    settings = json.loads(sys.argv[2])
    channel = ParentChannel(settings)
    os.environ.update(
        DMLC_ROLE=role,
        DMLC_NUM_SERVER="1",
        DMLC_NUM_WORKER=str(settings["workers"]),
        DMLC_NODE_HOST="127.0.0.1",
        DMLC_PS_ROOT_URI="127.0.0.1",
        DMLC_PS_ROOT_PORT=str(settings["port"]),
        OMP_NUM_THREADS=str(settings["threads"]),
    )
    if not settings["tcp"]:
        os.environ["DMLC_LOCAL"] = "1"  # Unix sockets
    if role != "worker":
        channel.send()  # in these roles, the import serves and never returns
    mxnet = importlib.import_module("mxnet")
    channel.serve_blocking(f"MXNet {mxnet.__version__}", Worker(mxnet))


if __name__ == "__main__":
    main()
