"""The options that ``train``, ``run`` and ``search`` share, and the keys that they set."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, get_args

import typer

import nodes.builtin
import nodes.run
from paramserver.cli import (
    ConfigFile,
    Join,
    Json,
    Secret,
    Sets,
    ZooKeeper,
    check_single_cluster,
    panel_option,
)
from paramserver.config import ManagerName
from paramserver.errors import UserError
from paramserver.monitor import ProgressMode

RecipeArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="RECIPE|FILE",
        help="Bundled recipe name, recipe file (TOML or JSON), or data file such as a CSV.",
    ),
]
Epochs = Annotated[int | None, typer.Option(help="Number of epochs.")]
Data = Annotated[Path | None, typer.Option(help="Training data file or directory.")]
Label = Annotated[
    list[str] | None,
    typer.Option(help="Label column, by name or index; repeat for several. Default: the last."),
]
ShowProgress = Annotated[
    ProgressMode, typer.Option(help="auto: a live display in a terminal, otherwise plain lines.")
]
PEERS_HELP = (
    "Peers, each a worker and a shard. A range starts at MIN and grows. Default: 2, but a local "
    "`train` chooses the number for its model, a local `run` starts one per GPU, and --on ssh one "
    "per GPU or host. A number that you set stays in use; other workers may become spares."
)
DEVICE_HELP = "auto, all (a peer per GPU), cpu, gpu, numpy, or a device index or name."


peer_option = partial(panel_option, "Peers to start")
"""Creates an option that ``--help`` lists under "Peers to start"; see `panel_option`."""


Device = Annotated[str | None, peer_option(DEVICE_HELP)]


@dataclass(frozen=True)
class LaunchOptions:
    """The options for the peers that ``train``, ``run`` and ``search`` start."""

    on: Annotated[
        str | None,
        peer_option(
            f"What starts the peers: {', '.join(get_args(ManagerName))}. Default: local.", "MANAGER"
        ),
    ] = None
    hosts: Annotated[
        str | None, peer_option("The machines for --on ssh; localhost is this one.", "HOST,…")
    ] = None
    host_gpus: Annotated[
        list[str] | None, peer_option("Use only these GPUs of a host; repeatable.", "HOST=0,…")
    ] = None
    peers: Annotated[str | None, peer_option(PEERS_HELP, "N|MIN:MAX")] = None
    workers: Annotated[
        str | None, peer_option("Dedicated workers, instead of --peers.", "N|MIN:MAX")
    ] = None
    shards: Annotated[int | None, peer_option("Dedicated shards, with --workers. Default: 1.")] = (
        None
    )
    cpus: Annotated[
        int | None,
        peer_option("Cores per peer. Default on a cluster manager: 1; over SSH, an equal share."),
    ] = None
    gpus: Annotated[
        float | None,
        peer_option("GPUs per worker, up to 1. Default: 0, but --on ssh uses all GPUs."),
    ] = None
    memory: Annotated[str | None, peer_option("Memory per peer, with --on, such as 4G.")] = None
    env: Annotated[
        list[str] | None, peer_option("Send an environment variable; repeatable.", "NAME[=VALUE]")
    ] = None
    env_file: Annotated[
        list[Path] | None, peer_option("Send the variables in a .env file; repeatable.", "FILE")
    ] = None

    def flags(self) -> dict[str, object]:
        """Return the configuration keys that these options set, with None for an absent option.

        Raises:
            UserError: A count is neither a number nor a range, or a variable is invalid.
        """
        flags = nodes.run.expand_ranges(
            {key: getattr(self, option) for option, key in nodes.run.PEER_KEYS.items()}
        )
        flags["launch.ssh.gpus"] = self.host_gpus or None
        return flags | nodes.run.read_variables(self.env or (), self.env_file or ())


@dataclass(frozen=True)
class RunOptions(LaunchOptions):
    """The options that mean the same in ``train`` and in ``run``."""

    json_: Json = False
    output: Annotated[
        Path | None,
        typer.Option(help="Output directory or URL (s3://…). Default: a new one in runs/."),
    ] = None
    resume: Annotated[
        Path | None,
        typer.Option(help="A run or checkpoint to resume, or auto: start or resume in --output."),
    ] = None
    microbatches: Annotated[
        int | None, typer.Option(help="Microbatches per step; fix them for a bit-identical result.")
    ] = None
    driver: Annotated[
        str | None,
        peer_option("The host that drives a run over SSH. Default: the first remote one.", "HOST"),
    ] = None
    join: Join = None
    zookeeper: ZooKeeper = None
    secret_file: Secret = None
    config: ConfigFile = None
    progress: ShowProgress = ProgressMode.AUTO
    set_: Sets = None

    def flags(self) -> dict[str, object]:
        """Return the configuration keys that these options set, with None for an absent option.

        The method raises `UserError` if both ``--join`` and ``--zookeeper`` are given.
        """
        check_single_cluster(self.join, self.zookeeper)
        return super().flags() | {
            "launch.ssh.driver": self.driver,
            "train.microbatches": self.microbatches,
            "cluster.zookeeper.address": self.zookeeper,
            "cluster.secret_file": None if self.secret_file is None else str(self.secret_file),
        }

    def starts_on_hosts(self, settings: nodes.run.RunSettings) -> bool:
        """Return True if the run starts its own cluster over SSH."""
        return settings.launch.on == "ssh" and not (self.join or settings.cluster.zookeeper.address)

    def check_cluster(self, settings: nodes.run.RunSettings) -> None:
        """Raise `UserError` for ``--config`` without a cluster to join, or ``--shards`` with one."""
        joins = self.join or settings.cluster.zookeeper.address
        if self.config is not None and not joins:
            raise UserError(f"{self.config} has no cluster.zookeeper.address: add it, or --join")
        if self.shards is not None and joins:
            raise UserError("--shards starts a new cluster: omit it, or --join and --zookeeper")


def data_flags(data: Data, label: Label) -> dict[str, object]:
    """Map ``--data`` and ``--label`` to recipe keys; None means unset."""
    return {
        "data.path": str(data) if data is not None else None,
        "data.label": nodes.builtin.parse_labels(label) if label else None,
    }


def check_local_steps(value: str | None) -> str | None:
    """Refuse a value at once, because it may be the script or the recipe, which would seem missing."""
    if value is not None and value != "auto" and not value.isdecimal():
        raise typer.BadParameter(f"must be auto or a number, not {value!r}")
    return value


def parse_local_steps(value: str | None) -> int | str | None:
    """Return the `train.local_steps` for a value of ``--local-steps``."""
    return int(value) if value is not None and value.isdecimal() else value
