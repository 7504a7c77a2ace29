"""Benchmarks the steady speed and traffic of hosts on Ethernet, against PyTorch DDP and one host."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

from paramserver.errors import NotReady
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import OUTPUT, Command, Event
from scripts.benchmarks.harness.comparison import alternate
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.pauses import pausing
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.ddp import Ranks, rank_role
from scripts.benchmarks.suites.jobs import Job, prepare_jobs, set_options
from scripts.benchmarks.suites.slowlink.cluster import BOTH, Cluster
from scripts.benchmarks.suites.slowlink.network import INTERFACE, Network, equal_links, open_network
from scripts.benchmarks.suites.steady_run import (
    EPOCHS,
    PERIODS,
    Period,
    Periods,
    slope,
    steady_progress,
)
from scripts.benchmarks.suites.torch import trainer
from scripts.benchmarks.suites.torch.hosts import recipe_script, torchrun, training_script

ROUNDS = 3
MLP = {
    "model.layers": [*[{"units": 1024, "activation": "relu"}] * 12, {"units": 10}],
    "train.batch_size": 1024,
}
"""An MLP with 12.4 million parameters on MNIST."""
UNINTERRUPTED = {"train.epochs": EPOCHS, "checkpoint.every": 86400}
LONG_EPOCHS = {"data.windows_per_epoch": 600_000}
"""Postpones the transformer's validation. The other recipes have none."""
TRAFFIC_BATCH_SIZE = 96
"""The traffic does not depend on the batch, so its cases take a small one that 2 to 4 hosts divide."""
TRAFFIC_PERIODS = Periods(warmup=Period(0.0, 3), window=Period(0.0, 8))
MIN_SHARE = 0.85
"""The least part of an equal share that each host must compute, because an idle host sends less.

The counts include the warm-up, and one worker's report can be two steps ahead of another's.
"""
HALF_SPEED_PERIODS = Periods(warmup=Period(1.0, 10), window=PERIODS.window)
"""The longer warm-up lets the scheduler adapt the microbatches to the hosts' speeds."""
RUN_SECONDS = 0.005
"""How long a host at half speed runs between two pauses."""

OURS = "ours"
DDP = "ddp"
ONE_HOST = "one-host"
INT8 = "int8"
TITLES = {DDP: "torch DDP", ONE_HOST: "one host", OURS: "uncompressed"}
"""The name of each side as the baseline of a row."""
Costs = dict[str, float]
"""One round's ``seconds`` per example, and its ``megabytes`` sent per host and step."""
Measure = Callable[[], Awaitable[Costs]]


@dataclass(frozen=True)
class Scenario:
    """A job on a network, with the rows that share it.

    Attributes:
        name: The start of its rows' names.
        job: What every side trains; None for the `trainer` script, with torchrun as DDP.
        targets: The target of each row, by the side that it compares with `OURS`.
        buckets: The bucket sizes in MB of which DDP gets the fastest.
        compiled: Whether DDP also tries `torch.compile`.
        rate: Bits per second of each link.
        hosts: The number of hosts.
        half_speed: Whether the last host runs at half speed.
        traffic: Whether the rows compare bytes instead of speed.
        script: Whether our side is a PyTorch script instead of the built-in model.
    """

    name: str
    job: Job | None
    targets: Mapping[str, float | None]
    buckets: Sequence[float] = (1, 5, 25)
    compiled: bool = False
    rate: float = 1e9
    hosts: int = 2
    half_speed: bool = False
    traffic: bool = False
    script: bool = False

    def case(self, side: str) -> Case:
        """Return the case that compares ``side`` with `OURS`."""
        unit = "MB" if self.traffic else "examples/s"
        params: dict[str, object] = {}
        if self.job is not None:
            sets = set_options(self.job.overrides)
            params = {"recipe": self.job.recipe, "options": sets, "buckets": self.buckets}
        return Case(f"{self.name}/{side}", unit, 1.0, params, self.targets[side])


