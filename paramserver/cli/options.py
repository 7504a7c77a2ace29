"""Options shared by several commands, and their translation into configuration."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

import paramserver.config
from paramserver.errors import NotReady, UserError


def panel_option(panel: str, text: str, metavar: str | None = None, name: str | None = None) -> Any:
    """Return an option that the help lists under the heading ``panel``.

    Args:
        panel: The heading.
        text: The option's help.
        metavar: The placeholder for its value; by default, the value's type.
        name: Its name, such as ``--run``; by default, that of the parameter.
    """
    names = [name] if name is not None else []
    return typer.Option(*names, help=text, metavar=metavar, rich_help_panel=panel)


cluster_option = partial(panel_option, "Running cluster")
"""Returns an option that selects a running cluster; see `panel_option`."""

ConfigFile = Annotated[
    Path | None, typer.Option("--config", help="Peer configuration file (TOML or JSON).")
]
Sets = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Override a key, e.g. cluster.timeout=5; `config show RECIPE` lists all. Repeatable.",
    ),
]
Join = Annotated[
    str | None, cluster_option("Address of the peer that hosts the coordinator.", "HOST:PORT")
]
ZooKeeper = Annotated[
    str | None,
    cluster_option("ZooKeeper connection string, instead of --join.", "HOST:PORT,…/PATH"),
]
LocalRun = Annotated[
    str | None, cluster_option("Name of the run; needed only if several are active.", name="--run")
]
Secret = Annotated[
    Path | None,
    cluster_option("File with the cluster's secret. Default: the one that `start` wrote."),
]
Insecure = Annotated[
    bool | None, typer.Option("--insecure", help="Accept remote connections without a secret.")
]
Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Lifeline = Annotated[int | None, typer.Option(hidden=True)]


@dataclass(frozen=True)
class ClusterOptions:
    """The options that select a running cluster. A command takes them as one parameter."""

    join: Join = None
    zookeeper: ZooKeeper = None
    secret_file: Secret = None
    config: ConfigFile = None
    set_: Sets = None

    def flags(self) -> dict[str, object]:
        """Return the configuration keys that these options set; None means unset."""
        return {
            "cluster.secret_file": self.secret_file,
            "cluster.zookeeper.address": self.zookeeper,
        }

    def load(
        self, more: dict[str, object] | None = None, *, may_start: bool = False
    ) -> paramserver.config.PeerConfig:
        """Load the peer's configuration.

        If the peer listens on an address other than loopback, the secret file defaults to the cluster's
        default secret file.

        Args:
            more: The keys that the command's other options set.
            may_start: True if the peer may start a new cluster, and so create the default secret
                file. Otherwise that file must exist.

        Raises:
            UserError: The options conflict, or the configuration is invalid.
        """
        check_single_cluster(self.join, self.zookeeper)
        flags = self.flags() | (more or {})
        return load_peer(self.config, self.set_, flags, creates_secret=may_start).config


@dataclass(frozen=True)
class PeerOptions(ClusterOptions):
    """The options of the commands that start a peer: `start` and `worker`.

    Attributes:
        lifeline: The file descriptor of a pipe over which a launcher sends the cluster's address and
            secret. The peer exits when the pipe closes.
        bootstrap: A file with that address and secret, for a launcher that has no pipe.
    """

    name: Annotated[str | None, typer.Option(help="Peer name. Default: generated.")] = None
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="Address to listen on. Default: a free loopback port."
        ),
    ] = None
    insecure: Insecure = None
    verbose: Annotated[bool, typer.Option("--verbose", help="Enable debug logging.")] = False
    lifeline: Lifeline = None
    bootstrap: Annotated[Path | None, typer.Option(hidden=True)] = None

    @property
    def launched(self) -> bool:
        """True if a launcher started this peer. The launcher then supplies the cluster to join."""
        return self.lifeline is not None or self.bootstrap is not None

    def flags(self) -> dict[str, object]:
        """Return the configuration keys that these options set; None means unset."""
        return listener_flags(self.listen, self.insecure) | super().flags()


def load_peer(
    file: Path | None,
    sets: list[str] | None,
    flags: dict[str, object],
    *,
    creates_secret: bool = False,
) -> paramserver.config.LoadedConfig[paramserver.config.PeerConfig]:
    """Load a peer's configuration: file, environment, ``--set`` and the options in ``flags``."""
    document = paramserver.config.read_document(file) if file is not None else None
    name = str(file or "configuration")
    return paramserver.config.load(
        paramserver.config.PeerConfig,
        document=document,
        name=name,
        sets=sets or (),
        flags=flags,
        creates_secret=creates_secret,
    )


def without_zookeeper(config: paramserver.config.PeerConfig) -> paramserver.config.PeerConfig:
    """Return ``config`` without its ZooKeeper settings, for ``--join`` and ``--embedded``."""
    cluster = config.cluster.model_copy(update={"zookeeper": paramserver.config.ZooKeeperConfig()})
    return config.model_copy(update={"cluster": cluster})


def listener_flags(listen: str | None, insecure: bool | None = None) -> dict[str, object]:
    """Map the options of a command that listens to configuration keys; None means unset.

    Raises:
        UserError: ``listen`` is not HOST:PORT.
    """
    try:
        host, port = (
            paramserver.config.split_address(listen) if listen is not None else (None, None)
        )
    except ValueError as error:
        raise UserError(f"--listen {listen}: {error}") from None
    return {"cluster.host": host, "cluster.port": port, "cluster.insecure": insecure}


@contextlib.contextmanager
def name_listen_in_errors(listen: str | None) -> Iterator[None]:
    """If ``--listen`` was passed, make errors mention it instead of the keys that it sets."""
    try:
        yield
    except NotReady as error:
        if listen is None:
            raise
        text = str(error).replace("cluster.port", "port for --listen")
        raise type(error)(text.replace("cluster.host", "--listen"), **error.detail) from error


def check_single_cluster(join: str | None, zookeeper: str | None) -> None:
    """Check that the options select at most one cluster.

    Raises:
        UserError: Both options are set, or ``join`` is not HOST:PORT.
    """
    paramserver.config.check_join(join)
    if join is not None and zookeeper is not None:
        raise UserError("--join and --zookeeper are mutually exclusive")
