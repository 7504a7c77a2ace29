"""Start the child processes of a local run, and configure the driver's own peer."""

from __future__ import annotations

import os
from dataclasses import dataclass
from itertools import cycle

from nodes.recipe.config import Recipe
from paramserver.base.wording import echo, pluralize
from paramserver.config.address import is_loopback
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.errors import UserError
from paramserver.launch.children import Children, partition_cores
from paramserver_kernels.device.selection import select_all, select_gpus, selects_all

SECTIONS = ("CLUSTER", "DEVICE", "STATUS")
LOOPBACK = "127.0.0.1"
PEERS_PER_CORE = 16
"""Each peer needs about 3 s of CPU time to start, and a run waits 60 s for its workers."""
MIN_PEER_BYTES = 100 << 20
"""Minimum memory use of one peer."""


def peer_config(recipe: Recipe) -> PeerConfig:
    """Return the configuration of the driver's peer in an existing cluster; it binds any free port."""
    cluster = recipe.cluster.model_copy(update={"port": 0})
    return PeerConfig(cluster=cluster, status=recipe.status)


def loopback_host(cluster: ClusterConfig) -> str:
    """Return the loopback address on which the peers of a local run listen."""
    return cluster.host if is_loopback(cluster.host) else LOOPBACK


def max_local_peers(cores: int, memory: int) -> int:
    """Return how many peers fit on a machine with ``cores`` and ``memory`` bytes; at least 2."""
    return max(min(cores * PEERS_PER_CORE, memory // MIN_PEER_BYTES), 2)


def _check_count(cluster: ClusterConfig) -> None:
    """Raise `UserError` if this machine is too small for the requested number of local peers."""
    cores = len(os.sched_getaffinity(0))
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    count = cluster.worker_count + (cluster.shard_count if cluster.dedicated else 0)
    most = max_local_peers(cores, memory)
    if count > most:
        raise UserError(
            f"{count:,} peers are too many for this machine: with {pluralize(cores, 'core')} and "
            f"{memory / 2**30:.0f} GiB of memory the limit is {most}: use fewer (--workers, --shards, "
            "--peers), or have other machines join a cluster"
        )


@dataclass(frozen=True, slots=True)
class LocalPeers:
    """The child processes of a local run, and the names of those that are workers."""

    children: Children
    workers: frozenset[str]

    @property
    def shards(self) -> frozenset[str]:
        """Names of the peers that hold slices: the dedicated shards, or else all workers."""
        others = {child.name for child in self.children.all} - self.workers
        return frozenset(others) or self.workers


def with_peer_per_gpu(recipe: Recipe) -> Recipe:
    """Return the recipe with one local peer per GPU, if it selects "all" and sets no peer count.

    With a single device that is not a GPU, the default count stays.

    Raises:
        DeviceError: No device works.
    """
    if not selects_all(recipe.device.select):
        return recipe
    found = select_all(recipe.device.target_cpu, echo)
    counted = recipe.cluster.dedicated or "peers" in recipe.cluster.model_fields_set
    if counted or (len(found) == 1 and found[0].type != "gpu"):
        return recipe
    cluster = recipe.cluster.model_copy(update={"peers": len(found)})
    return recipe.model_copy(update={"cluster": cluster})


def start_peers(children: Children, recipe: Recipe) -> frozenset[str]:
    """Start the recipe's local peers, assigning GPUs round-robin, and return the workers' names.

    Raises:
        UserError: The machine is too small for that many peers; none was started.
        DeviceError: An OpenCL driver crashes or hangs during discovery; none was started.
    """
    cluster, select = recipe.cluster, recipe.device.select
    _check_count(cluster)
    found = []
    if cluster.worker_count > 1:
        target = recipe.device.target_cpu
        found = select_all(target) if selects_all(select) else select_gpus(select, target, echo)
    if selects_all(select):
        select = "auto"  # or each child would start workers of its own
    selects = cycle([str(info.index) for info in found if info.type != "numpy"] or [select])
    common = [
        f"--set=cluster.name={cluster.name}",
        f"--set=cluster.host={loopback_host(cluster)}",
        f"--set=cluster.timeout={cluster.timeout}",
        f"--set=cluster.session_timeout={cluster.session_timeout}",
        f"--set=cluster.replicas={cluster.replicas}",
    ]
    if recipe.device.memory is not None:
        common.append(f"--set=device.memory={recipe.device.memory}")
    if recipe.device.target_cpu is not None:
        common.append(f"--set=device.target_cpu={recipe.device.target_cpu}")
    if not recipe.device.tune:
        common.append("--set=device.tune=false")
    shards = [f"shard-{index}" for index in range(cluster.shard_count)] if cluster.dedicated else []
    role, prefix = ("worker", "worker") if cluster.dedicated else ("shard,worker", "peer")
    workers = [f"{prefix}-{index}" for index in range(cluster.worker_count)]
    for name in shards:
        arguments = ["start", "--name", name, f"--set=device.select={select}", *common]
        children.start(name, "paramserver", arguments, environment(1))
    for name, cores in zip(workers, partition_cores(cluster.worker_count), strict=True):
        arguments = ["start", "--name", name, "--roles", role, "--device", next(selects), *common]
        threads = recipe.device.cores or max(len(cores), 1)
        own = cores if threads <= len(cores) else ()
        children.start(name, "nodes", arguments, environment(threads), own)
    return frozenset(workers)


def environment(cores: int) -> dict[str, str]:
    """Return a child's environment overrides, which limit its thread pools to ``cores``.

    ``PARAMSERVER_*`` peer settings are cleared, because the launcher configures its children.
    """
    ours = {
        name: ""
        for name in os.environ
        if name.startswith(tuple(f"PARAMSERVER_{section}__" for section in SECTIONS))
    }
    count = str(cores)
    return {
        **ours,
        "POCL_MAX_PTHREAD_COUNT": count,
        "OMP_NUM_THREADS": count,
        "OPENBLAS_NUM_THREADS": count,
    }
