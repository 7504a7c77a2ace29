"""The command line of ``scripts/simulate``."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from dataclasses import asdict
from typing import Annotated

import typer

from paramserver.cli.console import run_app
from tests.harness.simulation.delta_traffic import ASP_CLUSTERS, count_cycle, describe_cycle
from tests.harness.simulation.mutations import run_mutations
from tests.harness.simulation.runner import SeedResult
from tests.harness.simulation.seeds import run_seeds
from tests.harness.simulation.spare_policy import SIZES, survey
from tests.harness.simulation.traffic import LARGE_SETUPS, SMALL_SETUPS, TOLERANCE, compare

DEFAULT_SEEDS = 150
SEEDS_PER_SIZE = 10
SEEDS_PER_MUTATION = 1000

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(help="Simulate whole clusters in virtual time with seeded random faults.")
def simulate(
    seeds: Annotated[int | None, typer.Option(min=1, help="Number of seeds to run.")] = None,
    seed: Annotated[
        int | None, typer.Option(min=0, help="First seed; without --seeds, the only one.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON Lines.")] = False,
    fail_fast: Annotated[
        bool, typer.Option("--fail-fast", help="Stop at the first failing seed.")
    ] = False,
    mutations: Annotated[
        bool, typer.Option("--mutations", help="Check that each seeded bug is detected.")
    ] = False,
    traffic: Annotated[
        bool, typer.Option("--traffic", help="Compare frames and bytes with the cost model.")
    ] = False,
    spare_policy: Annotated[
        bool, typer.Option("--spare-policy", help="Compare the choice of spares with the best one.")
    ] = False,
    durable: Annotated[
        bool, typer.Option("--durable", help="Simulate a durable table instead of a run.")
    ] = False,
    detached: Annotated[
        bool, typer.Option("--detached", help="Simulate a run whose drivers fail over.")
    ] = False,
    rows: Annotated[bool, typer.Option("--rows", help="Use sparse tables in every seed.")] = False,
    storage: Annotated[
        bool, typer.Option("--storage", help="Let the shards write the runs' checkpoints.")
    ] = False,
    slow_network: Annotated[
        bool, typer.Option("--slow-network", help="Let every run compress its gradients.")
    ] = False,
    deltas: Annotated[
        bool, typer.Option("--deltas", help="Let every run push deltas, in SSP or ASP.")
    ] = False,
    faulty_disk: Annotated[
        bool, typer.Option("--faulty-disk", help="Damage the checkpoints of tables and runs.")
    ] = False,
    scripts: Annotated[
        bool, typer.Option("--scripts", help="Simulate workers that execute a script.")
    ] = False,
    lost_state: Annotated[
        bool, typer.Option("--lost-state", help="Restart the coordinator; add a second cluster.")
    ] = False,
    library: Annotated[
        bool, typer.Option("--library", help="Simulate clients that publish and pull versions.")
    ] = False,
    takeover: Annotated[
        bool, typer.Option("--takeover", help="Simulate a run over SSH that loses its hosts.")
    ] = False,
    jobs: Annotated[
        int | None, typer.Option(min=1, help="Parallel processes (default: one per core).")
    ] = None,
) -> None:
    """Run seeds, mutation tests or the comparison with the cost model; exit with 1 on a failure."""
    jobs = jobs or len(os.sched_getaffinity(0))
    if traffic:
        _report_traffic(as_json)
    if spare_policy:
        first = seed or 0
        _report_spare_policy(range(first, first + (seeds or SEEDS_PER_SIZE)), as_json)
        return
    if mutations:
        _report_mutations(seed, seeds or SEEDS_PER_MUTATION, jobs, as_json)
        return
    count = seeds or (1 if seed is not None else DEFAULT_SEEDS)
    completed = 0
    failed = 0
    events = Counter[str]()
    selected = range(seed or 0, (seed or 0) + count)
    jobs = min(jobs, count)
    for result in run_seeds(
        selected,
        jobs,
        durable=durable,
        detached=detached,
        rows=rows,
        storage=storage,
        slow_network=slow_network,
        deltas=deltas,
        faulty_disk=faulty_disk,
        scripts=scripts,
        lost_state=lost_state,
        library=library,
        takeover=takeover,
    ):
        completed += 1
        events.update(result.events)
        failed += result.failure is not None
        _print(result, as_json, verbose=count == 1)
        if result.failure is not None and fail_fast:
            break
    if as_json:
        print(json.dumps({"seeds": completed, "failed": failed}))
    elif count > 1:
        counts = "".join(f", {number} {name}" for name, number in sorted(events.items()))
        print(f"{completed} seeds, {failed} failed{counts}")
    sys.exit(1 if failed else 0)


def _print(result: SeedResult, as_json: bool, *, verbose: bool) -> None:
    """Print a seed's result; ``verbose`` adds the last events of a failure, and prints passes."""
    if as_json:
        values = asdict(result)
        del values["trace"]
        print(json.dumps(values), flush=True)
    elif result.failure is not None:
        if verbose:
            print(*result.trace, result.failure, sep="\n")
        reason = result.failure.splitlines()[-1]
        print(f"seed {result.seed}: {reason} [{result.scenario}]", flush=True)
    elif verbose:
        print(f"seed {result.seed} passed: {result.callbacks} callbacks, trace {result.digest}")
        print(result.scenario)


def _report_traffic(as_json: bool) -> None:
    """Print the measured and predicted cost of each setup, and that of ASP, and exit."""
    worst = 0.0
    for setup in (*SMALL_SETUPS, *LARGE_SETUPS):
        result = compare(setup)
        worst = max(worst, result.error)
        if as_json:
            print(
                json.dumps({**asdict(setup), **asdict(result), "error": result.error}), flush=True
            )
        else:
            print(f"{setup}: within {result.error:.1%} of the model\n{result}\n", flush=True)
    for cluster in ASP_CLUSTERS:
        costs = count_cycle(cluster)
        if as_json:
            print(json.dumps({**cluster._asdict(), "per_cycle": costs}), flush=True)
        else:
            print(f"{cluster}\n{describe_cycle(costs)}\n", flush=True)
    sys.exit(1 if worst > TOLERANCE else 0)


def _report_spare_policy(seeds: range, as_json: bool) -> None:
    """Print the result of `survey` for each number of hosts."""
    for hosts in SIZES:
        result = survey(hosts, seeds)
        text = ", ".join(f"{name.replace('_', ' ')} {value:.3g}" for name, value in result.items())
        print(json.dumps(result) if as_json else text, flush=True)


def _report_mutations(first_seed: int | None, seeds: int, jobs: int, as_json: bool) -> None:
    """Print the seed that detects each mutation, and exit."""
    total = detected = 0
    for result in run_mutations(first_seed, seeds, jobs):
        total += 1
        detected += result.problem is None
        if as_json:
            print(json.dumps(asdict(result)), flush=True)
        else:
            status = (
                f"FAILED: {result.problem}" if result.problem else f"detected by seed {result.seed}"
            )
            print(f"{result.mutation:35} {status:22} {result.bug}", flush=True)
    if not as_json:
        print(f"{detected} of {total} mutations detected")
    sys.exit(0 if detected == total else 1)


if __name__ == "__main__":
    run_app(app, "simulate")
