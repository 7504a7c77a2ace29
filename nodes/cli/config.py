"""The commands that print or validate settings: ``recipes``, ``config check`` and ``config show``."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Annotated, Any

import typer

from nodes.builtin import bundled_recipe_text, bundled_recipes, load_recipe
from paramserver.base import did_you_mean, echo, format_columns
from paramserver.cli import ConfigFile, Json, Sets, load_peer, print_result
from paramserver.config import LoadedConfig, PeerConfig, list_values, read_document
from paramserver.errors import UserError

RecipeArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="RECIPE|FILE",
        help="Recipe, or peer configuration file. Default: this machine's peer configuration.",
    ),
]


def check(recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None) -> None:
    """Validate a configuration and print one line per error."""
    _load(recipe, config, set_)
    echo("valid")


def show(
    recipe: RecipeArgument = None, config: ConfigFile = None, set_: Sets = None, json_: Json = False
) -> None:
    """Print every configuration key with its value and source."""
    loaded = _load(recipe, config, set_)
    lines = format_columns(list_values(loaded))
    print_result(loaded.config.model_dump(mode="json"), lines, json_=json_)


def _load(recipe: str | None, config: Path | None, sets: list[str] | None) -> LoadedConfig[Any]:
    """Load a recipe, or a peer's configuration if ``recipe`` is None or has only such sections."""
    if recipe is None:
        return load_peer(config, sets, {})
    path = Path(recipe)
    if config is None and path.suffix.lower() in (".toml", ".json") and path.is_file():
        sections = read_document(path).keys()
        if sections and sections <= PeerConfig.model_fields.keys():
            return load_peer(path, sets, {})
    return load_recipe(recipe, sets=sets or (), peer_file=config)


def recipes(
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="Print this recipe, to use as a template.")
    ] = None,
    json_: Json = False,
) -> None:
    """List the bundled recipes, or print one.

    Examples:
        paramserver recipes digits > mine.toml
    """
    names = bundled_recipes()
    if name is None:
        about = {one: bundled_recipe_text(one).splitlines()[0].removeprefix("# ") for one in names}
        print_result(about, format_columns([*about.items()]), json_=json_)
    elif name in names:
        text = bundled_recipe_text(name)
        print_result(tomllib.loads(text), text.splitlines(), json_=json_)
    else:
        known = ", ".join(names)
        raise UserError(f"unknown recipe {name!r}{did_you_mean(name, names)}; available: {known}")