def scenarios(mlp: Job, lenet: Job, transformer: Job) -> list[Scenario]:
    """Return all scenarios, in the order of their rows."""
    untargeted = dict.fromkeys((DDP, ONE_HOST))
    transformer = transformer.with_keys(LONG_EPOCHS)
    small_batch = mlp.with_keys({"train.batch_size": TRAFFIC_BATCH_SIZE})
    return [
        Scenario("mlp/1gbit", mlp, {DDP: None, ONE_HOST: 1.3}),
        Scenario("transformer/1gbit", transformer, untargeted, (0.25, 1, 25), compiled=True),
        Scenario("lenet/1gbit", lenet, untargeted, (0.25, 25), compiled=True),
        Scenario("mlp/2.5gbit", mlp, untargeted, rate=2.5e9),
        Scenario("mlp/10gbit", mlp, untargeted, rate=10e9),
        Scenario("script/1gbit", mlp, {DDP: 0.85}, script=True),
        Scenario("script/half-speed", mlp, {DDP: 1.15}, half_speed=True, script=True),
        Scenario("trainer/100mbit", None, {DDP: 0.95, ONE_HOST: 1.7}, rate=100e6),
        Scenario("trainer/half-speed", None, {DDP: 1.2}, rate=100e6, half_speed=True),
        Scenario("mlp/half-speed", mlp, {DDP: 1.15, ONE_HOST: 1.0}, half_speed=True),
        *(
            Scenario(
                f"traffic/{hosts}-hosts",
                small_batch.with_keys({"train.microbatches": hosts}),
                {DDP: 1 / 1.1, INT8: 3.0 if hosts == 2 else None},
                buckets=(25,),
                hosts=hosts,
                traffic=True,
            )
            for hosts in (2, 3, 4)
        ),
    ]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the selected rows; those of one scenario share their rounds."""
    has_torch = is_installed("torch", reporter)
    reporter.note(f"our speed is {PERIODS.under(settings)}")
    with TemporaryDirectory(prefix="bench-") as directory:
        mnist, *others = prepare_jobs(Path(directory), settings, reporter)
        for scenario in scenarios(mnist if settings.quick else mnist.with_keys(MLP), *others):
            sides = [side for side in scenario.targets if has_torch or side != DDP]
            sides = [side for side in sides if reporter.selects(scenario.case(side))]
            if sides and scenario.job is not None:
                await _compare(settings, reporter, scenario, scenario.job, sides)
            elif sides and all(is_installed(name, reporter) for name in ("transformers", "peft")):
                await _compare_trainers(settings, reporter, scenario, sides)


async def _compare(
    settings: Settings, reporter: Reporter, scenario: Scenario, job: Job, sides: Sequence[str]
) -> None:
    job = job.with_keys({**UNINTERRUPTED, "device.select": settings.device})
    timed = HALF_SPEED_PERIODS if scenario.half_speed else PERIODS
    periods = (TRAFFIC_PERIODS if scenario.traffic else timed).under(settings)
    links = equal_links(scenario.hosts, scenario.rate)

    async def one_host() -> Costs:
        async with network.hosts[0].running(*job.command("--peers=1")) as run:
            return await _steady_costs(run, periods, network)

    async def all_hosts(job: Job) -> Costs:
        if scenario.script:
            started = training_script(network, recipe_script(job), settings.device)
            return await _script_costs(started, scenario, periods, network)
        async with Cluster(network, [BOTH] * len(links), settings.device, {}) as cluster:
            await cluster.start()
            last = cluster.peers[len(links) - 1].process.pid
            async with _slowed(scenario, last), cluster.training(job) as run:
                costs = await _steady_costs(run, periods, network)
                if scenario.traffic and not settings.quick:
                    await _check_equal_shares(cluster)
                return costs

    async with open_network(links, settings.cores) as network, Children("lan", settings) as ranks:
        runs: dict[str, Measure] = {
            OURS: partial(all_hosts, job),
            INT8: partial(all_hosts, job.with_keys({"train.compression": INT8})),
            ONE_HOST: one_host,
        }
        if DDP in sides:
            runs[DDP] = await _start_ddp(ranks, reporter, scenario, network)
        await _report(settings, reporter, scenario, runs, sides)


async def _compare_trainers(
    settings: Settings, reporter: Reporter, scenario: Scenario, sides: Sequence[str]
) -> None:
    periods = (HALF_SPEED_PERIODS if scenario.half_speed else PERIODS).under(settings)

    async def one_host() -> Costs:
        env = environments.for_baseline()
        async with network.hosts[0].running(trainer.__name__, OUTPUT, env=env) as run:
            return await _steady_costs(run, periods, network)

    async with open_network(equal_links(scenario.hosts, scenario.rate), settings.cores) as network:
        measure = partial(_script_costs, scenario=scenario, periods=periods, network=network)
        runs: dict[str, Measure] = {
            OURS: lambda: measure(training_script(network, [trainer.__file__], settings.device)),
            DDP: lambda: measure(torchrun(network, trainer.__file__)),
            ONE_HOST: one_host,
        }
        await _report(settings, reporter, scenario, runs, sides)


async def _script_costs(
    started: AbstractAsyncContextManager[tuple[Command, list[int]]],
    scenario: Scenario,
    periods: Periods,
    network: Network,
) -> Costs:
    """Measure a script, whose warm-up begins once all hosts train."""
    async with started as (run, groups), _slowed(scenario, *groups):
        done = max(event.get("step", 0) for event in run.events)
        warmup = Period(periods.warmup.seconds, periods.warmup.steps + done)
        return await _steady_costs(run, Periods(warmup, periods.window), network)


async def _report(
    settings: Settings,
    reporter: Reporter,
    scenario: Scenario,
    runs: Mapping[str, Measure],
    sides: Sequence[str],
) -> None:
    """Alternate between our side and the other ``sides``, and report a row for each of those."""
    selected = {side: runs[side] for side in (OURS, *sides)}
    rounds = await alternate(
        reporter,
        selected,
        settings.rounds_or(ROUNDS, quick=1),
        lambda costs: f"{1 / costs['seconds']:,.0f} examples/s in {scenario.name}",
    )
    key = "megabytes" if scenario.traffic else "seconds"
    costs = {side: [each[key] for each in results] for side, results in rounds.items()}
    for side in sides:
        ours, other = (INT8, OURS) if side == INT8 else (OURS, side)
        reporter.add_costs(scenario.case(side), costs[ours], costs[other], TITLES[other])


async def _start_ranks(
    children: Children, network: Network, *, compiled: bool
) -> list[BenchProcess]:
    """Start one rank of DDP on each host; ``compiled`` lets them try `torch.compile`."""
    settings = children.settings
    directory = TemporaryDirectory(prefix="bench-")
    start = partial(
        children.start,
        "rank",
        ours=False,
        ranks=len(network.hosts),
        interface=INTERFACE,
        rendezvous=f"file://{children.enter_context(directory)}/rendezvous",
        compile=compiled and settings.torch_compile and not settings.quick,
    )
    return await asyncio.gather(
        *(start(rank=n, cores=h.cores, prefix=h.prefix) for n, h in enumerate(network.hosts))
    )


async def _start_ddp(
    children: Children, reporter: Reporter, scenario: Scenario, network: Network
) -> Measure:
    """Start and tune one rank per host; return the function that measures a round."""
    processes = await _start_ranks(children, network, compiled=scenario.compiled)
    ranks = Ranks(processes)
    async with _slowed(scenario, processes[-1].pid):
        prepared = await ranks.prepare(scenario.case(DDP))
    await ranks.wait_idle()
    reporter.note(f"{scenario.name}: {ranks.description}, {prepared.variant}")

    async def measure() -> Costs:
        async with _slowed(scenario, processes[-1].pid):
            costs = await ranks.measure()
        await ranks.wait_idle()
        return costs

    return measure


async def _check_equal_shares(cluster: Cluster) -> None:
    """Raise `NotReady` unless all workers of the cluster's only run have computed equal shares."""
    arguments = "paramserver", "status", "--json", *cluster.join_options
    async with cluster.network.hosts[0].running(*arguments) as status:
        (run,) = (await status.result())["runs"]
    examples = [worker["examples"] for worker in run["state"]["workers"].values()]
    if len(examples) < len(cluster.peers) or min(examples) < MIN_SHARE * fmean(examples):
        raise NotReady(f"{len(cluster.peers)} equal hosts computed unequal shares: {examples}")


