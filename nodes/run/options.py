"""Translates between options and settings, in both directions.

Settings become options again for the peers that a run starts, and for the commands that it prints.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from nodes.run.settings import AUTH_FILE, RunSettings
from paramserver.config import ClusterConfig, Section, merge_flags, to_options
from paramserver.errors import UserError

PEER_KEYS = {
    "on": "launch.on",
    "hosts": "launch.ssh.hosts",
    "peers": "cluster.peers",
    "workers": "cluster.workers",
    "shards": "cluster.shards",
    "cpus": "device.cores",
    "gpus": "launch.gpus",
    "memory": "launch.memory",
}
"""The key that each option of the peers sets, on the command line and in the Python API."""


def expand_ranges(flags: Mapping[str, object]) -> dict[str, object]:
    """Return ``flags`` with the text of ``--peers`` and ``--workers`` parsed as N or MIN:MAX.

    Raises:
        UserError: The text is neither a number nor a range.
    """
    expanded = dict(flags)
    for option in ("peers", "workers"):
        text = flags.get(PEER_KEYS[option])
        if isinstance(text, str):
            if (match := re.fullmatch(r"(-?\d{1,9})(?::(\d{1,9}))?", text)) is None:
                raise UserError(
                    f"--{option} {text}: expected a number or a range, such as 4 or 2:8"
                )
            expanded[PEER_KEYS[option]] = int(match[1])
            if match[2]:
                expanded = merge_flags([*expanded.items(), ("cluster.max_workers", int(match[2]))])
    return expanded


def check_no_counts(flags: Mapping[str, object], settings: RunSettings, join: str | None) -> None:
    """Raise an error if the user asks to start peers, but the run joins an existing cluster.

    Args:
        flags: The values of the user's options or keyword arguments, by key. A number in the recipe
            itself is allowed, so that the same recipe also trains on local peers.
        settings: The run's settings.
        join: The address of the cluster's coordinator, if the user gave one.

    Raises:
        UserError: The run joins a cluster, so the number would be ignored.
    """
    if join is None and settings.cluster.zookeeper.address is None:
        return
    if settings.launch.variable_names:
        raise UserError("--env and --env-file cannot reach the running peers of a standing cluster")
    for option in ("peers", "workers", "shards"):
        if flags.get(PEER_KEYS[option]) is not None:
            raise UserError(
                f"--{option} starts a new cluster: on a standing cluster, choose the number of "
                "workers with cluster.min_workers and cluster.max_workers"
            )


def non_default_keys(name: str, section: Section) -> dict[str, object]:
    """Return the values in the section ``name`` that differ from their defaults, by dotted key."""
    found: dict[str, object] = {}
    for key, value in section.model_dump(mode="json", exclude_defaults=True).items():
        inner = getattr(section, key)
        if isinstance(inner, Section):
            found |= non_default_keys(f"{name}.{key}", inner)
        else:
            found[f"{name}.{key}"] = value
    return found


def join_options(cluster: ClusterConfig, join: str | None) -> list[str]:
    """Return the options with which a peer joins the cluster at ``join``, or at its ZooKeeper."""
    address = {"--join": join} if join else {"--zookeeper": cluster.zookeeper.address}
    keys = non_default_keys("cluster", cluster)
    needed = {key: keys[key] for key in keys if key.startswith(("cluster.name", "cluster.tls."))}
    return to_options(address | {"--secret-file": keys.get("cluster.secret_file")} | needed)


def count_options(cluster: ClusterConfig) -> list[str]:
    """Return the options for the number of peers, such as ``--peers 2:8``."""
    count = ":".join(str(n) for n in (cluster.worker_count, cluster.max_workers) if n is not None)
    name = "--workers" if cluster.dedicated else "--peers"
    return to_options({name: count, "--shards": cluster.shards})


def resume_options(
    settings: RunSettings, join: str | None = None, peer_file: Path | None = None
) -> tuple[str, ...]:
    """Return the options to include in the command that resumes a run, such as ``--join``.

    These are the settings that are not restored from a checkpoint. ``peer_file`` is the value of
    ``--config``, which may have the cluster's secret and certificates.
    """
    cluster = settings.cluster
    launch = non_default_keys("launch", settings.launch)
    values: dict[str, object] = {
        "--config": peer_file,
        "--join": join,
        AUTH_FILE: cluster.zookeeper.auth_file,
    }
    size = settings.launch.memory
    if size and size % (1 << 20) == 0:
        launch["launch.memory"] = f"{size >> 20}M" if size % (1 << 30) else f"{size >> 30}G"
    values |= {f"--{key}": launch.pop(f"launch.{key}", None) for key in ("on", "gpus", "memory")}
    values["--env"] = launch.pop("launch.env", None)
    values["--env-file"] = launch.pop("launch.env_files", None)
    launch.pop("launch.env_from_files", None)
    values["--host-gpus"] = launch.pop("launch.ssh.gpus", None)
    if launch.pop("launch.ssh.hosts", None):
        values["--hosts"] = ",".join(settings.launch.ssh.hosts)
    values["--driver"] = launch.pop("launch.ssh.driver", None)
    if settings.launch.on == "local":
        return tuple(to_options(values | launch))
    # A checkpoint cannot tell --peers 2 from the default, which over SSH is to use every host.
    repeats_counts = settings.launch.on == "ssh" or cluster.max_workers is not None
    counts = count_options(cluster) if repeats_counts else []
    if not cluster.has_counts:  # --peers would turn the default into a minimum
        counts = to_options({"cluster.max_workers": cluster.max_workers})
    return (*to_options(values | {"--cpus": settings.device.cores} | launch), *counts)
