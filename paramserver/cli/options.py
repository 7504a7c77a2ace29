"""Options that several commands have, and the configuration that they give."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from paramserver.config.address import check_join, split_address
from paramserver.config.documents import read_document
from paramserver.config.loading import LoadedConfig, load
from paramserver.config.sections import PeerConfig, ZooKeeperConfig
from paramserver.errors import NotReady, UserError

CLUSTER_PANEL = "A running cluster"
"""The heading of the options that name a cluster."""

ConfigFile = Annotated[
    Path | None,
    typer.Option("--config", help="A TOML or JSON file with the sections cluster, device, status."),
]
Sets = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Any key of `config show`, such as cluster.timeout=5; may be repeated.",
    ),
]
Join = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="The address of the peer that hosts its coordinator.",
        rich_help_panel=CLUSTER_PANEL,
    ),
]
ZooKeeper = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT,…/PATH",
        help="Or the ZooKeeper at which its peers meet.",
        rich_help_panel=CLUSTER_PANEL,
    ),
]
Name = Annotated[str | None, typer.Option(help="This peer's name; generated unless given.")]
LocalRun = Annotated[
    str | None,
    typer.Option(
        "--run",
        help="The name of a run on this machine; needed only if there are several.",
        rich_help_panel=CLUSTER_PANEL,
    ),
]
Secret = Annotated[
    Path | None,
    typer.Option(help="A file with the cluster's secret.", rich_help_panel=CLUSTER_PANEL),
]
Listen = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="The address to serve at; unless given, for this machine alone, at any free port.",
    ),
]
Insecure = Annotated[
    bool | None, typer.Option("--insecure", help="Serve other machines without a secret.")
]
Verbose = Annotated[bool, typer.Option("--verbose", help="Log internals too.")]
Lifeline = Annotated[int | None, typer.Option(hidden=True)]


def load_peer(
    file: Path | None, sets: list[str] | None, flags: dict[str, object]
) -> LoadedConfig[PeerConfig]:
    """Load a peer's configuration: file, environment, ``--set`` and the options in ``flags``."""
    document = read_document(file) if file is not None else None
    return load(
        PeerConfig,
        document=document,
        name=str(file or "configuration"),
        sets=sets or (),
        flags=flags,
    )


def without_zookeeper(config: PeerConfig) -> PeerConfig:
    """Return a configuration without its ZooKeeper, as the command line names another coordinator."""
    cluster = config.cluster.model_copy(update={"zookeeper": ZooKeeperConfig()})
    return config.model_copy(update={"cluster": cluster})


def listen_flags(listen: str | None) -> dict[str, object]:
    """Return ``--listen host:port`` as values of the configuration."""
    if listen is None:
        return {}
    try:
        host, port = split_address(listen)
    except ValueError as error:
        raise UserError(f"--listen {listen}: {error}") from None
    return {"cluster.host": host, "cluster.port": port}


@contextlib.contextmanager
def name_listen_in_errors(listen: str | None) -> Iterator[None]:
    """Have an error name ``--listen``, if that was given, in place of the keys that it sets."""
    try:
        yield
    except NotReady as error:
        if listen is None:
            raise
        text = str(error).replace("cluster.port", "port for --listen")
        raise type(error)(text.replace("cluster.host", "--listen"), **error.detail) from error


def check_single_cluster(join: str | None, zookeeper: str | None, local: str | None = None) -> None:
    """Check that the options name one cluster.

    Raises:
        UserError: two of them are given, or ``join`` is no host:port.
    """
    check_join(join)
    if [join, zookeeper, local].count(None) < 2:
        raise UserError("give one of --run, --join and --zookeeper: they name different clusters")
