"""An asyncio peer-to-peer parameter server that computes in OpenCL kernels.

Train the built-in models with `train`, `search`, `evaluate` and `load`, or bring your own gradients
with `connect` or `connect_sync`. Each name is imported on first use, so ``import paramserver`` is fast
and imports neither numpy nor pyopencl.

This package is the parameter server, and the part of training that knows no model. The code that
computes gradients is in `nodes`. Each subpackage below may import only those that follow it.

- `cli`: the command framework, and the commands that operate a cluster.
- `remote`: runs that outlive their submitter, on SSH hosts or on a standing cluster.
- `launch`: starts and supervises peers, on this machine or on a cluster manager.
- `peer`: one process of a cluster. Start reading at `peer.peer`, which assembles the parts below.
- `monitor`: status, health, progress, diagnostics and the cost model.
- `worker`: pulls weights, trains, and pushes deltas or gradients.
- `training`: the driver of a run, and the protocols through which a run knows its model.
- `files`: the file service, and the cache on each machine.
- `checkpoint`: checkpoints of runs and of tables, and the storage that holds them.
- `client`: the handles with which programs pull weights and push gradients.
- `scheduler`: assigns a run's examples to its workers.
- `shard`: stores slices of tables, applies deltas and gradients to them, and replicates them.
- `cluster`: the leader's decisions, and the map of which peers hold which slices.
- `coordination`: membership and the leader's election, in ZooKeeper or an embedded store.
- `rpc`: requests and replies between processes.
- `config`: a peer's configuration, and the specifications of tables and runs.
- `migrations`: converts what earlier releases have stored.
- `base`: helpers that know nothing of a parameter server.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

__version__ = "0.1.0"
__all__ = [
    "Client",
    "Graph",
    "Layer",
    "Optimizer",
    "Runner",
    "SearchResult",
    "Sequential",
    "SparseOptimizer",
    "Step",
    "SyncClient",
    "TrainResult",
    "TrainedModel",
    "__version__",
    "connect",
    "connect_sync",
    "evaluate",
    "export_onnx",
    "get_run_config",
    "import_keras",
    "load",
    "search",
    "train",
]

if TYPE_CHECKING:
    from nodes import (
        Graph,
        Layer,
        Runner,
        Sequential,
        Step,
        TrainedModel,
        TrainResult,
        evaluate,
        export_onnx,
        import_keras,
        load,
        train,
    )
    from nodes.builtin.search.library import search
    from nodes.builtin.search.report import SearchResult
    from paramserver.client.connect import Client, connect
    from paramserver.client.run_config import get_run_config
    from paramserver.client.sync import SyncClient, connect_sync
    from paramserver.config.spec.rows import SparseOptimizer
    from paramserver.config.spec.table import Optimizer
else:  # hidden from type checkers, which would otherwise accept any attribute
    __getattr__ = lazy_exports(__name__)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
