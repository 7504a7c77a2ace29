"""The command line of ``scripts/simulate``."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict
from statistics import mean
from typing import Annotated

import typer

from paramserver.cli.console import run_app
from tests.harness.simulation.mutations import find_all
from tests.harness.simulation.seeds import play
from tests.harness.simulation.world import Verdict

SEEDS = 150
SEEDS_A_MUTATION = 1000

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(help="Play whole clusters on virtual time, with faults drawn from seeds.")
def simulate(
    seeds: Annotated[int | None, typer.Option(min=1, help="How many seeds.")] = None,
    seed: Annotated[
        int | None, typer.Option(min=0, help="The first seed, alone by default.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object a line.")] = False,
    until_found: Annotated[
        bool, typer.Option("--until-found", help="End at the first seed that fails.")
    ] = False,
    mutations: Annotated[
        bool, typer.Option("--mutations", help="See how soon seeded bugs are found.")
    ] = False,
    jobs: Annotated[
        int | None, typer.Option(min=1, help="Processes at once, by default one a core.")
    ] = None,
) -> None:
    """Play seeds, or look for mutations with them; fail if one fails, or if a bug is not found."""
    jobs = jobs or len(os.sched_getaffinity(0))
    if mutations:
        _look_for_bugs(seed or 0, seeds or SEEDS_A_MUTATION, jobs, as_json)
        return
    wanted = seeds or (1 if seed is not None else SEEDS)
    played, failed = 0, 0
    for verdict in play(range(seed or 0, (seed or 0) + wanted), min(jobs, wanted)):
        played += 1
        failed += verdict.fault is not None
        _print(verdict, as_json, whole=wanted == 1)
        if verdict.fault is not None and until_found:
            break
    if as_json:
        print(json.dumps({"seeds": played, "failed": failed}))
    elif wanted > 1:
        print(f"{played} seeds, {failed} failed")
    sys.exit(1 if failed else 0)


def _print(verdict: Verdict, as_json: bool, *, whole: bool) -> None:
    """Print a verdict: in one line, with its last events if it is the only one."""
    if as_json:
        values = asdict(verdict)
        del values["trace"]
        print(json.dumps(values), flush=True)
    elif verdict.fault is not None:
        if whole:
            print("\n".join(verdict.trace))
            print(verdict.fault)
        print(
            f"seed {verdict.seed}: {verdict.fault.splitlines()[-1]} [{verdict.scenario}]",
            flush=True,
        )
    elif whole:
        print(f"seed {verdict.seed} did well: {verdict.turns} turns, trace {verdict.digest}")
        print(verdict.scenario)


def _look_for_bugs(first: int, seeds: int, jobs: int, as_json: bool) -> None:
    """Print for each mutation the number of seeds until it was found."""
    numbers: list[int] = []
    missed = 0
    for found in find_all(first, seeds, jobs):
        number = None if found.seed is None else found.seed - first + 1
        missed += number is None
        if number is not None:
            numbers.append(number)
        if as_json:
            print(json.dumps({**asdict(found), "seeds": number}), flush=True)
        else:
            how = f"seed {found.seed}, the {number}." if number else f"NOT FOUND in {seeds} seeds"
            print(f"{found.mutation:28} {how:24} {found.bug}", flush=True)
    if numbers and not as_json:
        print(
            f"{len(numbers)} found after {mean(numbers):.0f} seeds on average, {max(numbers)} at most"
        )
    sys.exit(1 if missed else 0)


if __name__ == "__main__":
    run_app(app, "simulate")