async def _steady_costs(run: Command, periods: Periods, network: Network) -> Costs:
    steady = await _sample_progress(run, periods, lambda: {"bytes": network.traffic})
    megabytes = slope(steady, "bytes", "step") / len(network.hosts) / 1e6
    return {"seconds": slope(steady, "time", "examples"), "megabytes": megabytes}


async def _sample_progress(
    run: Command, periods: Periods, read_counters: Callable[[], Mapping[str, float]]
) -> list[Event]:
    """Return the progress events of a run's steady state, each with the counters at its time.

    Raises:
        NotReady: The run ended first.
    """
    events: list[Event] = []

    def window() -> list[Event] | None:
        events.extend({**event, **read_counters()} for event in run.events[len(events) :])
        return steady_progress(events, periods)

    return await run.until(window, "train long enough")


def _slowed(scenario: Scenario, *groups: int) -> AbstractAsyncContextManager[None]:
    """If the scenario has a host at half speed, stop its process groups for half of the time."""
    halves = itertools.repeat((RUN_SECONDS, RUN_SECONDS))
    return pausing(halves if scenario.half_speed else (), *groups)


SUITE = Suite(
    "lan",
    "synchronous steps between hosts on Ethernet, excluding startup, vs. PyTorch DDP and vs. one host",
    (
        "hosts are network namespaces of one core; ours has its defaults: two replicas and TLS",
        "DDP: Gloo without TLS, fused optimizer, bucket views, static graph; its fastest bucket size",
    ),
    run,
)

ROLES = {"rank": rank_role}
