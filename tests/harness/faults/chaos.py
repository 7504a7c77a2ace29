"""The command line of ``scripts/chaos link``, ``pause`` and the others that are no test.

Each command imports what it needs: some of it takes seconds.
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

AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object a line.")]
AtZooKeeper = Annotated[
    bool, typer.Option("--zookeeper", help="Have the peers meet at a ZooKeeper.")
]


@app.command()
def link(
    faults: Annotated[int, typer.Option(min=1, help="How many faults.")] = 50,
    seed: Annotated[int | None, typer.Option(help="Have the same faults again.")] = None,
    as_json: AsJson = False,
) -> None:
    """Break links between peers at work: half-dead, refused, reset, with damaged frames."""
    from tests.harness.faults import links

    chosen = _seed(seed)

    async def play() -> AsyncIterator[dict[str, Any]]:
        with TemporaryDirectory(prefix="links-") as folder:
            async for outcome in links.play(chosen, faults, Path(folder)):
                yield asdict(outcome)

    _print_all(play(), as_json)


@app.command()
def pause(
    seconds: Annotated[float, typer.Option(min=0.1, max=20, help="How long they are frozen.")] = 4,
    as_json: AsJson = False,
) -> None:
    """Freeze and thaw a run: as a whole, its scheduler, a worker; in each consistency."""
    from tests.harness.faults import pauses

    # Without an event loop, in which Ctrl-C would not end what blocks.
    with TemporaryDirectory(prefix="pauses-") as folder:
        held = [_tell(outcome, as_json) for outcome in pauses.play(seconds, Path(folder))]
    if not all(held):
        sys.exit(1)


@app.command()
def clients(
    seconds: Annotated[float, typer.Option(min=5, help="How long they come and go.")] = 600.0,
    as_json: AsJson = False,
) -> None:
    """Have clients join and leave, and see what they leave behind in a shard."""
    from tests.harness.faults import visits

    async def play() -> AsyncIterator[dict[str, Any]]:
        found = await visits.receive(seconds)
        yield {**asdict(found), "wrong": found.wrong}

    _print_all(play(), as_json)


@app.command()
def exactly_once(
    pushes: Annotated[int, typer.Option(min=1, help="How many pushes, from 8 clients.")] = 2000,
    kills: Annotated[int, typer.Option(min=1, help="How many shards the fault befalls.")] = 5,
    fault: Annotated[
        Literal["kill", "freeze", "cut"],
        typer.Option(help="Kill shards; or freeze them, or cut their links one way, for a while."),
    ] = "kill",
    seed: Annotated[int | None, typer.Option(help="Draw the same faults again.")] = None,
    zookeeper: AtZooKeeper = False,
    as_json: AsJson = False,
) -> None:
    """Have shards fail while pushes are lost, and see that each push counts once."""
    from tests.harness.faults.exactly_once import trial

    chosen = _seed(seed)

    async def play() -> AsyncIterator[dict[str, Any]]:
        with _meeting("exactly-once-", zookeeper) as (folder, meet):
            yield asdict(await trial.play(fault, chosen, pushes, kills, folder, meet))

    _print_all(play(), as_json)


@app.command()
def recovery(
    times: Annotated[int, typer.Option(min=1, help="How often each fault happens.")] = 30,
    seed: Annotated[int | None, typer.Option(help="Choose the same shards again.")] = None,
    zookeeper: AtZooKeeper = False,
    as_json: AsJson = False,
) -> None:
    """Kill and freeze shards, and measure how soon pushes are acknowledged again."""
    from tests.harness.faults import recovery

    chosen = _seed(seed)

    async def play() -> AsyncIterator[dict[str, Any]]:
        with _meeting("recovery-", zookeeper) as (folder, meet):
            async for outcome in recovery.play(times, random.Random(chosen), folder, meet):
                yield asdict(outcome)

    _print_all(play(), as_json)


@app.command()
def soak(
    seconds: Annotated[float, typer.Option(min=5, help="How long shards are killed.")] = 1200.0,
    seed: Annotated[int | None, typer.Option(help="Choose the same shards again.")] = None,
    zookeeper: AtZooKeeper = False,
    as_json: AsJson = False,
) -> None:
    """Kill two of four shards over and over, and see what that leaves behind in the others."""
    from tests.harness.faults import soak

    chosen = _seed(seed)

    async def play() -> AsyncIterator[dict[str, Any]]:
        with _meeting("soak-", zookeeper) as (folder, meet):
            yield asdict(await soak.play(seconds, random.Random(chosen), folder, meet))

    _print_all(play(), as_json)


@app.command(name="training")
def train(
    every: Annotated[float, typer.Option(min=0.1, help="Seconds between two kills.")] = 15.0,
    kills: Annotated[int, typer.Option(min=1, help="How many; the run is repeated for them.")] = 20,
    consistency: Annotated[Consistency, typer.Option(help="How workers wait.")] = "bsp",
    recipe: Annotated[str, typer.Option(help="What is trained.")] = "mnist",
    epochs: Annotated[int, typer.Option(min=1, help="How long a run is.")] = 30,
    peers: Annotated[int, typer.Option(min=2, help="How many peers it has.")] = 4,
    seed: Annotated[int | None, typer.Option(help="Kill the same peers again.")] = None,
    as_json: AsJson = False,
) -> None:
    """Kill peers of a run, which it replaces, and compare it with an undisturbed run."""
    from tests.harness.faults import training

    chosen = _seed(seed)
    run = training.Training(recipe, epochs, peers, consistency)

    async def play() -> AsyncIterator[dict[str, Any]]:
        with TemporaryDirectory(prefix="training-") as folder:
            chance = random.Random(chosen)
            async for outcome in training.play(run, every, kills, chance, Path(folder)):
                yield asdict(outcome)

    _print_all(play(), as_json)


def _seed(given: int | None) -> int:
    """Return the seed that was given, or a new one; print it."""
    chosen = secrets.randbelow(1 << 32) if given is None else given
    print(f"seed {chosen}", file=sys.stderr)
    return chosen


@contextlib.contextmanager
def _meeting(prefix: str, zookeeper: bool) -> Iterator[tuple[Path, str | None]]:
    """Make a folder for a trial, and start a ZooKeeper if it is wanted; yield both."""
    from tests.harness.zookeeper.server import LocalEnsemble

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix=prefix)))
        if not zookeeper:
            yield folder, None
            return
        yield folder, stack.enter_context(LocalEnsemble(folder / "zookeeper", 1)).address


def _print_all(outcomes: AsyncIterator[dict[str, Any]], as_json: bool) -> None:
    """Print outcomes as they come; end with code 1 if anything did not hold."""
    logging.disable(logging.ERROR)  # the faults are meant

    async def run() -> bool:
        return all([_tell(outcome, as_json) async for outcome in outcomes])

    if not asyncio.run(run()):
        sys.exit(1)


def _tell(outcome: dict[str, Any], as_json: bool) -> bool:
    """Print an outcome; return True if all held."""
    if as_json:
        print(json.dumps(outcome), flush=True)
        return not outcome["wrong"]
    wrong = outcome.pop("wrong")
    print(", ".join(f"{key.replace('_', ' ')} {_short(value)}" for key, value in outcome.items()))
    print("\n".join(f"  WRONG: {text}" for text in wrong) or "  all well", flush=True)
    return not wrong


def _short(value: object) -> str:
    return f"{value:.2f}" if isinstance(value, float) else str(value)


if __name__ == "__main__":
    run_app(app, "chaos")
