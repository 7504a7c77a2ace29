"""The commands ``paramserver config check``, ``show`` and ``get``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from nodes.builtin.recipe.loading import load_recipe
from paramserver.base.wording import echo
from paramserver.cli.commands import PlainCommand, group_app
from paramserver.cli.config import get, print_values
from paramserver.cli.options import ConfigFile, Sets, load_peer
from paramserver.config.loading import LoadedConfig
from paramserver.errors import UserError

app = group_app("Validate or print the configuration of a recipe, a peer or a run.")

RecipeArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="RECIPE|FILE",
        help="Recipe name or file. Default: this machine's peer configuration.",
    ),
]


@app.command("check", cls=PlainCommand)
def check(recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None) -> None:
    """Validate a configuration and print one line per error."""
    _load(recipe, config, set_)
    echo("valid")


@app.command("show", cls=PlainCommand)
def show(recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None) -> None:
    """Print every configuration key with its value and source."""
    print_values(_load(recipe, config, set_))


app.command("get", cls=PlainCommand)(get)


def _load(recipe: str | None, config: Path | None, sets: list[str] | None) -> LoadedConfig[Any]:
    """Load the recipe, or the peer configuration if ``recipe`` is None."""
    if recipe is None:
        return load_peer(config, sets, {})
    if config is not None:
        raise UserError("pass either a RECIPE or --config with a peer configuration, not both")
    return load_recipe(recipe, sets=sets or ())
