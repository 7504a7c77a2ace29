"""Plans the commands of the peers that a run starts, and configures the driver's own peer."""

from __future__ import annotations

import zlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from nodes.run.options import non_default_keys
from nodes.run.settings import RunSettings
from paramserver.base import echo, pluralize
from paramserver.config import (
    MIN_PEER_BYTES,
    ClusterConfig,
    LaunchConfig,
    PeerConfig,
    is_loopback,
    to_options,
)
from paramserver.errors import ConfigurationError, UserError
from paramserver.launch import (
    LOOPBACK,
    SCRIPT_THREAD_VARIABLES,
    THREAD_VARIABLES,
    Launcher,
    LaunchJob,
    PeerCommand,
    cleared_settings,
    partition_cores,
)
from paramserver.operating_system import (
    allowed_cores,
    apple_chip,
    find_gpus,
    physical_memory,
)
from paramserver.peer import raise_open_file_limit
from paramserver_kernels.device.selection import select_all, select_gpus, selects_all

if TYPE_CHECKING:
    from paramserver.launch import SurveyedHost
    from paramserver.remote.daemon.messages import DriverEndpoint
    from paramserver.training import CopyCheckpoint

PEERS_PER_CORE = 16
"""The most local peers per core.

Each peer needs about 3 s of CPU time to start, and a run waits 60 s for its workers.
"""
MAX_LAUNCHED_WORKERS = 1024
UNMANAGED = ("local", "ssh")
"""The launchers whose workers may use a GPU without reserving it."""
DRIVER_KEYS = tuple(
    f"cluster.{key}" for key in ("peers", "workers", "shards", "min_in_use", "port")
)
"""The keys of ``cluster`` that a run's peers never inherit from its driver."""


def peer_config(settings: RunSettings) -> PeerConfig:
    """Return the configuration of the driver's peer in an existing cluster; it binds any free port."""
    cluster = settings.cluster.model_copy(update={"port": 0})
    return PeerConfig(cluster=cluster, status=settings.status)


def daemon_cluster(cluster: ClusterConfig) -> ClusterConfig:
    """Return the part of a run's settings that its daemons use: the cluster's name and timeouts."""
    keys = {"name", "timeout", "session_timeout", "failure_timeout", "recovery_timeout"}
    return ClusterConfig(**cluster.model_dump(include=keys))


def loopback_host(cluster: ClusterConfig) -> str:
    """Return the loopback address on which the peers of a local run listen."""
    return cluster.host if is_loopback(cluster.host) else LOOPBACK


