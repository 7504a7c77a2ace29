"""The peers that a recipe asks for: their commands, and the configuration of the driver's own."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple, Protocol

from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import AUTH_FILE
from paramserver.base.wording import echo, pluralize
from paramserver.config.address import is_loopback
from paramserver.config.documents import toml_value
from paramserver.config.launch import MIN_PEER_BYTES, LaunchConfig
from paramserver.config.sections import ClusterConfig, DeviceConfig, PeerConfig, StatusConfig
from paramserver.errors import UserError
from paramserver.peer.launch.children import partition_cores
from paramserver.peer.launch.launcher import Launcher, LaunchJob, PeerCommand
from paramserver.peer.launch.managers.local import LOOPBACK
from paramserver_kernels.device.selection import select_all, select_gpus, selects_all

SECTIONS = ("CLUSTER", "DEVICE", "STATUS")
PEERS_PER_CORE = 16
"""Each peer needs about 3 s of CPU time to start, and a run waits 60 s for its workers."""


class _Restarts(Protocol):
    @property
    def max_restarts(self) -> int | None: ...


class RunSettings(Protocol):
    """The sections that say where a run trains. A `Recipe` has them, and so does a script's run."""

    @property
    def cluster(self) -> ClusterConfig:
        """The peers, replication and timeouts."""

    @property
    def launch(self) -> LaunchConfig:
        """The cluster manager that starts the peers, and their resources."""

    @property
    def device(self) -> DeviceConfig:
        """The OpenCL device."""

    @property
    def status(self) -> StatusConfig:
        """The status page."""

    @property
    def train(self) -> _Restarts:
        """The section with ``max_restarts``."""


def count_flags(key: str, value: object) -> dict[str, object]:
    """Return the recipe keys for ``--peers`` or ``--workers``, given as N or as MIN:MAX.

    Raises:
        UserError: A string is neither.
    """
    if not isinstance(value, str):
        return {f"cluster.{key}": value}
    if (match := re.fullmatch(r"(-?\d{1,9})(?::(\d{1,9}))?", value)) is None:
        raise UserError(f"--{key} {value}: expected a number or a range, such as 4 or 2:8")
    most = {"launch.max_peers": int(match[2])} if match[2] else {}
    return {f"cluster.{key}": int(match[1]), **most}


def count_options(cluster: ClusterConfig, most: int | None) -> tuple[str, ...]:
    """Return the command-line options for the number of peers; ``most`` is ``launch.max_peers``."""
    count = f"{cluster.worker_count}:{most}" if most else str(cluster.worker_count)
    if cluster.dedicated:
        return "--workers", count, "--shards", str(cluster.shard_count)
    return "--peers", count


def launch_options(config: LaunchConfig) -> tuple[str, ...]:
    """Return the command-line options for the keys of ``config`` that differ from the defaults.

    ``max_peers`` is left to `count_options`.
    """
    values = config.model_dump(mode="json", exclude_defaults=True, exclude={"max_peers"})
    if (size := config.memory) and not size % (1 << 20):
        values["memory"] = f"{size >> 20}M" if size % (1 << 30) else f"{size >> 30}G"
    options = []
    for key in ("on", "cpus", "gpus", "memory"):
        if key in values:
            options += [f"--{key}", str(values.pop(key)).removesuffix(".0")]
    for section, value in values.items():
        inner = value.items() if isinstance(value, dict) else [(None, value)]
        for inner_key, setting in inner:
            name = f"launch.{section}.{inner_key}" if inner_key else f"launch.{section}"
            text = setting if isinstance(setting, str) else toml_value(setting)
            options += ["--set", f"{name}={text}"]
    return tuple(options)


def resume_options(settings: RunSettings, join: str | None) -> tuple[str, ...]:
    """Return the options that a resume command needs, because a checkpoint does not supply them."""
    cluster, launch = settings.cluster, settings.launch
    options = ("--join", join) if join is not None else tuple[str, ...]()
    if (auth_file := cluster.zookeeper.auth_file) is not None:
        options += ("--set", f"{AUTH_FILE}={auth_file}")
    return options + launch_options(launch)


def peer_config(settings: RunSettings) -> PeerConfig:
    """Return the configuration of the driver's peer in an existing cluster; it binds any free port."""
    cluster = settings.cluster.model_copy(update={"port": 0})
    return PeerConfig(cluster=cluster, status=settings.status)


def loopback_host(cluster: ClusterConfig) -> str:
    """Return the loopback address on which the peers of a local run listen."""
    return cluster.host if is_loopback(cluster.host) else LOOPBACK


