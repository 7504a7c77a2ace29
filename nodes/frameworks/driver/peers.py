"""The peers of a script's run: dedicated shards, and the copies of the script."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from nodes.frameworks.driver.config import ScriptConfig
from nodes.run.peers import (
    Peers,
    check_local_resources,
    common_options,
    environment,
    shard_commands,
)
from paramserver.base.wording import pluralize
from paramserver.config.address import is_loopback
from paramserver.config.documents import dotted, leaves, toml_value
from paramserver.errors import UserError
from paramserver.peer.launch.children import partition_cores
from paramserver.peer.launch.launcher import LaunchJob, PeerCommand

_DRIVER_KEYS = {"peers", "workers", "shards", "port"}
_THREAD_VARIABLES = ("MKL_NUM_THREADS", "PJRT_NPROC")  # JAX ignores OMP_NUM_THREADS


def plan_copies(
    config: ScriptConfig,
    run: str,
    directory: Path,
    script: Sequence[str],
    cluster_options: Sequence[str] | None,
) -> Peers:
    """Return the peers that run a script. Starts nothing.

    The shards are processes of their own: a copy's memory holds no slices, and its crash loses none.

    Args:
        config: The run's settings.
        run: The run's name.
        directory: The run's directory.
        script: The script's path and arguments.
        cluster_options: The options with which a worker joins an existing cluster, whose shards
            the run then uses; None for a new cluster.

    Raises:
        UserError: This machine is too small for that many local peers, or has too few GPUs.
    """
    cluster, launch = config.cluster, config.launch
    local, count = launch.on == "local", launch.max_peers or cluster.worker_count
    shards = cluster.shard_count if cluster_options is None else 0
    check_local_resources(launch, count + shards)
    common = [*common_options(config), *(cluster_options or ())]
    if cluster_options is not None or (local and not is_loopback(cluster.host)):
        keys = cluster.model_dump(mode="json", exclude_defaults=True, exclude=_DRIVER_KEYS)
        for key, value in leaves(keys):
            text = value if isinstance(value, str) else toml_value(value)
            common.append(f"--set=cluster.{dotted(key)}={text}")
    select = config.device.select
    commands = shard_commands(shards, "cpu" if select == "auto" else select, common)
    workers = [f"worker-{index}" for index in range(count)]
    gpus = _local_gpus(count, launch.gpus) if local and launch.gpus else [None] * count
    shares = partition_cores(count) if local else [set()] * count
    where = () if local else (f"--directory={Path.cwd()}",)
    for name, cores, gpu in zip(workers, shares, gpus, strict=True):
        options = ("worker", "--name", name, f"--run={run}", *common, *where, "--", *script)
        threads = config.device.cores or launch.cpus or max(len(cores), 1)
        variables = environment(threads) | dict.fromkeys(_THREAD_VARIABLES, str(threads))
        if gpu is not None:
            variables["CUDA_VISIBLE_DEVICES"] = gpu
        pinned = frozenset(cores if threads <= len(cores) else ())
        commands[name] = PeerCommand("paramserver", options, variables, pinned, launch.gpus)
    job = LaunchJob(
        run, commands, cluster.worker_count + shards, launch, directory, cluster.advertise
    )
    return Peers(job, frozenset(workers))


def _local_gpus(copies: int, share: float) -> list[str | None]:
    """Return each copy's GPU, which it shares with its neighbors if ``share`` is a fraction."""
    per_gpu = int(1 / share + 1e-6)
    needed = -(-copies // per_gpu)
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        found = [name for name in visible.replace(" ", "").split(",") if name not in ("", "-1")]
    else:  # without NVIDIA's device files, as with ROCm, the number is unknown
        found = list(map(str, range(len(list(Path("/dev").glob("nvidia[0-9]*"))) or needed)))
    if len(found) < needed:
        raise UserError(
            f"{pluralize(copies, 'copy', 'copies')} with --gpus {share:g} need "
            f"{pluralize(needed, 'GPU')}, and this machine offers {len(found)}: lower --peers, or "
            "share them with a fraction such as --gpus 0.5"
        )
    return [found[index // per_gpu] for index in range(copies)]
