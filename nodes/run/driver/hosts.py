"""Plans the peers of a run with ``--on ssh``, where no cluster manager places them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from itertools import cycle, islice, zip_longest
from pathlib import Path
from typing import NamedTuple

from nodes.run.driver.peers import (
    SCRIPT_THREAD_VARIABLES,
    THREAD_VARIABLES,
    Daemons,
    Peers,
    workers_per_gpu,
)
from nodes.run.settings import RunSettings
from nodes.run.variables import announce_variables
from paramserver.base import echo, join_first, name_on_host, reachable_address
from paramserver.errors import UserError
from paramserver.launch import (
    LOCALHOST,
    LOOPBACK,
    HostPlan,
    Packages,
    PeerCommand,
    SurveyedHost,
    find_packages,
    gpu_environment,
    survey_hosts,
)

PlanPeers = Callable[[RunSettings], Peers]
"""Returns the peers for given settings. It is `plan_peers` with its other arguments bound."""


class Survey(NamedTuple):
    """The SSH hosts of a run after their preparation, and the packages installed on the ready ones."""

    hosts: Sequence[SurveyedHost]
    packages: Packages


def survey_for(settings: RunSettings, plan: PlanPeers, script: Path | None) -> Survey:
    """Prepare a run's hosts. Blocks.

    Args:
        settings: The run's settings.
        plan: Returns the peers' commands.
        script: The file of the script that the workers run; None for a recipe.

    Raises:
        UserError: The settings are invalid.
        NotReady: No host is ready.
    """
    launch = settings.launch
    cluster = settings.cluster
    if not launch.ssh.hosts:
        raise UserError("--on ssh needs --hosts, such as --hosts localhost,me@gpu-box")
    if launch.memory is not None:
        raise UserError("--memory (launch.memory): SSH cannot reserve memory: omit it")
    for name in launch.ssh.gpus_by_host:
        if name not in launch.ssh.hosts:
            raise UserError(f"--host-gpus (launch.ssh.gpus): {name} is not among --hosts")
    plan(settings)  # reports invalid numbers before the long installation
    if script is not None:
        announce_variables(launch)
    # Shards and workers reach an object store by themselves, if the driver has that extra.
    packages = find_packages(launch.ssh, script, extras=[] if launch.ssh.python else ["s3"])
    hosts = survey_hosts(launch.ssh, packages, cluster.advertise)
    return Survey([_with_chosen_gpus(settings, host) for host in hosts], packages)


def place_peers(
    settings: RunSettings,
    plan: PlanPeers,
    hosts: Sequence[SurveyedHost],
    packages: Packages,
    slot: int | None,
    *,
    script: bool,
) -> Peers:
    """Assign a run's peers to ``hosts``, when the driver runs on the user's machine.

    ``slot`` is the run's index among the concurrent trials of a search, if it is one. Its workers take
    the places that follow those of the earlier trials.
    """
    driver = _driver_address(settings, hosts)
    return _Planner(settings, plan, driver, packages, script=script).place(hosts, slot)


def place_on_daemons(
    settings: RunSettings, plan: PlanPeers, daemons: Daemons, *, script: bool
) -> Peers:
    """Assign a run's peers to the hosts of ``daemons``, when the driver runs on one of those hosts.

    The result can also plan the peers of hosts that join later.

    Raises:
        UserError: The settings are invalid.
    """
    planner = _Planner(settings, plan, daemons.address, Packages((), {}), script=script)
    outbound = {host.name for host in daemons.hosts[1:] if _is_outbound(host)}
    peers = planner.place(daemons.hosts, None, outbound)
    return replace(peers, plan_host=planner.add_host)


def _is_outbound(host: SurveyedHost) -> bool:
    """Return True if a host is known to accept no connections."""
    return host.name == LOCALHOST or (host.is_ready and host.address is None)


class _Planner:
    """Assigns one run's peers to hosts. A peer's name includes its host, so that messages show it."""

    def __init__(
        self,
        settings: RunSettings,
        plan: PlanPeers,
        driver: str | None,
        packages: Packages,
        *,
        script: bool,
    ) -> None:
        self._settings = settings
        self._plan = plan
        self._driver = driver
        self._packages = packages
        self._is_script = script
        self._is_dedicated = driver is None or script or settings.cluster.dedicated
        self._chooses_shards = "shards" not in settings.cluster.model_fields_set
        self._next_index: Counter[str] = Counter()  # by role
        self._quotas: dict[str, int] = {}  # each host's part of the user's number of workers

    def place(
        self, hosts: Sequence[SurveyedHost], slot: int | None, outbound: Collection[str] = ()
    ) -> Peers:
        """Return the peers with which the run starts. The ``outbound`` hosts get only workers.

        Unless the user has set a number, each host gets as many workers as fit on its GPUs, but at
        least one for each time that it is listed, and the run starts with those on the hosts that are
        ready. Each host with a dedicated worker also gets a shard, even if the host comes up late.
        """
        settings = self._settings
        cluster = settings.cluster
        hosts = [_with_chosen_gpus(settings, host) for host in hosts]
        ready = [host for host in hosts if host.is_ready]
        down = [host for host in hosts if not host.is_ready]
        places = _places(settings, ready)
        least = len(places)
        if slot is None:  # a trial is too short to wait for a host
            places += _places(settings, down)
        if cluster.has_counts or slot is not None:
            least = cluster.worker_count
            most = cluster.max_workers or least
        else:
            most = min(cluster.max_workers or len(places), len(places))
            least = min(least, most)
        taken = list(islice(cycle(places), ((slot or 0) + 1) * most))
        if cluster.has_counts or cluster.max_workers is not None:
            self._quotas = {host.name: taken.count(host) for host in (*down, *taken)}

        def storing(some: Sequence[SurveyedHost]) -> list[str]:
            return list(dict.fromkeys(host.name for host in some if host.name not in outbound))

        shard_hosts = [LOCALHOST] if self._driver is None else storing(ready)
        shards = cluster.shards or min(len(shard_hosts), least)
        late_shards = 0
        if self._is_dedicated and self._driver is not None and self._chooses_shards:
            shard_hosts = storing(taken)
            shards = len(shard_hosts)
            late_shards = shards - len(storing(taken[:least]))
        peers = self._assign(self._count(least, most, shards), taken, shard_hosts, outbound, slot)
        job = replace(peers.job, min_peers=peers.job.min_peers - late_shards)
        return replace(peers, job=job, late_shards=late_shards)

    def add_host(self, host: SurveyedHost) -> Peers:
        """Return the peers of a host that was added to the run, or was down at its start."""
        host = _with_chosen_gpus(self._settings, host)
        count = self._quotas.get(host.name, len(_places(self._settings, [host])))
        if not count:
            del self._quotas[host.name]  # the user may still add it on purpose
            raise UserError("the other hosts have as many workers as were asked for")
        outbound = [host.name] if _is_outbound(host) else []
        shard_hosts = [host.name] if self._chooses_shards and not outbound else []
        return self._assign(
            self._count(count, count, 1), [host] * count, shard_hosts, outbound, None
        )

    def _count(self, least: int, most: int, shards: int) -> Peers:
        """Plan ``least`` to ``most`` workers and any dedicated shards, not yet assigned to hosts."""
        counts: dict[str, int | None] = {"peers": least, "max_workers": most}
        if self._is_dedicated:
            counts |= {"peers": None, "workers": least, "shards": shards}
        cluster = self._settings.cluster.model_copy(update=counts)
        return self._plan(self._settings.model_copy(update={"cluster": cluster}))

    def _assign(
        self,
        peers: Peers,
        taken: Sequence[SurveyedHost],
        shard_hosts: Sequence[str],
        outbound: Collection[str],
        slot: int | None,
    ) -> Peers:
        """Assign each peer to a host, and rename it after that host.

        ``taken`` has one host for each worker, after any entries that belong to earlier trials. The
        shards are distributed over ``shard_hosts`` round-robin.
        """
        settings = self._settings
        given = peers.job.commands
        commands: dict[str, PeerCommand] = {}
        placement: dict[str, str] = {}

        def add(old_name: str, command: PeerCommand, host: str) -> str:
            role = old_name.partition("-")[0]
            machine = host.removeprefix("ssh://").rpartition("@")[2].lstrip("_")
            name = name_on_host(f"{role}-{self._next_index[role]}", machine)
            self._next_index[role] += 1
            commands[name] = _with_value(command, "--name", name)
            placement[name] = host
            return name

        shards = [name for name in given if name not in peers.workers]
        for name, shard_host in zip(shards, cycle(shard_hosts)):
            add(name, given[name], shard_host)
        workers = []
        first = len(taken) - len(peers.workers)
        for index, name in enumerate(filter(peers.workers.__contains__, given), first):
            host = taken[index]
            command = given[name]
            # A trial does not know how many others will share its hosts.
            if settings.device.cores is None and slot is None:
                command = _with_share_of_cores(command, host, taken.count(host))
            is_chosen = host.name in settings.launch.ssh.gpus_by_host
            if is_chosen or any(gpu != "0" for gpu in host.gpus):
                command = _with_gpu(
                    command, host, taken[:index].count(host), script=self._is_script
                )
            if is_chosen:  # by the numbers of nvidia-smi, whereas CUDA puts the fastest card first
                variables = {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", **command.environment}
                command = replace(command, environment=variables)
            if host.name in outbound and not self._is_dedicated:
                command = _with_value(command, "--roles", "worker")
            workers.append(add(name, command, host.name))
        down = frozenset(host.name for host in taken if not host.is_ready)
        timeout = settings.cluster.recovery_timeout
        hosts = HostPlan(placement, down, self._driver, self._packages, timeout)
        return Peers(
            replace(peers.job, commands=commands, hosts=hosts),
            frozenset(workers),
            outbound=frozenset(name for name in workers if placement[name] in outbound),
        )


def _driver_address(settings: RunSettings, hosts: Sequence[SurveyedHost]) -> str | None:
    """Return the address at which all hosts can reach this machine.

    The result is None if they have to use SSH tunnels instead. The user is then told why.
    """
    remote = [host for host in hosts if host.name != LOCALHOST]
    if not remote:
        return LOOPBACK
    addresses = [host.driver for host in remote if host.is_ready]
    tunnel = settings.launch.ssh.tunnel
    if tunnel is False:
        return (
            settings.cluster.advertise or next(filter(None, addresses), "") or reachable_address()
        )
    if tunnel:
        reason = "launch.ssh.tunnel is set"
    elif not addresses:
        reason = "no other host has answered yet"
    elif closed := [host.name for host in remote if host.is_ready and host.driver is None]:
        reason = f"only SSH connects this machine and {join_first(closed)}"
    elif len(set(addresses)) > 1:
        reason = "the hosts are on different networks"
    else:
        return addresses[0]
    echo(
        f"{reason}, so the shards stay on this machine, behind ssh -R: every worker's traffic "
        "shares this machine's link and is encrypted twice, which slows large models"
    )
    return None


def _places(settings: RunSettings, hosts: Sequence[SurveyedHost]) -> list[SurveyedHost]:
    """List the hosts round-robin, repeating each as many times as it has room for workers."""
    launch = settings.launch
    per_gpu = workers_per_gpu(launch.gpus)
    if settings.device.select in ("cpu", "numpy"):
        per_gpu = 0
    columns = [
        [host] * max(len(host.gpus) * per_gpu, launch.ssh.hosts.count(host.name), 1)
        for host in hosts
    ]
    return [host for row in zip_longest(*columns) for host in row if host is not None]


def _with_share_of_cores(command: PeerCommand, host: SurveyedHost, workers: int) -> PeerCommand:
    """Limit a worker's threads to an equal share of a host's cores, which ``workers`` workers use."""
    variables = dict(command.environment)
    for name in variables.keys() & {*THREAD_VARIABLES, *SCRIPT_THREAD_VARIABLES}:
        if host.is_ready:
            variables[name] = str(max(host.cores // workers, 1))
        elif workers == 1:  # the libraries then count the cores themselves
            del variables[name]
    return replace(command, environment=variables)


def _with_value(command: PeerCommand, option: str, value: str) -> PeerCommand:
    """Replace the value of one of a command's options."""
    arguments = list(command.arguments)
    arguments[arguments.index(option) + 1] = value
    return replace(command, arguments=tuple(arguments))


def _with_chosen_gpus(settings: RunSettings, host: SurveyedHost) -> SurveyedHost:
    """Return ``host`` with only the chosen GPUs; raise `UserError` if it lacks one."""
    chosen = settings.launch.ssh.gpus_by_host.get(host.name, host.gpus)
    for gpu in chosen:
        if host.is_ready and gpu not in host.gpus:
            raise UserError(
                f"--host-gpus (launch.ssh.gpus): {host.name} has no GPU {gpu}; it offers "
                f"{', '.join(host.gpus) or 'none'}"
            )
    return replace(host, gpus=chosen)


def _with_gpu(command: PeerCommand, host: SurveyedHost, index: int, *, script: bool) -> PeerCommand:
    """Return the command of a host's worker number ``index``, with only that worker's GPU visible."""
    gpu = host.gpus[index % len(host.gpus)]
    variables = {host.gpu_variable: gpu} if script and host.is_ready else gpu_environment([gpu])
    return replace(command, environment={**command.environment, **variables})