def max_local_peers(cores: int, memory: int) -> int:
    """Return how many peers fit on a machine with ``cores`` and ``memory`` bytes; at least 2."""
    return max(min(cores * PEERS_PER_CORE, memory // MIN_PEER_BYTES), 2)


def _check_local_resources(launch: LaunchConfig, count: int) -> None:
    """Raise `UserError` if this machine cannot run ``count`` peers as ``launch`` asks."""
    cores = len(allowed_cores())
    memory = physical_memory()
    most = max_local_peers(cores, memory)
    if count > most:
        raise UserError(
            f"{count:,} peers are too many for this machine: with {pluralize(cores, 'core')} and "
            f"{memory / 2**30:.0f} GiB of memory the limit is {most}: use fewer (--workers, --shards, "
            "--peers), or have other machines join a cluster"
        )
    if launch.memory is not None:
        raise UserError(
            "--memory (launch.memory) needs a cluster manager: add --on, or limit a local "
            "worker's arrays with device.memory"
        )


@dataclass(frozen=True, slots=True)
class Peers:
    """The peers that a run starts: the job that launches them, and which of them are workers.

    Attributes:
        job: The job.
        workers: The names of the workers.
        late_shards: The number of dedicated shards for which the run's start does not wait.
        outbound: The workers that accept no connections, unlike the others, and so hold no slices.
        plan_host: If hosts may join the run later, returns the peers for such a host.
    """

    job: LaunchJob
    workers: frozenset[str]
    late_shards: int = 0
    outbound: frozenset[str] = frozenset()
    plan_host: Callable[[SurveyedHost], Peers] | None = None

    @property
    def _first_shards(self) -> int:
        """The number of dedicated shards with which the run starts."""
        return len(self.job.commands.keys() - self.workers) - self.late_shards

    @property
    def min_workers(self) -> int:
        """The number of workers with which the run starts."""
        return self.job.min_peers - self._first_shards

    @property
    def min_shards(self) -> int:
        """The number of shards with which the run starts. Without dedicated ones, workers count."""
        return self._first_shards or max(self.min_workers - len(self.outbound), 1)

    @property
    def shards(self) -> frozenset[str]:
        """Names of the peers that hold slices: the dedicated shards, or else the workers."""
        return frozenset(self.job.commands.keys() - self.workers) or self.workers - self.outbound

    @property
    def shard_hosts(self) -> int:
        """The most hosts that the `shards` can be on, including hosts that are down."""
        if self.job.hosts is not None:
            return len({self.job.hosts.placement[name] for name in self.shards})
        return 1 if self.job.config.on == "local" else len(self.shards)


@dataclass(frozen=True, slots=True)
class Daemons:
    """The daemons through which a driver on a host starts its peers.

    Attributes:
        hosts: The run's hosts, this one first. The start does not wait for those that are not ready.
        address: The IP address at which the other hosts reach this one.
        on_endpoint: Called once the driver's peer listens.
        standby: Waits until another host's daemon has copied a checkpoint.
    """

    hosts: Sequence[SurveyedHost]
    address: str
    on_endpoint: Callable[[DriverEndpoint], Awaitable[None]]
    standby: CopyCheckpoint | None = None


class Launch(NamedTuple):
    """What a run needs to start its peers: their description, and a connected `Launcher`.

    ``host`` is the address at which the peers can reach this machine.
    """

    peers: Peers
    launcher: Launcher
    host: str


def with_peer_per_gpu[Settings: RunSettings](settings: Settings) -> Settings:
    """Return the settings with one local peer per GPU, if ``device.select`` is "all".

    The settings are unchanged if they set a number of peers, or if the only device is not a GPU.

    Raises:
        DeviceError: No device works.
    """
    if not selects_all(settings.device.select) or settings.launch.on != "local":
        return settings
    found = select_all(settings.device.target_cpu, echo)
    if settings.cluster.has_counts or (len(found) == 1 and found[0].type != "gpu"):
        return settings
    return with_peers(settings, len(found))


def count_script_workers(settings: RunSettings) -> int | None:
    """Return and announce the number of a script's local workers that this machine's GPUs call for.

    The result is None if the user has set a number, or if there is no GPU.
    """
    cluster = settings.cluster
    if settings.launch.on != "local" or cluster.has_counts:
        return None
    variable, gpus = find_gpus()
    if gpus:
        source = f"{variable}={','.join(gpus)}"
    else:
        source = apple_chip()
        if not source.startswith("Apple"):
            return None
        gpus = ["0"]
    count = max(len(gpus) * workers_per_gpu(settings.launch.gpus), cluster.min_workers)
    if cluster.max_workers:
        count = min(count, cluster.max_workers)
    echo(
        f"starting {pluralize(count, 'worker')} for {pluralize(len(gpus), 'GPU')} ({source}); "
        "--peers sets another number"
    )
    return count


def workers_per_gpu(share: float) -> int:
    """Return how many workers fit on a GPU with ``--gpus SHARE``. By default that is one."""
    return int(1 / (share or 1) + 1e-6)


def with_peers[Settings: RunSettings](
    settings: Settings, count: int, *, min_in_use: int = 1
) -> Settings:
    """Return a copy of the settings with ``count`` peers, of which at least ``min_in_use`` work.

    Unlike a number that the user has set, ``count`` itself does not keep the run from having spares.
    """
    cluster = settings.cluster.model_copy(update={"peers": count})
    if min_in_use > cluster.min_in_use:
        cluster = cluster.model_copy(update={"min_in_use": min_in_use})
    return settings.model_copy(update={"cluster": cluster})


def plan_peers(
    settings: RunSettings,
    run: str,
    directory: Path,
    slot: int = 0,
    *,
    script: Sequence[str] = (),
    join: Sequence[str] | None = None,
) -> Peers:
    """Return the peers that a run's settings ask for. Starts nothing.

    The shards of a script are always separate processes. A script's process then holds no slices, so no
    slice is lost if the script crashes.

    Args:
        settings: The run's settings, whose sections ``cluster``, ``launch`` and ``device`` describe the
            peers.
        run: The run's name.
        directory: The run's directory.
        slot: The run's index among several of equal size on this machine. Its workers take the
            GPUs that follow those of the earlier runs.
        script: The path and arguments of the script that the workers run; empty for a recipe.
        join: The options with which the workers join an existing cluster, whose shards the run then
            uses; None for a new cluster.

    Raises:
        UserError: This machine is too small for that many local peers, or has too few GPUs.
        DeviceError: An OpenCL driver crashes or hangs during discovery.
    """
    cluster = settings.cluster
    launch = settings.launch
    local = launch.on == "local"
    count = cluster.max_workers or cluster.worker_count
    if not cluster.worker_count <= count <= MAX_LAUNCHED_WORKERS:
        raise ConfigurationError(
            f"cluster.max_workers: must be from {cluster.worker_count}, the number of workers to "
            f"start with, to {MAX_LAUNCHED_WORKERS:,}, not {count:,}"
        )
    dedicated = cluster.dedicated or bool(script)
    shards = cluster.shard_count if dedicated and join is None else 0
    if local:
        _check_local_resources(launch, count + shards)
        raise_open_file_limit(count + shards)
    common = _common_options(settings, join, script=bool(script))
    commands = {}
    on_shards = _shard_device(settings, script=bool(script))
    for name in (f"shard-{index}" for index in range(shards)):
        options = ("start", *to_options({"--name": name, "device.select": on_shards}), *common)
        commands[name] = PeerCommand("paramserver", options, environment(1))
    # An existing cluster may have a worker-1 of its own, or the workers of another script.
    suffix = "" if join is None else f"-{zlib.crc32(run.encode()) % 16**6:06x}"
    workers = _worker_commands(settings, run, count, slot, script, common, suffix=suffix)
    commands |= workers
    least = cluster.worker_count + shards
    cpus = settings.device.cores or 1
    job = LaunchJob(run, commands, least, launch, directory, cluster.advertise_host, cpus)
    return Peers(job, frozenset(workers))


def _common_options(
    settings: RunSettings, join: Sequence[str] | None, *, script: bool
) -> list[str]:
    """Return the command-line options that all peers of a run get."""
    cluster = settings.cluster
    keys = _inherited_keys(settings)
    local = settings.launch.on == "local"
    if join is not None or (script and local and not is_loopback(cluster.host)):
        # These peers meet others that the run did not start, so they need its network settings.
        keys |= non_default_keys("cluster", cluster)
    options = to_options({key: keys[key] for key in keys if key not in DRIVER_KEYS})
    if join is not None:
        options += join
    return options


def _worker_commands(
    settings: RunSettings,
    run: str,
    count: int,
    slot: int,
    script: Sequence[str],
    common: Sequence[str],
    *,
    suffix: str,
) -> dict[str, PeerCommand]:
    """Return the commands of ``count`` workers by name, each with its own cores and device.

    ``common`` are the options of all peers, and ``suffix`` ends each name. `plan_peers` describes the
    other arguments.
    """
    launch = settings.launch
    if settings.cluster.dedicated or script:
        prefix = "worker"
        roles = "worker"
    else:
        prefix = "peer"
        roles = "shard,worker"

    gpus: list[str] = []
    gpu_variables: list[dict[str, str]] = []
    local = launch.on == "local"
    if local and script:
        gpu_variables = _script_gpus(count, launch.gpus)
    elif local:
        gpus = _local_gpus(settings, (slot + 1) * count)
    devices = islice(cycle(gpus or [_worker_device(settings)]), slot * count, None)

    commands = {}
    for index, cores in enumerate(partition_cores(count) if local else [set()] * count):
        name = f"{prefix}-{index}{suffix}"
        threads = settings.device.cores or max(len(cores), 1)
        variables = environment(threads)
        if script:
            own = ["--run", run, "--", *script]
            variables |= dict.fromkeys(SCRIPT_THREAD_VARIABLES, str(threads))
            if gpu_variables:
                variables |= gpu_variables[index]
        else:
            own = ["--roles", roles, "--device", next(devices)]
        options = ("worker", "--name", name, *common, *own)
        pinned = frozenset(cores if threads <= len(cores) else ())
        commands[name] = PeerCommand("paramserver", options, variables, pinned, launch.gpus)
    return commands


def check_reserved_gpus(settings: RunSettings) -> list[str]:
    """Return a warning if the workers on a cluster manager select a GPU that was not requested.

    This is not an error, because an option of ``sbatch`` or a pod template may reserve a GPU.
    """
    if settings.launch.on in UNMANAGED or settings.launch.gpus or settings.device.select != "gpu":
        return []
    return [f"warning: --device gpu reserves no GPU on {settings.launch.on}: add --gpus 1"]


def _worker_device(settings: RunSettings) -> str:
    """Return the value of ``device.select`` for one built-in worker."""
    select = settings.device.select
    if select != "auto" and not selects_all(select):  # with "all", each would start more workers
        return select
    if settings.launch.gpus:
        return "gpu"
    # A GPU that the cluster manager did not assign belongs to someone else.
    return "auto" if settings.launch.on in UNMANAGED else "cpu"


def _shard_device(settings: RunSettings, *, script: bool) -> str:
    """Return the value of ``device.select`` for a dedicated shard, which reserves no GPU."""
    if script:  # its shards add gradients and update rows in NumPy, but a device decodes faster
        needs_no_device = settings.device.select == "auto" and settings.train.compression is None
        return "numpy" if needs_no_device else settings.device.select
    select = _worker_device(settings)
    return select if settings.launch.on == "local" or select == "numpy" else "cpu"


def _local_gpus(settings: RunSettings, workers: int) -> list[str]:
    """Return the indices of this machine's devices that the workers share round-robin, if any."""
    if workers == 1:
        return []
    target = settings.device.target_cpu
    if selects_all(settings.device.select):
        found = select_all(target)
    else:
        found = select_gpus(_worker_device(settings), target, echo)
    return [str(info.index) for info in found if info.type != "numpy"]


def _script_gpus(workers: int, share: float) -> list[dict[str, str]]:
    """Return the variable that shows each local worker of a script its own GPU, if it needs one.

    By default the workers take this machine's GPUs in turn. If ``share`` is a fraction, consecutive
    workers share a GPU, and a shortage of GPUs is an error.
    """
    variable, found = find_gpus()
    if not share:
        # A sole GPU with another number may follow an integrated one, which must be hidden.
        if not found or found == ["0"] or workers <= 1 < len(found):
            return []
        return [{variable: gpu} for gpu in islice(cycle(found), workers)]
    per_gpu = workers_per_gpu(share)
    needed = -(-workers // per_gpu)
    if found is None:
        found = [str(index) for index in range(needed)]
    if len(found) < needed:
        raise UserError(
            f"{pluralize(workers, 'worker')} with --gpus {share:g} need "
            f"{pluralize(needed, 'GPU')}, and this machine offers {len(found)}: start fewer, or "
            "share them with a fraction such as --gpus 0.5"
        )
    return [{variable: found[index // per_gpu]} for index in range(workers)]


def _inherited_keys(settings: RunSettings) -> dict[str, object]:
    """Return the configuration values that a run passes on to every peer that it starts."""
    cluster = settings.cluster
    device = settings.device
    timeouts = ("timeout", "session_timeout", "failure_timeout", "recovery_timeout")
    shared = ("name", *timeouts, "shard_memory")
    # A leader keeps every replica that it was told to keep, also on a spare host.
    replicas = non_default_keys("cluster", cluster).get("cluster.replicas")
    is_private = settings.status.require_token or settings.launch.on == "ssh"
    return {
        **{f"cluster.{key}": getattr(cluster, key) for key in shared},
        **{f"device.{key}": getattr(device, key) for key in ("memory", "target_cpu", "tune")},
        "cluster.replicas": replicas,
        "cluster.host": loopback_host(cluster) if settings.launch.on == "local" else None,
        "status.require_token": is_private or None,
    }


def environment(cores: int) -> dict[str, str]:
    """Return a child's environment overrides, which limit its thread pools to ``cores``."""
    return cleared_settings() | dict.fromkeys(THREAD_VARIABLES, str(cores))
