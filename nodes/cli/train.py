"""The command ``node train``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from nodes.data.config import parse_column
from nodes.models.file import MODEL_FILE
from nodes.recipe.loading import load_recipe, recipe_name
from nodes.reports.metrics_text import format_test_summary
from paramserver.base.loop import run_loop
from paramserver.base.wording import echo, pluralize, suppress_echo
from paramserver.cli.console import call_at_exit
from paramserver.cli.options import Join, Secret, Sets, ZooKeeper
from paramserver.cli.signals import Signals, interruptible
from paramserver.config.address import check_join
from paramserver.errors import UserError
from paramserver.training.driver.best_model import BEST_FILE, read_validation
from paramserver.training.events.progress import Progress, in_terminal
from paramserver.training.events.progress_lines import ProgressMode, open_progress
from paramserver.training.result import Result
from paramserver_kernels.engine.optimizer import OPTIMIZERS

if TYPE_CHECKING:
    from nodes.driver.session import TrainingSession

LOCAL_PANEL = "Peers on this machine"


def train(
    recipe: Annotated[
        str | None,
        typer.Argument(
            metavar="RECIPE|FILE",
            help="A name that `recipes` lists, a TOML or JSON file, or your data, such as a CSV file.",
        ),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
    output: Annotated[
        Path | None, typer.Option(help="Folder for model, logs and result; under runs/ by default.")
    ] = None,
    resume: Annotated[
        Path | None, typer.Option(help="Go on from this folder of a run or a checkpoint.")
    ] = None,
    seed: Annotated[
        int | None, typer.Option(help="A number for the first weights and the order.")
    ] = None,
    consistency: Annotated[
        str | None,
        typer.Option(
            help="Workers wait for each other: bsp always, ssp if too far ahead, asp never."
        ),
    ] = None,
    staleness: Annotated[
        int | None, typer.Option(help="The steps that a worker may be ahead in ssp.")
    ] = None,
    epochs: Annotated[int | None, typer.Option(help="How often each example is trained.")] = None,
    batch_size: Annotated[int | None, typer.Option(help="Examples a step.")] = None,
    learning_rate: Annotated[
        float | None, typer.Option(help="One number, instead of the recipe's rates.")
    ] = None,
    optimizer: Annotated[str | None, typer.Option(help=f"{', '.join(OPTIMIZERS)}.")] = None,
    peers: Annotated[
        int | None,
        typer.Option(
            help="Peers that compute and hold weights; 2 by default.", rich_help_panel=LOCAL_PANEL
        ),
    ] = None,
    workers: Annotated[
        int | None, typer.Option(help="Or peers that only compute,", rich_help_panel=LOCAL_PANEL)
    ] = None,
    shards: Annotated[
        int | None,
        typer.Option(
            help="and peers that hold their weights; 1 by default.", rich_help_panel=LOCAL_PANEL
        ),
    ] = None,
    device: Annotated[
        str | None,
        typer.Option(
            help="auto, cpu, gpu, an index, a name, or numpy.", rich_help_panel=LOCAL_PANEL
        ),
    ] = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    data: Annotated[Path | None, typer.Option(help="The data's file or folder.")] = None,
    label: Annotated[
        str | None,
        typer.Option(help="The column to predict, by name or index; the last by default."),
    ] = None,
    progress: Annotated[
        ProgressMode, typer.Option(help="auto draws in a terminal, and prints lines elsewhere.")
    ] = ProgressMode.AUTO,
    set_: Sets = None,
) -> None:
    """Train a recipe, on peers that it starts on this machine or on a running cluster."""
    from nodes.driver.resume import latest, recipe_of
    from nodes.driver.session import TrainingSession, record_outcome
    from paramserver.training.driver.plan import new_run_name

    name = recipe_name(recipe) if recipe else "resumed"
    result = Result(run=new_run_name(name), recipe=name)
    signals: list[Signals] = []
    try:
        with record_outcome(result), suppress_echo(progress is ProgressMode.NONE):
            flags = {
                "seed": seed,
                "consistency": consistency,
                "staleness": staleness,
                "train.epochs": epochs,
                "train.batch_size": batch_size,
                "train.learning_rate": learning_rate,
                "train.optimizer": optimizer,
                "cluster.peers": peers,
                "cluster.shards": shards,
                "cluster.workers": workers,
                "device.select": device,
                "cluster.zookeeper.address": zookeeper,
                "cluster.secret_file": str(secret_file) if secret_file is not None else None,
                "data.path": str(data) if data is not None else None,
                "data.label": parse_column(label) if label is not None else None,
            }
            if join is not None and zookeeper is not None:
                raise UserError("give either --join or --zookeeper, not both")
            if (recipe is None) == (resume is None):
                raise UserError("give either a RECIPE, or --resume with the folder of a run")
            checkpoint = None
            if resume is not None:
                checkpoint = latest(resume)
                config = recipe_of(checkpoint, set_ or (), flags)
                result.run, result.recipe = checkpoint.spec.name, config.name
            else:
                config = load_recipe(str(recipe), sets=set_ or (), flags=flags).config
            check_join(join)
            session = TrainingSession(result, output=output, join=join, checkpoint=checkpoint)
            watched = not json_ and progress is not ProgressMode.NONE and in_terminal()
            if config.status.linger and watched:
                call_at_exit(lambda: session.linger(config.status.linger))
            with session:
                with interruptible():
                    session.prepare(config)
                run_loop(_run_session(session, open_progress(progress), signals))
    finally:
        try:
            if json_:
                print(result.to_json(), flush=True)
            elif result.steps or any(one.received for one in signals):
                _print_result(result)
                if result.status == "failed" and any(one.received for one in signals):
                    echo(str(result.error))  # the signal ends this process first
        finally:
            for one in signals:  # even if the result cannot be printed, as after a hang-up
                one.reraise()
    result.raise_if_stopped()


async def _run_session(
    session: TrainingSession, progress: Progress, signals: list[Signals]
) -> None:
    """Run a session; a signal asks it to stop, and is appended to ``signals`` by its handler."""
    handler = Signals(session.stop, progress.close)
    signals.append(handler)
    handler.install()
    await session.run(progress)


def _print_result(result: Result) -> None:
    """Print a result for a person."""
    if result.metrics:
        print(f"test {format_test_summary(result)}")
    if result.validation is not None and result.validation["best"] is not None:
        best = result.validation["best"]
        kept = (
            read_validation(Path(result.output) / BEST_FILE) if result.output is not None else None
        )
        where = ""
        if kept is not None:
            others = kept["epoch"] != best["epoch"]  # the disk was full then, or the driver away
            where = f" ({BEST_FILE} is of epoch {kept['epoch']})" if others else f" ({BEST_FILE})"
        loss = f"{best['metrics']['loss']:.4f}"
        print(f"best validation: loss {loss} after epoch {best['epoch']}{where}")
    if result.stopped_because is not None and result.status == "done":
        print(result.stopped_because)
    if result.steps:
        loss = f", training loss {result.loss:.4f}" if result.loss is not None else ""
        if result.objective is not None:
            loss = f", objective {result.objective:.8g}"
        print(
            f"{result.status} after {pluralize(result.epochs, 'epoch')}, "
            f"{pluralize(result.steps, 'step')}{loss}"
        )
        where = f" on {pluralize(result.peers, 'peer')}" if result.peers else ""
        device = f" ({result.device})" if result.device is not None else ""
        print(
            f"{result.seconds:.1f} s of training, {result.samples_per_second:,.0f} examples/s"
            f"{where}{device}"
        )
    else:
        print(f"{result.status} before the first step")
    if result.output is not None:
        earlier = Path(result.output) / MODEL_FILE
        if result.model_file is not None:
            print(f"model: {result.model_file}")
        elif earlier.exists():
            print(f"no new model; {earlier} is an earlier attempt's")
        else:
            print(f"no model; output: {result.output}")
        if result.resume is not None:
            print(f"go on with: {result.resume}")
