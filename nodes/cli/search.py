"""The ``paramserver search`` command."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from nodes.builtin import load_recipe, recipe_name
from nodes.cli import options
from paramserver.base import echo, escape_controls, only_warnings
from paramserver.cli import Json, Sets, exit_by_signal, interruptible, panel_option
from paramserver.errors import UserError
from paramserver.monitor import ProgressMode

if TYPE_CHECKING:
    from nodes.builtin import SearchResult

OVER_HELP = (
    "A key to vary: a list (relu,tanh) or a range (0.0:0.5, 16:256, 1e-4:0.1:log). Repeatable."
)
SAMPLER_HELP = "grid, random or tpe. Default: grid for lists, tpe with a range or --trials."
PRUNE_HELP = "Stop trials that are worse than the median. Default: except in a grid."
METRIC_HELP = (
    "Validation metric that ranks the trials, such as accuracy, roc_auc or mae. Default: loss."
)


_option = partial(panel_option, "Search")


def search(
    launch: options.LaunchOptions,
    recipe: options.RecipeArgument = None,
    over: Annotated[list[str] | None, _option(OVER_HELP, "KEY=VALUES")] = None,
    sampler: Annotated[str | None, _option(SAMPLER_HELP)] = None,
    trials: Annotated[int | None, _option("Trials of random and tpe. Default: 20.")] = None,
    prune: Annotated[bool | None, _option(PRUNE_HELP)] = None,
    metric: Annotated[str | None, _option(METRIC_HELP)] = None,
    parallel: Annotated[int, _option("Trials at a time, each on its own peers.")] = 1,
    json_: Json = False,
    output: Annotated[
        Path | None, typer.Option(help="Output directory. Default: a new one in runs/.")
    ] = None,
    resume: Annotated[
        Path | None, typer.Option(help="Continue the search in this directory.")
    ] = None,
    seed: Annotated[
        int | None, typer.Option(help="Seed of the sampler and of every trial.")
    ] = None,
    epochs: options.Epochs = None,
    device: options.Device = None,
    data: options.Data = None,
    label: options.Label = None,
    progress: options.ShowProgress = ProgressMode.AUTO,
    set_: Sets = None,
) -> None:
    """Train a recipe with different values of some keys, and keep the best model.

    Examples:
        paramserver search digits --over train.learning_rate=0.1,0.01
        paramserver search mine.csv --over train.l1=1e-6:1e-2:log --trials 40
        paramserver search --resume runs/NAME
    """
    from nodes.builtin import SearchResult, SearchSession, parse_options, parse_space, record_error

    result = SearchResult(recipe_name(recipe) if recipe else "resumed")
    session = None
    try:
        with record_error(result), only_warnings(progress is ProgressMode.NONE):
            flags = {
                "seed": seed,
                "train.epochs": epochs,
                "device.select": device,
                **launch.flags(),
                **options.data_flags(data, label),
            }
            if (recipe is None) == (resume is None):
                raise UserError("pass either a RECIPE or --resume with a search's directory")
            if resume is not None and (over or sampler is not None or prune is not None):
                raise UserError(
                    "--resume keeps the search's --over, --sampler and --prune: omit them"
                )
            space = parse_space(parse_options(over or ())) if resume is None else {}
            session = SearchSession(result, output, resume, parallel)
            with session.lock:
                with interruptible():
                    if recipe is None:
                        session.resume(set_ or (), flags, trials, metric)
                    else:
                        session.check_unused()
                        config = load_recipe(recipe, sets=set_ or (), flags=flags).config
                        session.create(config, space, sampler, trials, prune, metric)
                session.run(live=progress is ProgressMode.AUTO)
    finally:
        try:
            if json_:
                print(result.to_json(), flush=True)
            else:
                _print_result(result)
        finally:
            if session is not None and session.signals:  # even if nothing can be printed
                exit_by_signal(session.signals[0])


def _print_result(result: SearchResult) -> None:
    """Print the table of trials, the best one, and where the files are."""
    from nodes.builtin import format_point, format_score, format_table

    if not result.trials:
        return
    echo("")
    print(*format_table(result), "", sep="\n")
    if (best := result.best) is not None:
        point = escape_controls(format_point({key: best[key] for key in result.keys}))
        print(f"best{'' if result.status == 'done' else ' so far'}: trial {best['trial']}, {point}")
        names = dict.fromkeys(("loss", "accuracy", "r2", result.metric or "loss"))
        tested = [name for name in names if name in result.test_metrics]
        test = ", ".join(f"{name} {format_score(result.test_metrics[name])}" for name in tested)
        score = f"validation {result.metric} {format_score(best['score'])}"
        print(f"{score}; test {test}" if test else score)
    for line in result.warnings:
        print(f"warning: {escape_controls(line)}")
    for name, path in (
        ("recipe", result.recipe_file),
        ("model", result.model_file),
        ("table", result.table_file),
        ("plot", result.plot_file),
        ("resume with", result.resume),
    ):
        if path is not None:
            print(f"{name}: {path}")
