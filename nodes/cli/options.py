"""The options that ``train``, ``run`` and ``search`` share, and the keys that they set."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from nodes.builtin.data.config import parse_column
from paramserver.cli.options import check_single_cluster
from paramserver.errors import UserError
from paramserver.monitor.events.progress_lines import ProgressMode
from paramserver.peer.launch.managers import MANAGERS

PEERS_PANEL = "Peers to start"

RecipeArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="RECIPE|FILE",
        help="Bundled recipe name, recipe file (TOML or JSON), or data file such as a CSV.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Output = Annotated[
    Path | None, typer.Option(help="Output directory or URL (s3://…). Default: a new one in runs/.")
]
Resume = Annotated[
    Path | None, typer.Option(help="Resume from this run or checkpoint: a directory or URL.")
]
Epochs = Annotated[int | None, typer.Option(help="Number of epochs.")]
Data = Annotated[Path | None, typer.Option(help="Training data file or directory.")]
Label = Annotated[
    str | None, typer.Option(help="Label column, by name or index. Default: the last.")
]
ShowProgress = Annotated[
    ProgressMode, typer.Option(help="auto: a live display in a terminal, otherwise plain lines.")
]
On = Annotated[
    str | None,
    typer.Option(
        metavar="MANAGER",
        help=f"What starts the peers: {', '.join(MANAGERS)}. Default: local.",
        rich_help_panel=PEERS_PANEL,
    ),
]
Peers = Annotated[
    str | None,
    typer.Option(
        metavar="N|MIN:MAX",
        help="Peers, each a worker and a shard. A range starts at MIN and grows. Default: 2.",
        rich_help_panel=PEERS_PANEL,
    ),
]
Workers = Annotated[
    str | None,
    typer.Option(
        metavar="N|MIN:MAX",
        help="Workers that are no shards, instead of --peers.",
        rich_help_panel=PEERS_PANEL,
    ),
]
Shards = Annotated[
    int | None,
    typer.Option(
        help="Shards that are no workers, with --workers. Default: 1.", rich_help_panel=PEERS_PANEL
    ),
]
Microbatches = Annotated[
    int | None,
    typer.Option(help="Microbatches per step; fix them for a result that is bit-identical."),
]
Cpus = Annotated[
    int | None,
    typer.Option(
        help="Cores per peer. Default on a cluster manager: 1.", rich_help_panel=PEERS_PANEL
    ),
]
Gpus = Annotated[
    float | None,
    typer.Option(help="GPUs per worker, up to 1. Default: 0.", rich_help_panel=PEERS_PANEL),
]
Memory = Annotated[
    str | None,
    typer.Option(
        help="Memory per peer on a cluster manager, such as 4G.", rich_help_panel=PEERS_PANEL
    ),
]
Device = Annotated[
    str | None,
    typer.Option(
        help="auto, all (a peer per GPU), cpu, gpu, numpy, or a device index or name.",
        rich_help_panel=PEERS_PANEL,
    ),
]


def peer_flags(
    on: On,
    peers: Peers,
    workers: Workers,
    shards: Shards,
    cpus: Cpus,
    gpus: Gpus,
    memory: Memory,
    device: Device = None,
) -> dict[str, object]:
    """Map the options of the peers to keys; None means unset.

    Raises:
        UserError: A count is neither a number nor a range.
    """
    from nodes.run.peers import count_flags  # slow to import

    return {
        **count_flags("peers", peers),
        "cluster.shards": shards,
        **count_flags("workers", workers),
        "launch.on": on,
        "device.cores": cpus,
        "launch.gpus": gpus,
        "launch.memory": memory,
        "device.select": device,
    }


def data_flags(data: Data, label: Label) -> dict[str, object]:
    """Map ``--data`` and ``--label`` to recipe keys; None means unset."""
    return {
        "data.path": str(data) if data is not None else None,
        "data.label": parse_column(label) if label is not None else None,
    }


def check_cluster(join: str | None, zookeeper: str | None, shards: Shards) -> None:
    """Raise `UserError` unless the options select at most one cluster: a running one, or a new one."""
    check_single_cluster(join, zookeeper)
    if shards is not None and (join or zookeeper):
        raise UserError("--shards starts a new cluster: omit it, or --join and --zookeeper")
