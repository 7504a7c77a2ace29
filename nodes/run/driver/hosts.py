"""Plans the peers of a run with ``--on ssh``, where no cluster manager places them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import cycle, islice, zip_longest
from pathlib import Path
from typing import NamedTuple

from nodes.run.driver.peers import Daemons, Peers, daemon_cluster, workers_per_gpu
from nodes.run.settings import RunSettings
from nodes.run.variables import announce_variables, check_variables, sent_variables
from paramserver.base import echo, join_first, name_on_destination, reachable_address
from paramserver.errors import UserError
from paramserver.launch import (
    LOCALHOST,
    LOOPBACK,
    HostPlan,
    Launcher,
    LaunchJob,
    Packages,
    PeerSpec,
    PeerTemplates,
    SurveyedHost,
)
from paramserver.remote import DaemonLauncher, LocalDriverLauncher, find_packages, survey_hosts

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
    if cluster.advertise_port is not None:
        raise UserError(
            "cluster.advertise: a run over SSH takes no port, because it opens tunnels by itself "
            f"where the hosts cannot reach this machine: write {cluster.advertise_host}, or nothing"
        )
    plan(settings)  # reports invalid numbers before the long installation
    if script is not None:
        announce_variables(launch)
    # Shards and workers reach an object store by themselves, if the driver has that extra.
    packages = find_packages(launch.ssh, script, extras=[] if launch.ssh.python else ["s3"])
    hosts = survey_hosts(launch.ssh, packages, cluster.advertise_host)
    return Survey([_with_chosen_gpus(settings, host) for host in hosts], packages)


def plan_templates(settings: RunSettings, plan: PlanPeers, *, script: bool) -> PeerTemplates:
    """Return the commands from which each host builds those of its peers."""
    counts = {"peers": None, "workers": 1, "shards": 1, "max_workers": None}
    cluster = settings.cluster.model_copy(update=counts)
    commands = plan(settings.model_copy(update={"cluster": cluster})).job.commands
    return PeerTemplates(
        shard=commands["shard-0"].encode(),
        worker=commands["worker-0"].encode(),
        is_script=script,
        chosen_gpus=settings.launch.ssh.gpus_by_host,
    )


class HostPlanner:
    """Assigns one run's peers to hosts. A peer's name includes its host, so that messages show it.

    Args:
        settings: The run's settings. The methods raise `UserError` if they are invalid.
        plan: Returns the peers' commands.
        source: The hosts. It is a `Survey` if the driver runs on the user's machine.
        slot: The run's index among the concurrent trials of a search, if it is one. Its workers take
            the places that follow those of the earlier trials.
        script: True if the workers run a script.
    """

    def __init__(
        self,
        settings: RunSettings,
        plan: PlanPeers,
        source: Survey | Daemons,
        slot: int | None = None,
        *,
        script: bool,
    ) -> None:
        self._settings = settings
        self._job = plan(settings).job
        self._templates = plan_templates(settings, plan, script=script)
        self._source = source
        self._slot = slot
        if isinstance(source, Survey):
            self._driver = _driver_address(settings, source.hosts)
        else:
            self._driver = source.address
        self._is_dedicated = self._driver is None or script or settings.cluster.dedicated
        has_shard_count = "shards" in settings.cluster.model_fields_set
        self._chooses_shards = self._driver is not None and not has_shard_count
        self._next_index: Counter[str] = Counter()  # by role
        self._quotas: dict[str, int] = {}  # each host's part of the user's number of workers

    def create_launcher(self, job: LaunchJob) -> Launcher:
        """Return the launcher for the job that `place` has planned."""
        source = self._source
        if isinstance(source, Daemons):
            return DaemonLauncher(job, source.hosts, awaited=source.hosts[:1])
        cluster = daemon_cluster(self._settings.cluster)
        return LocalDriverLauncher(job, source.packages, cluster, sent_variables(job.config))

    def place(self) -> Peers:
        """Return the peers with which the run starts.

        Unless the user has set a number, each host gets as many workers as fit on its GPUs, but at
        least one for each time that it is listed, and the run starts with those on the hosts that are
        ready. Each host with a dedicated worker also gets a shard, even if the host comes up late.
        """
        settings = self._settings
        cluster = settings.cluster
        slot = self._slot
        hosts = [_with_chosen_gpus(settings, host) for host in self._source.hosts]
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
        shard_hosts = self._shard_hosts(ready)
        late_shards = 0
        if self._is_dedicated and self._chooses_shards:
            shard_hosts = self._shard_hosts(taken)
            late_shards = len(shard_hosts) - len(self._shard_hosts(taken[:least]))
        elif self._is_dedicated:
            shards = cluster.shards or min(len(shard_hosts), least)
            shard_hosts = list(islice(cycle(shard_hosts), shards))
        else:
            shard_hosts = []
        peers = self._assign(shard_hosts, taken, first=len(taken) - most)
        job = replace(peers.job, min_peers=least + len(shard_hosts) - late_shards)
        return replace(peers, job=job, late_shards=late_shards, plan_host=self.add_host)

    def add_host(self, host: SurveyedHost) -> Peers:
        """Return the peers of a host that was added to the run, or was down at its start."""
        host = _with_chosen_gpus(self._settings, host)
        count = self._quotas.get(host.name, len(_places(self._settings, [host])))
        if not count:
            del self._quotas[host.name]  # the user may still add it on purpose
            raise UserError("the other hosts have as many workers as were asked for")
        has_shard = self._is_dedicated and self._chooses_shards
        return self._assign(self._shard_hosts([host]) if has_shard else [], [host] * count)

    def _is_outbound(self, host: SurveyedHost) -> bool:
        """Return True if a host is known to accept no connections from the driver's host."""
        if isinstance(self._source, Survey) or host.name == self._source.hosts[0].name:
            return False
        return host.name == LOCALHOST or (host.is_ready and host.address is None)

    def _shard_hosts(self, hosts: Sequence[SurveyedHost]) -> list[SurveyedHost]:
        """Return those of ``hosts`` that can have a shard, or this machine if they use tunnels."""
        if self._driver is None:
            own = [host for host in hosts if host.name == LOCALHOST]
            return own or [SurveyedHost(LOCALHOST, is_ready=True)]
        return [host for host in dict.fromkeys(hosts) if not self._is_outbound(host)]

    def _assign(
        self, shard_hosts: Sequence[SurveyedHost], taken: Sequence[SurveyedHost], first: int = 0
    ) -> Peers:
        """Return a shard for each of ``shard_hosts``, and a worker for each of ``taken[first:]``.

        The earlier entries of ``taken`` belong to other trials.
        """
        plan = HostPlan({}, {}, self._driver, self._templates)
        commands = {}

        def add(role: str, spec: PeerSpec, host: SurveyedHost) -> str:
            name = name_on_destination(f"{role}-{self._next_index[role]}", host.name)
            self._next_index[role] += 1
            plan.placement[name] = host
            plan.specs[name] = spec
            commands[name] = self._templates.command(name, spec, host)
            return name

        for host in shard_hosts:
            add("shard", PeerSpec("shard"), host)
        # A trial does not know how many others will share its hosts.
        shares_cores = self._settings.device.cores is None and self._slot is None
        workers = []
        for index, host in enumerate(taken[first:], first):
            spec = PeerSpec(
                roles="worker" if self._is_dedicated or self._is_outbound(host) else "shard,worker",
                number=taken[:index].count(host),
                sharing=taken.count(host) if shares_cores else 0,
            )
            workers.append(add("worker" if self._is_dedicated else "peer", spec, host))
        job = replace(self._job, commands=commands, hosts=plan)
        check_variables(job)
        outbound = frozenset(name for name in workers if self._is_outbound(plan.placement[name]))
        return Peers(job, frozenset(workers), outbound=outbound)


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
            settings.cluster.advertise_host
            or next(filter(None, addresses), "")
            or reachable_address()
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
