"""Lists the compute nodes of a partition or an allocation, and finds the driver's address for them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from paramserver.base import pluralize, reachable_address
from paramserver.config import is_loopback
from paramserver.errors import NotReady
from paramserver.launch.launcher import LaunchJob
from paramserver.launch.managers.slurm.commands import call

MAX_LOOKUPS = 3
"""The number of nodes whose address is looked up; each lookup may be slow."""


@dataclass(frozen=True, slots=True)
class SlurmNode:
    """A node, or the part of it that an allocation has.

    Attributes:
        name: Its name in Slurm.
        address: Its host name or IP address.
        cpus: Its CPUs.
        megabytes: Its memory; 0 or 1 if Slurm does not manage memory.
        gpus: Its GPUs.
    """

    name: str
    address: str
    cpus: int
    megabytes: int
    gpus: int

    def slots(self, job: LaunchJob, *, gpu: bool = False) -> int:
        """Return how many of the job's peers fit on this node. With ``gpu``, each needs a GPU."""
        limits = [self.cpus // job.cpus, *([self.gpus] if gpu else [])]
        needed = megabytes(job)
        if needed is not None and self.megabytes > 1:
            limits.append(self.megabytes // needed)
        return min(limits)


def megabytes(job: LaunchJob) -> int | None:
    """Return the memory to reserve per peer in MiB, rounded up, or None if it is not configured."""
    size = job.config.memory
    return -(-size >> 20) if size is not None else None


def count_gpus(gres: str) -> int:
    """Return the GPUs in a list of generic resources such as ``gpu:a100:4(S:0-1),nic:1``."""
    plain = re.sub(r"\(.*?\)", "", gres)
    counts = [one.rpartition(":")[2] for one in plain.split(",") if one.split(":")[0] == "gpu"]
    return sum(int(count) if count.isdecimal() else 1 for count in counts)


def list_nodes(*selection: str) -> list[SlurmNode]:
    """Return the Slurm nodes that match the ``sinfo`` options ``selection``, even if they are down."""
    output, _ = call(["sinfo", "--noheader", "--Node", "--format=%N|%o|%c|%m|%G", *selection])
    rows = re.findall(r"(?m)^(.+)\|(.*)\|(\d+)\|(\d+)\|(.*)$", output)
    nodes = [SlurmNode(n, a, int(cpus), int(size), count_gpus(g)) for n, a, cpus, size, g in rows]
    return list(dict.fromkeys(nodes))  # a node is listed once per partition


def check_capacity(job: LaunchJob, nodes: Sequence[SlurmNode], where: str) -> None:
    """Raise `NotReady` if ``nodes``, described by ``where``, can never run enough peers at once."""
    room = sum(node.slots(job) for node in nodes)
    shards = sum(not command.gpus for command in job.commands.values())
    if job.config.gpus:
        room = min(room, shards + sum(node.slots(job, gpu=True) for node in nodes))
    if room < job.min_peers:
        size = [pluralize(job.cpus, "CPU")]
        size += [f"{megabytes(job)}M of memory"] if job.config.memory is not None else []
        size += ["a GPU"] if job.config.gpus else []
        raise NotReady(
            f"{where} has room for {pluralize(room, 'peer')} with {' and '.join(size)} each, "
            f"and the run needs {job.min_peers}: ask for fewer peers or resources"
        )


def driver_address(nodes: Sequence[SlurmNode]) -> str:
    """Return this machine's address on the network of the nodes.

    A login node's own name often belongs to its public interface, which the nodes cannot reach.
    """
    if all(is_loopback(node.address) for node in nodes):  # this machine is the whole cluster
        return "127.0.0.1"
    return reachable_address([node.address for node in nodes[:MAX_LOOKUPS]])
