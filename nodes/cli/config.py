"""The commands ``paramserver config check``, ``show`` and ``get``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from nodes.recipe.loading import load_recipe
from paramserver.base.wording import echo
from paramserver.cli.commands import PlainCommand, group_app
from paramserver.cli.config import get, print_values
from paramserver.cli.options import ConfigFile, Sets, load_peer
from paramserver.config.loading import LoadedConfig
from paramserver.errors import UserError

app = group_app("Look at the keys of a recipe, of a peer, or of a run in a cluster.")

RecipeArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="RECIPE|FILE",
        help="A recipe; without one, the configuration of a peer on this machine.",
    ),
]


@app.command("check", cls=PlainCommand)
def check(recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None) -> None:
    """Check a configuration; one line for each fault."""
    _load(recipe, config, set_)
    echo("valid")


@app.command("show", cls=PlainCommand)
def show(recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None) -> None:
    """Print every key with its value, and where the value came from."""
    print_values(_load(recipe, config, set_))


app.command("get", cls=PlainCommand)(get)


def _load(recipe: str | None, config: Path | None, sets: list[str] | None) -> LoadedConfig[Any]:
    """Load a recipe, or a peer's configuration if there is none."""
    if recipe is None:
        return load_peer(config, sets, {})
    if config is not None:
        raise UserError("give either a RECIPE, or --config with the configuration of a peer")
    return load_recipe(recipe, sets=sets or ())
