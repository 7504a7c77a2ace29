"""Builds the commands of the peers on an SSH host. No I/O.

A host executes only what the user's command has sent to it through SSH, which are the `PeerTemplates`.
A driver may run on another host, so it chooses only a peer's name and its `PeerSpec`. For example, it
may ask the user's machine for the second of two workers. That machine then finds the worker's GPU and
number of threads by itself, and no message can name another script, argument or variable.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from paramserver.base import content_hash
from paramserver.config import FrozenModel
from paramserver.launch.children import (
    SCRIPT_THREAD_VARIABLES,
    THREAD_VARIABLES,
    cleared_settings,
    gpu_environment,
)
from paramserver.launch.launcher import PeerCommand, SurveyedHost


class PeerSpec(NamedTuple):
    """What a driver decides about a peer on an SSH host.

    Attributes:
        roles: What the peer does.
        number: A worker's number on its host, from 0, which selects its GPU.
        sharing: The number of workers that share the host's cores; 0 keeps the template's threads.
    """

    roles: Literal["shard", "worker", "shard,worker"]
    number: int = 0
    sharing: int = 0


class PeerTemplates(FrozenModel):
    """The commands of a run's peers, before they are adapted to a host.

    Attributes:
        shard: The encoded `PeerCommand` of a dedicated shard.
        worker: That of a worker.
        is_script: True if the workers run a script.
        chosen_gpus: The GPUs that the user has chosen, by host.
    """

    shard: str
    worker: str
    is_script: bool
    chosen_gpus: dict[str, tuple[str, ...]]

    def command(
        self, name: str, spec: PeerSpec, host: SurveyedHost, driver: bytes = b""
    ) -> PeerCommand:
        """Return the command of the peer ``name`` on ``host``.

        ``driver`` identifies the driver's process. Each driver's workers get a new working copy,
        because the old one may have files that are newer than the checkpoint.
        """
        template = PeerCommand.decode(self.shard if spec.roles == "shard" else self.worker)
        copy = content_hash(self.worker.encode() + driver)[:16]
        values = {"--name": name, "--roles": spec.roles, "--copy": copy}
        arguments = list(template.arguments)
        for position, option in enumerate(template.arguments):
            if option == "--":  # the remaining arguments are the script's
                break
            if option in values:
                arguments[position + 1] = values[option]
        variables = {**cleared_settings(), **template.environment}
        if spec.sharing:
            for variable in variables.keys() & {*THREAD_VARIABLES, *SCRIPT_THREAD_VARIABLES}:
                variables[variable] = str(max(host.cores // spec.sharing, 1))
        if spec.roles != "shard":
            variables |= self._gpu_variables(host, spec.number)
        return PeerCommand(template.module, tuple(arguments), variables)

    def _gpu_variables(self, host: SurveyedHost, worker: int) -> dict[str, str]:
        """Return the variables that show a host's worker number ``worker`` only its own GPU."""
        chosen = self.chosen_gpus.get(host.name)
        gpus = chosen or host.gpus
        if not chosen and gpus in ((), ("0",)):
            return {}
        gpu = gpus[worker % len(gpus)]
        variables = {host.gpu_variable: gpu} if self.is_script else gpu_environment([gpu])
        if chosen:  # by the numbers of nvidia-smi, whereas CUDA puts the fastest card first
            variables["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
        return variables


class HostPlan(NamedTuple):
    """The placement of a run's peers on SSH hosts.

    Attributes:
        placement: Each peer's host, by the peer's name.
        specs: What its host is told about each peer.
        driver: The driver's address as all hosts see it; None if they reach it through tunnels.
        templates: The commands. Only those that the user's command has planned reach a host.
    """

    placement: dict[str, SurveyedHost]
    specs: dict[str, PeerSpec]
    driver: str | None
    templates: PeerTemplates