def max_local_peers(cores: int, memory: int) -> int:
    """Return how many peers fit on a machine with ``cores`` and ``memory`` bytes; at least 2."""
    return max(min(cores * PEERS_PER_CORE, memory // MIN_PEER_BYTES), 2)


def _check_count(count: int) -> None:
    """Raise `UserError` if this machine is too small for the requested number of local peers."""
    cores = len(os.sched_getaffinity(0))
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    most = max_local_peers(cores, memory)
    if count > most:
        raise UserError(
            f"{count:,} peers are too many for this machine: with {pluralize(cores, 'core')} and "
            f"{memory / 2**30:.0f} GiB of memory the limit is {most}: use fewer (--workers, --shards, "
            "--peers), or have other machines join a cluster"
        )


@dataclass(frozen=True, slots=True)
class Peers:
    """The job that starts a run's peers, and the names of those that are workers."""

    job: LaunchJob
    workers: frozenset[str]

    @property
    def shards(self) -> frozenset[str]:
        """Names of the peers that hold slices: the dedicated shards, or else all workers."""
        return frozenset(self.job.commands.keys() - self.workers) or self.workers


class Launch(NamedTuple):
    """A run's peers, their connected launcher, and the host that `Launcher.connect` returned."""

    peers: Peers
    launcher: Launcher
    host: str


def with_peer_per_gpu(recipe: Recipe) -> Recipe:
    """Return the recipe with one local peer per GPU, if it selects "all" and sets no peer count.

    With a single device that is not a GPU, the default count stays.

    Raises:
        DeviceError: No device works.
    """
    if not selects_all(recipe.device.select) or recipe.launch.on != "local":
        return recipe
    found = select_all(recipe.device.target_cpu, echo)
    counted = recipe.cluster.dedicated or "peers" in recipe.cluster.model_fields_set
    if counted or (len(found) == 1 and found[0].type != "gpu"):
        return recipe
    cluster = recipe.cluster.model_copy(update={"peers": len(found)})
    return recipe.model_copy(update={"cluster": cluster})


def plan_peers(recipe: Recipe, run: str, directory: Path, slot: int = 0) -> Peers:
    """Return the peers that a recipe asks for. Starts nothing.

    Args:
        recipe: Its sections ``cluster``, ``launch`` and ``device`` describe the peers.
        run: The run's name.
        directory: The run's directory.
        slot: The run's index among several of equal size on this machine. Its workers take the
            GPUs that follow those of the earlier runs.

    Raises:
        UserError: This machine is too small for that many local peers.
        DeviceError: An OpenCL driver crashes or hangs during discovery.
    """
    cluster, launch = recipe.cluster, recipe.launch
    local, count = launch.on == "local", launch.max_peers or cluster.worker_count
    shards = cluster.shard_count if cluster.dedicated else 0
    check_local_resources(launch, count + shards)
    common, select = tuple(common_options(recipe)), _selection(recipe)
    own = select if local or select == "numpy" else "cpu"  # a shard reserves no GPU
    commands = shard_commands(shards, own, common)
    role, prefix = ("worker", "worker") if cluster.dedicated else ("shard,worker", "peer")
    workers = [f"{prefix}-{index}" for index in range(count)]
    gpus = _local_gpus(recipe, (slot + 1) * count) if local else []
    devices = islice(cycle(gpus or [select]), slot * count, None)
    shares = partition_cores(count) if local else [set()] * count
    for name, cores in zip(workers, shares, strict=True):
        options = ("worker", "--name", name, "--roles", role, "--device", next(devices), *common)
        threads = recipe.device.cores or launch.cpus or max(len(cores), 1)
        pinned = frozenset(cores if threads <= len(cores) else ())
        commands[name] = PeerCommand(
            "paramserver", options, environment(threads), pinned, launch.gpus
        )
    job = LaunchJob(
        run, commands, cluster.worker_count + shards, launch, directory, cluster.advertise
    )
    return Peers(job, frozenset(workers))


def check_local_resources(launch: LaunchConfig, count: int) -> None:
    """Raise `UserError` if ``count`` peers are to run on this machine, and cannot."""
    if launch.on == "local":
        _check_count(count)
        if launch.memory is not None:
            raise UserError(
                "--memory (launch.memory) needs a cluster manager: add --on, or limit a local "
                "worker's arrays with device.memory"
            )


def shard_commands(count: int, select: str, common: Sequence[str]) -> dict[str, PeerCommand]:
    """Return the commands of dedicated shards on the device ``select``, by name."""
    commands = {}
    for name in (f"shard-{index}" for index in range(count)):
        options = ("start", "--name", name, f"--set=device.select={select}", *common)
        commands[name] = PeerCommand("paramserver", options, environment(1))
    return commands


def check_reserved_gpus(recipe: Recipe) -> list[str]:
    """Return a warning if the workers on a cluster manager select a GPU that was not requested.

    It is no error, because an option of ``sbatch`` or a pod template may reserve one.
    """
    if recipe.launch.on == "local" or recipe.launch.gpus or recipe.device.select != "gpu":
        return []
    return [f"warning: --device gpu reserves no GPU on {recipe.launch.on}: add --gpus 1"]


def _selection(recipe: Recipe) -> str:
    """Return the value of ``device.select`` for one worker."""
    select = recipe.device.select
    if select != "auto" and not selects_all(select):  # with "all", each would start more workers
        return select
    if recipe.launch.gpus:
        return "gpu"
    # A GPU that the cluster manager did not assign belongs to someone else.
    return "auto" if recipe.launch.on == "local" else "cpu"


def _local_gpus(recipe: Recipe, workers: int) -> list[str]:
    """Return the indices of this machine's devices that the workers share round-robin, if any."""
    if workers == 1:
        return []
    target = recipe.device.target_cpu
    everything = selects_all(recipe.device.select)
    found = select_all(target) if everything else select_gpus(_selection(recipe), target, echo)
    return [str(info.index) for info in found if info.type != "numpy"]


def common_options(settings: RunSettings) -> Iterator[str]:
    """Yield the options that all of a run's launched peers get."""
    cluster, device = settings.cluster, settings.device
    for key in ("name", "timeout", "session_timeout", "recovery_timeout", "replicas"):
        yield f"--set=cluster.{key}={getattr(cluster, key)}"
    if settings.launch.on == "local":
        yield f"--set=cluster.host={loopback_host(cluster)}"
    if cluster.shard_memory is not None:
        yield f"--set=cluster.shard_memory={cluster.shard_memory}"
    if device.memory is not None:
        yield f"--set=device.memory={device.memory}"
    if device.target_cpu is not None:
        yield f"--set=device.target_cpu={device.target_cpu}"
    if not device.tune:
        yield "--set=device.tune=false"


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
