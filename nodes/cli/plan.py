"""The command ``paramserver plan``: a run's speed on a cluster, and the settings to use."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from typing import Annotated

import typer

from nodes.builtin import (
    Planner,
    PlanReport,
    Recipe,
    find_variants,
    load_dataset,
    load_recipe,
    measure_step,
    parse_bandwidth,
    parse_latency,
    read_pretrained,
)
from nodes.cli import options
from nodes.run import peer_config
from paramserver.base import run_loop
from paramserver.cli import Join, Json, Secret, Sets, ZooKeeper, check_single_cluster, panel_option
from paramserver.config import read_secret, to_options
from paramserver.errors import NotReady, UserError
from paramserver.monitor import Cluster, Link

DEFAULT_PEERS, MAX_PEERS = 8, 1_000_000
DEFAULT_BANDWIDTH, DEFAULT_LATENCY = "1Gbit", "0.5ms"


_option = partial(panel_option, "Planned cluster")


def plan(
    recipe: Annotated[
        str, typer.Argument(metavar="RECIPE|FILE", help="Recipe or data file, as for `train`.")
    ],
    json_: Json = False,
    epochs: options.Epochs = None,
    batch_size: Annotated[int | None, typer.Option(help="Examples per step.")] = None,
    device: Annotated[str | None, typer.Option(help="The device to measure.")] = None,
    peers: Annotated[
        int | None, _option(f"Machines that are both worker and shard. Default: {DEFAULT_PEERS}.")
    ] = None,
    workers: Annotated[int | None, _option("Dedicated workers, instead of --peers.")] = None,
    shards: Annotated[int | None, _option("Dedicated shards, with --workers. Default: 1.")] = None,
    bandwidth: Annotated[
        str | None,
        _option(f"Each machine's link, in each direction. Default: {DEFAULT_BANDWIDTH}.", "RATE"),
    ] = None,
    latency: Annotated[
        str | None,
        _option(
            f"The round trip between two machines, as ping shows. Default: {DEFAULT_LATENCY}.",
            "TIME",
        ),
    ] = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    data: options.Data = None,
    label: options.Label = None,
    set_: Sets = None,
) -> None:
    """Measure a step on this machine, predict each mode's speed on a cluster, and print the settings.

    With --join or --zookeeper, count that cluster's peers and measure this machine's links to them:
    run it on a worker's machine. The options of a planned cluster override what is measured.

    Examples:
        paramserver plan mnist --peers 4 --bandwidth 100Mbit --latency 50ms
        paramserver plan mine.toml --workers 64 --shards 8 --bandwidth 10Gbit
        paramserver plan mine.toml --join HOST:PORT
    """
    check_single_cluster(join, zookeeper)
    counted = _counted(peers, workers, shards)
    assumed = Link.nominal(
        parse_bandwidth(DEFAULT_BANDWIDTH if bandwidth is None else bandwidth),
        parse_latency(DEFAULT_LATENCY if latency is None else latency),
    )
    flags = {
        "train.epochs": epochs,
        "train.batch_size": batch_size,
        "device.select": device,
        "cluster.zookeeper.address": zookeeper,
        "cluster.secret_file": str(secret_file) if secret_file is not None else None,
        **options.data_flags(data, label),
    }
    config = load_recipe(recipe, sets=set_ or (), flags=flags).config
    dataset = load_dataset(config.data, read_pretrained(config.model.weights))
    variants = find_variants(config, dataset)

    cluster = replace(counted or _configured(config), replicas=config.cluster.replicas)
    link, source = assumed, "assumed"
    joins = join is not None or config.cluster.zookeeper.address is not None
    if joins:
        from paramserver.monitor import measure_cluster  # slow to import

        secret = read_secret(peer_config(config), join)
        measured = run_loop(measure_cluster(config.cluster, join, secret))
        if counted is None and not measured.cluster.workers:
            raise NotReady("the cluster has no worker: start one, or pass --workers or --peers")
        cluster = replace(counted or measured.cluster, replicas=measured.cluster.replicas)
        link = Link(
            (measured.link if bandwidth is None else assumed).rate,
            (measured.link if latency is None else assumed).round_trip,
        )
        source = f"measured to {', '.join(measured.links)}"
    if bandwidth is not None and latency is not None:
        source = "given"
    elif bandwidth is not None or latency is not None:
        source = f"{'round trip' if latency is None else 'bandwidth'} {source}"

    name, timings = measure_step(variants)
    planner = Planner(variants, cluster, link, timings, standing=joins and counted is None)
    given = {"--data": data, "--label": label, "--epochs": epochs, "--batch-size": batch_size}
    arguments = [recipe, *to_options(given | {"--device": device, "--set": set_})]
    address = join if joins else "HOST:PORT"
    where = to_options({"--join": address, "--zookeeper": zookeeper, "--secret-file": secret_file})
    report = PlanReport(planner, planner.plan(), name, source, arguments, where)
    print(json.dumps(report.document(), allow_nan=False) if json_ else report.text(), flush=True)


def _counted(peers: int | None, workers: int | None, shards: int | None) -> Cluster | None:
    """Return the cluster that the options describe, or None if none of them is given.

    The caller fills in the number of replicas.
    """
    for name, count in (("peers", peers), ("workers", workers), ("shards", shards)):
        if count is not None and not 0 < count <= MAX_PEERS:
            raise UserError(f"--{name} {count}: must be from 1 to {MAX_PEERS:,}")
    if peers is not None and (workers is not None or shards is not None):
        raise UserError("pass either --peers, or --workers and --shards, not both")
    if shards is not None and workers is None:
        raise UserError("--shards requires --workers: pass both")
    if peers is not None:
        return Cluster(peers, peers, 1, colocated=True)
    return Cluster(workers, shards or 1, 1) if workers is not None else None


def _configured(recipe: Recipe) -> Cluster:
    """Return the cluster that the recipe configures, or a cluster of `DEFAULT_PEERS` peers."""
    cluster = recipe.cluster
    if cluster.has_counts:
        return Cluster(cluster.worker_count, cluster.shard_count, 1, not cluster.dedicated)
    return Cluster(DEFAULT_PEERS, DEFAULT_PEERS, 1, colocated=True)
