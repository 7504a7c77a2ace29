"""The command line of ``scripts/chaos link``, ``pause`` and the other named scenarios.

Commands import their modules lazily, because some imports take seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import secrets
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Literal

import typer

from paramserver.base.identity import Consistency
from paramserver.cli.console import run_app

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON Lines.")]
AtZooKeeper = Annotated[bool, typer.Option("--zookeeper", help="Coordinate through ZooKeeper.")]


@app.command()
def link(
    faults: Annotated[int, typer.Option(min=1, help="Number of faults.")] = 50,
    seed: Annotated[int | None, typer.Option(help="Random seed, to replay faults.")] = None,
    as_json: AsJson = False,
) -> None:
    """Inject network faults between peers: half-open, refused and reset links, corrupt frames."""
    from tests.harness.faults import links

    run_seed = _seed(seed)

    async def outcomes() -> AsyncIterator[dict[str, Any]]:
        with TemporaryDirectory(prefix="links-") as directory:
            async for outcome in links.run_trial(run_seed, faults, Path(directory)):
                yield asdict(outcome)

    _print_all(outcomes(), as_json)


@app.command()
def pause(
    seconds: Annotated[float, typer.Option(min=0.1, max=20, help="Duration of each freeze.")] = 4,
    as_json: AsJson = False,
) -> None:
    """Suspend and resume a whole run, its scheduler or a worker, in each consistency mode."""
    from tests.harness.faults import pauses

    # No event loop here: it would keep Ctrl-C from interrupting blocking calls.
    with TemporaryDirectory(prefix="pauses-") as directory:
        passed = [
            _print_outcome(outcome, as_json)
            for outcome in pauses.run_trial(seconds, Path(directory))
        ]
    if not all(passed):
        sys.exit(1)


@app.command()
def clients(
    seconds: Annotated[float, typer.Option(min=5, help="Duration of the test.")] = 600.0,
    as_json: AsJson = False,
) -> None:
    """Connect and disconnect clients continuously, and check the shard for leaks."""
    from tests.harness.faults import churn

    async def outcomes() -> AsyncIterator[dict[str, Any]]:
        result = await churn.run_trial(seconds)
        yield asdict(result)

    _print_all(outcomes(), as_json)


@app.command()
def exactly_once(
    pushes: Annotated[int, typer.Option(min=1, help="Total pushes from 8 clients.")] = 2000,
    kills: Annotated[int, typer.Option(min=1, help="Number of faults.")] = 5,
    fault: Annotated[
        Literal["kill", "freeze", "cut"],
        typer.Option(help="Kill shards, freeze them, or cut their links in one direction."),
    ] = "kill",
    sparse: Annotated[bool, typer.Option("--sparse", help="Push to a sparse table.")] = False,
    rotate: Annotated[bool, typer.Option("--rotate", help="Keep rotating the secret.")] = False,
    seed: Annotated[int | None, typer.Option(help="Random seed, to replay faults.")] = None,
    zookeeper: AtZooKeeper = False,
    as_json: AsJson = False,
) -> None:
    """Fail shards while clients push over lossy links; check that each push is applied once."""
    from tests.harness.faults.exactly_once import trial

    if rotate and fault == "cut":
        raise typer.BadParameter("--fault cut reads the handshakes, which a secret would encrypt")
    run_seed = _seed(seed)

    async def outcomes() -> AsyncIterator[dict[str, Any]]:
        with _environment("exactly-once-", zookeeper) as (directory, zookeeper_address):
            yield asdict(
                await trial.run_trial(
                    fault,
                    run_seed,
                    pushes,
                    kills,
                    directory,
                    zookeeper_address,
                    sparse=sparse,
                    rotate=rotate,
                )
            )

    _print_all(outcomes(), as_json)


@app.command()
def recovery(
    times: Annotated[int, typer.Option(min=1, help="Repetitions of each fault.")] = 30,
    seed: Annotated[int | None, typer.Option(help="Random seed, to replay faults.")] = None,
    zookeeper: AtZooKeeper = False,
    as_json: AsJson = False,
) -> None:
    """Kill and freeze shards, and measure the time until pushes are acknowledged again."""
    from tests.harness.faults import recovery

    run_seed = _seed(seed)

    async def outcomes() -> AsyncIterator[dict[str, Any]]:
        with _environment("recovery-", zookeeper) as (directory, zookeeper_address):
            async for outcome in recovery.run_trial(
                times, random.Random(run_seed), directory, zookeeper_address
            ):
                yield asdict(outcome)

    _print_all(outcomes(), as_json)


@app.command()
def soak(
    seconds: Annotated[float, typer.Option(min=5, help="Duration of the test.")] = 1200.0,
    seed: Annotated[int | None, typer.Option(help="Random seed, to replay faults.")] = None,
    zookeeper: AtZooKeeper = False,
    as_json: AsJson = False,
) -> None:
    """Repeatedly kill two of four shards, and check the other two for leaks."""
    from tests.harness.faults import soak

    run_seed = _seed(seed)

    async def outcomes() -> AsyncIterator[dict[str, Any]]:
        with _environment("soak-", zookeeper) as (directory, zookeeper_address):
            yield asdict(
                await soak.run_trial(seconds, random.Random(run_seed), directory, zookeeper_address)
            )

    _print_all(outcomes(), as_json)


@app.command(name="training")
def train(
    every: Annotated[float, typer.Option(min=0.1, help="Seconds between kills.")] = 15.0,
    kills: Annotated[int, typer.Option(min=1, help="Total kills, over one or more runs.")] = 20,
    consistency: Annotated[Consistency, typer.Option(help="Consistency mode.")] = "bsp",
    recipe: Annotated[str, typer.Option(help="Recipe to train.")] = "mnist",
    epochs: Annotated[int, typer.Option(min=1, help="Epochs per run.")] = 30,
    peers: Annotated[int, typer.Option(min=2, help="Number of peers.")] = 4,
    separate_hosts: Annotated[
        bool, typer.Option("--separate-hosts", help="Treat each peer as a host of its own.")
    ] = False,
    seed: Annotated[int | None, typer.Option(help="Random seed, to replay faults.")] = None,
    as_json: AsJson = False,
) -> None:
    """Kill the peers of a training run, and compare the result with a fault-free run."""
    from tests.harness.faults import training

    run_seed = _seed(seed)
    run = training.Training(recipe, epochs, peers, consistency, separate_hosts)

    async def outcomes() -> AsyncIterator[dict[str, Any]]:
        with TemporaryDirectory(prefix="training-") as directory:
            rng = random.Random(run_seed)
            async for outcome in training.run_trial(run, every, kills, rng, Path(directory)):
                yield asdict(outcome)

    _print_all(outcomes(), as_json)


def _seed(given: int | None) -> int:
    """Print and return the given seed, or a random one."""
    run_seed = secrets.randbelow(1 << 32) if given is None else given
    print(f"seed {run_seed}", file=sys.stderr)
    return run_seed


@contextlib.contextmanager
def _environment(prefix: str, zookeeper: bool) -> Iterator[tuple[Path, str | None]]:
    """Yield a temporary directory, and the address of a new ZooKeeper server if requested."""
    from tests.harness.zookeeper.server import LocalEnsemble

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix=prefix)))
        if not zookeeper:
            yield directory, None
            return
        yield directory, stack.enter_context(LocalEnsemble(directory / "zookeeper", 1)).address


def _print_all(outcomes: AsyncIterator[dict[str, Any]], as_json: bool) -> None:
    """Print outcomes as they arrive; exit with 1 if any check failed."""
    logging.disable(logging.ERROR)  # errors are expected

    async def run() -> bool:
        return all([_print_outcome(outcome, as_json) async for outcome in outcomes])

    if not asyncio.run(run()):
        sys.exit(1)


def _print_outcome(outcome: dict[str, Any], as_json: bool) -> bool:
    """Print an outcome; return True if all its checks passed."""
    if as_json:
        print(json.dumps(outcome), flush=True)
        return not outcome["failures"]
    failures = outcome.pop("failures")
    print(", ".join(f"{key.replace('_', ' ')} {_short(value)}" for key, value in outcome.items()))
    print("\n".join(f"  FAILED: {text}" for text in failures) or "  passed", flush=True)
    return not failures


def _short(value: object) -> str:
    return f"{value:.2f}" if isinstance(value, float) else str(value)


if __name__ == "__main__":
    run_app(app, "chaos")
