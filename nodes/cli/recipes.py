"""The command ``paramserver recipes``."""

from __future__ import annotations

from typing import Annotated

import typer

from nodes.builtin.recipe.loading import bundled_recipe_text, bundled_recipes
from paramserver.base.wording import did_you_mean, format_columns
from paramserver.errors import UserError


def recipes(
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="Print this recipe, to use as a template.")
    ] = None,
) -> None:
    """List the bundled recipes, or print one."""
    names = bundled_recipes()
    if name is None:
        about = (
            (one, bundled_recipe_text(one).splitlines()[0].removeprefix("# ")) for one in names
        )
        print("\n".join(format_columns(list(about))))
    elif name in names:
        print(bundled_recipe_text(name), end="")
    else:
        known = ", ".join(names)
        raise UserError(f"unknown recipe {name!r}{did_you_mean(name, names)}; available: {known}")
