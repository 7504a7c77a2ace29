"""The commands ``paramserver config check``, ``show`` and ``get``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from nodes.builtin.recipe.loading import load_recipe
from paramserver.base.wording import echo
from paramserver.cli.config import print_values
from paramserver.cli.options import ConfigFile, Sets, load_peer
from paramserver.config.loading import LoadedConfig
from paramserver.errors import UserError

RecipeArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="RECIPE|FILE",
        help="Recipe name or file. Default: this machine's peer configuration.",
    ),
]


def check(recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None) -> None:
    """Validate a configuration and print one line per error."""
    _load(recipe, config, set_)
    echo("valid")


def show(recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None) -> None:
    """Print every configuration key with its value and source."""
    print_values(_load(recipe, config, set_))


def _load(recipe: str | None, config: Path | None, sets: list[str] | None) -> LoadedConfig[Any]:
    """Load the recipe, or the peer configuration if ``recipe`` is None."""
    if recipe is None:
        return load_peer(config, sets, {})
    if config is not None:
        raise UserError("pass either a RECIPE or --config with a peer configuration, not both")
    return load_recipe(recipe, sets=sets or ())
