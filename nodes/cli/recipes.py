"""The command ``paramserver recipes``."""

from __future__ import annotations

from typing import Annotated

import typer

from nodes.recipe.loading import shipped, text_of
from paramserver.base.wording import did_you_mean, format_columns
from paramserver.errors import UserError


def recipes(
    name: Annotated[
        str | None,
        typer.Argument(metavar="NAME", help="Print this recipe's file, to begin one of your own."),
    ] = None,
) -> None:
    """List the recipes that come with the package, or print one."""
    names = shipped()
    if name is None:
        about = ((one, text_of(one).splitlines()[0].removeprefix("# ")) for one in names)
        print("\n".join(format_columns(list(about))))
    elif name in names:
        print(text_of(name), end="")
    else:
        there = f"there are {', '.join(names)}"
        raise UserError(f"no recipe {name!r}{did_you_mean(name, names)}: {there}")
