"""Plans the peers of a run with ``--on ssh``, where no cluster manager places them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import cycle, islice, zip_longest
from pathlib import Path

from nodes.run.peers import SCRIPT_THREAD_VARIABLES, THREAD_VARIABLES, Peers
from nodes.run.settings import RunSettings
from nodes.run.variables import announce_variables
from paramserver.base import echo, join_first, reachable_address
from paramserver.errors import UserError
from paramserver.peer import (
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
"""`nodes.run.peers.plan_peers`, with all of its arguments but the settings."""


def plan_on_hosts(
    settings: RunSettings, plan: PlanPeers, script: Path | None, slot: int | None
) -> Peers:
    """Prepare the hosts, and return the peers to start on them. Blocks.

    Args:
        settings: The run's settings.
        plan: Returns the peers' commands.
        script: The file of the script that the workers run; None for a recipe.
        slot: The run's index among the concurrent trials of a search, if it is one. Its workers take
            the places that follow those of the earlier trials.

    Raises:
        UserError: The settings are invalid.
        NotReady: No host is ready.
    """
    launch, cluster = settings.launch, settings.cluster
    if not launch.ssh.hosts:
        raise UserError("--on ssh needs --hosts, such as --hosts localhost,me@gpu-box")
    if launch.memory is not None:
        raise UserError("--memory (launch.memory): SSH cannot reserve memory: omit it")
    plan(settings)  # reports invalid numbers before the long installation
    if script is not None:
        announce_variables(launch)
    # Shards and workers reach an object store by themselves, if the driver has that extra.
    packages = find_packages(launch.ssh, script, extras=[] if launch.ssh.python else ["s3"])
    hosts = survey_hosts(launch.ssh, packages, cluster.advertise)
    return place_peers(settings, plan, hosts, packages, slot, script=script is not None)


def place_peers(
    settings: RunSettings,
    plan: PlanPeers,
    hosts: Sequence[SurveyedHost],
    packages: Packages,
    slot: int | None,
    *,
    script: bool,
) -> Peers:
    """Assign the run's peers to ``hosts`` whose resources are known; see `plan_on_hosts`.

    Unless the user has set a number, each host gets as many workers as fit on its GPUs, but at least
    one for each time that it is listed, and the run starts with those on the hosts that are ready.
    Each host with a worker of a script also gets a shard, even if the host comes up late.
    """
    cluster = settings.cluster
    driver = _driver_address(settings, hosts)
    ready = [host for host in hosts if host.is_ready]
    places = _places(settings, ready)
    least = len(places)
    if slot is None:  # a trial is too short to wait for a host
        places += _places(settings, [host for host in hosts if not host.is_ready])
    if cluster.has_counts or slot is not None:
        least = cluster.worker_count
        most = cluster.max_workers or least
    else:
        most = min(cluster.max_workers or len(places), len(places))
        least = min(least, most)

    taken = list(islice(cycle(places), ((slot or 0) + 1) * most))
    shard_hosts = [LOCALHOST] if driver is None else [host.name for host in ready]
    shards = cluster.shards or min(len(shard_hosts), least)
    late_shards = 0
    if script and driver is not None and "shards" not in cluster.model_fields_set:
        shard_hosts = list(dict.fromkeys(host.name for host in taken))
        shards = len(shard_hosts)
        late_shards = shards - len({host.name for host in taken[:least]})
    counts: dict[str, int | None] = {"peers": least, "max_workers": most}
    if driver is None or script or cluster.dedicated:
        counts |= {"peers": None, "workers": least, "shards": shards}
    peers = plan(settings.model_copy(update={"cluster": cluster.model_copy(update=counts)}))

    commands = dict(peers.job.commands)
    workers = [name for name in commands if name in peers.workers]
    placement = dict(zip((name for name in commands if name not in workers), cycle(shard_hosts)))
    sharing = Counter(host.name for host in taken)
    for index, name in enumerate(workers, len(taken) - most):
        host = taken[index]
        placement[name] = host.name
        command = commands[name]
        # A trial does not know how many others will share its hosts.
        if settings.device.cores is None and slot is None:
            command = _with_share_of_cores(command, host, sharing[host.name])
        commands[name] = _with_gpu(command, host, taken[:index].count(host), script=script)
    down = frozenset(host.name for host in hosts if not host.is_ready)
    host_plan = HostPlan(placement, down, driver, packages, cluster.recovery_timeout)
    min_peers = peers.job.min_peers - late_shards
    job = replace(peers.job, commands=commands, min_peers=min_peers, hosts=host_plan)
    return replace(peers, job=job, late_shards=late_shards)


def _driver_address(settings: RunSettings, hosts: Sequence[SurveyedHost]) -> str | None:
    """Return the address at which all hosts reach this machine, or announce tunnels and return None."""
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
    """Return each host once for each worker that it has room for, with the hosts taking turns."""
    launch = settings.launch
    per_gpu = int(1 / (launch.gpus or 1) + 1e-6)
    if settings.device.select in ("cpu", "host", "numpy"):
        per_gpu = 0
    columns = [
        [host] * max(len(host.gpus) * per_gpu, launch.ssh.hosts.count(host.name)) for host in hosts
    ]
    return [host for row in zip_longest(*columns) for host in row if host is not None]


def _with_share_of_cores(command: PeerCommand, host: SurveyedHost, workers: int) -> PeerCommand:
    """Give a worker as many threads as it would have in a local run of ``workers`` on its host."""
    variables = dict(command.environment)
    for name in variables.keys() & {*THREAD_VARIABLES, *SCRIPT_THREAD_VARIABLES}:
        if host.is_ready:
            variables[name] = str(max(host.cores // workers, 1))
        elif workers == 1:  # the libraries then count the cores themselves
            del variables[name]
    return replace(command, environment=variables)


def _with_gpu(command: PeerCommand, host: SurveyedHost, index: int, *, script: bool) -> PeerCommand:
    """Show a host's worker number ``index`` only its own GPU, if the host has several."""
    if len(host.gpus) < 2:
        return command
    gpu = host.gpus[index % len(host.gpus)]
    variables = {host.gpu_variable: gpu} if script else gpu_environment([gpu])
    return replace(command, environment={**command.environment, **variables})
