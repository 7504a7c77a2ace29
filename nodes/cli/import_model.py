"""The ``paramserver import`` command: convert a Keras model."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from nodes.builtin.interop.library import import_keras
from nodes.run.locations import RECIPE_FILE
from paramserver.base.wording import pluralize
from paramserver.errors import UserError


def import_model(
    model: Annotated[Path, typer.Argument(help="A .keras or .h5 file from model.save().")],
    output: Annotated[
        Path, typer.Option("--output", "-o", help="The directory for the model and its recipe.")
    ],
    input_shape: Annotated[
        list[str] | None,
        typer.Option(
            metavar="N,N,…",
            help="The shape of one example, if the model leaves a size open. Once per input.",
        ),
    ] = None,
    class_names: Annotated[
        str | None, typer.Option(metavar="A,B,…", help="The classes, in the order of the outputs.")
    ] = None,
) -> None:
    """Import a Keras model, to predict with it or to train it further."""
    try:
        shapes = [[int(size) for size in text.split(",")] for text in input_shape or ()]
    except ValueError:
        raise UserError("--input-shape: expected numbers with commas, such as 224,224,3") from None
    names = [name.strip() for name in class_names.split(",")] if class_names else []
    trained = import_keras(model, output, input_shapes=shapes, class_names=names)
    schema, size = trained.schema, trained.model.size
    nouns = ("class", "classes") if schema.task == "classification" else ("value",)
    print(
        f"wrote {trained.path}: {pluralize(size, 'parameter')}, from {list(schema.shape)} to "
        f"{pluralize(schema.outputs, *nouns)}"
    )
    print("Give it data that is scaled and laid out as for the Keras model.")
    print(f"predict:  paramserver predict {shlex.quote(str(output))} DATA.npz")
    if size > trained.model.state:
        print(
            f"train:    paramserver train {shlex.quote(str(output / RECIPE_FILE))} --data DATA.npz"
        )
