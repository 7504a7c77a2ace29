"""Computes how many peers a Spark application can run, and on which executors. It does no I/O."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from paramserver.errors import NotReady, UserError

Settings = Mapping[str, str]
"""An application's Spark properties."""

EXECUTOR_GPUS = "spark.executor.resource.gpu.amount"
TASK_GPUS = "spark.task.resource.gpu.amount"
_LOCAL = re.compile(r"local(?:\[(\d+|\*)(?:\s*,\s*\d+)?\])?")
_LOCAL_CLUSTER = re.compile(r"local-cluster\[\s*(\d+)\s*,\s*(\d+)\s*,\s*\d+\s*\]")


@dataclass(frozen=True, slots=True)
class Executor:
    """A live executor, with its number of cores and of running tasks."""

    id: str
    host: str
    cores: int
    tasks: int


@dataclass(frozen=True, slots=True)
class TaskSize:
    """The resources that one task reserves."""

    cpus: float
    gpus: float


def is_local(settings: Settings) -> bool:
    """Return True if tasks run in the driver's JVM."""
    return _LOCAL.fullmatch(settings["spark.master"]) is not None


def is_dynamic(settings: Settings) -> bool:
    """Return True if Spark requests executors for waiting tasks."""
    enabled = settings.get("spark.dynamicAllocation.enabled", "").strip().lower() == "true"
    return enabled and not is_local(settings)


def default_size(settings: Settings) -> TaskSize:
    """Return what a task without a resource profile reserves."""
    return TaskSize(float(settings.get("spark.task.cpus", 1)), float(settings.get(TASK_GPUS, 0)))


def task_size(settings: Settings, cpus: int, gpus: float) -> TaskSize:
    """Return the resources that the Spark task of one peer reserves.

    These are the application's default resources per task, if those are enough for the peer.

    Raises:
        NotReady: The executors have no GPUs.
        UserError: The task needs a resource profile, which local mode does not support.
    """
    default = default_size(settings)
    if gpus and not float(settings.get(EXECUTOR_GPUS, 0)):
        raise NotReady(
            f"Spark's executors have no GPUs: set {EXECUTOR_GPUS} and a discovery script, or omit "
            "--gpus"
        )
    if cpus <= default.cpus and gpus <= default.gpus:
        return default
    if is_local(settings):
        setting = f"spark.task.cpus={cpus:g}" if cpus > default.cpus else f"{TASK_GPUS}={gpus:g}"
        raise UserError(f"Spark's local mode has no resource profiles: set {setting}")
    return TaskSize(max(cpus, default.cpus), gpus)


def executor_slots(settings: Settings, cores: int, size: TaskSize) -> int:
    """Return how many tasks of a size fit on one executor with ``cores``."""
    slots = int(cores / size.cpus)
    if size.gpus:
        gpus = float(settings.get(EXECUTOR_GPUS, 0))
        slots = min(slots, int(gpus * int(1 / size.gpus) if size.gpus < 1 else gpus / size.gpus))
    return slots


def max_slots(settings: Settings, executors: Sequence[Executor], size: TaskSize) -> float | None:
    """Return how many tasks of the given ``size`` the application can ever run at once.

    Returns:
        Infinity if dynamic allocation has no limit. None if the settings do not determine the number,
        as on a standalone cluster, where an application gets all the cores that are free.
    """
    master = settings["spark.master"]
    if is_local(settings):
        return executor_slots(settings, executors[0].cores, size) if executors else None
    cores = int(settings.get("spark.executor.cores", 0))
    total = float(settings.get("spark.cores.max", math.inf))
    count = math.inf
    if is_dynamic(settings):
        count = float(settings.get("spark.dynamicAllocation.maxExecutors", math.inf))
    if (match := _LOCAL_CLUSTER.fullmatch(master)) is not None:
        cores = cores or int(match[2])
        count = min(count, int(match[1]) * (int(match[2]) // cores), total / cores)
    elif master == "yarn" or master.startswith("k8s:"):
        cores = cores or 1
        count = count if is_dynamic(settings) else int(settings.get("spark.executor.instances", 2))
    elif total < math.inf and not cores:
        return int(total / size.cpus)
    elif total < math.inf:
        count = min(count, total / cores)
    elif not is_dynamic(settings):
        return 0 if cores and not executor_slots(settings, cores, size) else None
    elif not cores:
        return math.inf
    each = executor_slots(settings, cores, size)
    if not each:
        return 0
    return math.inf if count == math.inf else int(count) * each


def choose_executor(
    settings: Settings, executors: Sequence[Executor], size: TaskSize, taken: Collection[Executor]
) -> Executor | None:
    """Return the free executor whose host has the fewest of a run's peers, if there is one.

    Args:
        settings: The application's properties.
        executors: The live executors.
        size: The new task's size.
        taken: The executor that was chosen for each of the run's other peers.
    """
    hosts = [one.host for one in taken]
    ids = [one.id for one in taken]
    free = [
        one
        for one in executors
        if max(one.tasks, ids.count(one.id)) < executor_slots(settings, one.cores, size)
    ]
    return min(
        free, key=lambda one: (hosts.count(one.host), ids.count(one.id), one.tasks), default=None
    )
