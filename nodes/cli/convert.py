"""The commands that convert models: ``paramserver import`` from Keras, and ``export`` to ONNX."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from nodes.builtin import export_onnx, import_keras
from nodes.cli.model import ModelArgument, load_run
from nodes.run import RECIPE_FILE
from paramserver.base import format_columns, pluralize
from paramserver.cli import Json, print_result
from paramserver.errors import UserError


def import_model(
    model: Annotated[
        Path, typer.Argument(metavar="FILE", help="A .keras or .h5 file from model.save().")
    ],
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
    json_: Json = False,
) -> None:
    """Import a Keras model, to predict with it or to train it further.

    Examples:
        paramserver import model.keras --output imported
    """
    try:
        shapes = [[int(size) for size in text.split(",")] for text in input_shape or ()]
    except ValueError:
        raise UserError("--input-shape: expected numbers with commas, such as 224,224,3") from None
    names = [name.strip() for name in class_names.split(",")] if class_names else []
    trained = import_keras(model, output, input_shapes=shapes, class_names=names)
    schema = trained.schema
    size = trained.model.size
    nouns = ("class", "classes") if schema.task == "classification" else ("value",)
    recipe = str(output / RECIPE_FILE)
    lines = [
        f"wrote {trained.path}: {pluralize(size, 'parameter')}, from {list(schema.shape)} to "
        f"{pluralize(schema.outputs, *nouns)}",
        "Give it data that is scaled and laid out as for the Keras model.",
        f"predict:  paramserver predict {shlex.quote(str(output))} DATA.npz",
    ]
    if size > trained.model.state:
        lines.append(f"train:    paramserver train {shlex.quote(recipe)} --data DATA.npz")
    document = {"model_file": str(trained.path), "recipe_file": recipe, "parameters": size}
    print_result(document, lines, json_=json_)


def export(
    model: ModelArgument,
    output: Annotated[Path, typer.Option("--output", "-o", help="The .onnx file to write.")],
    preprocessing: Annotated[
        bool, typer.Option(help="Include the preprocessing, so that the inputs are raw values.")
    ] = True,
    data: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FILE",
            help="A sparse model's training data, for its string ids. Defaults to the run's.",
        ),
    ] = None,
    sql: Annotated[
        str | None, typer.Option(help="The query that derives the model's columns from that data.")
    ] = None,
    json_: Json = False,
) -> None:
    """Export a trained model to ONNX, for phones, browsers and other languages.

    Examples:
        paramserver export runs/NAME --output model.onnx
    """
    signature = export_onnx(
        load_run(model), output, preprocessing=preprocessing, data=data, sql=sql
    )
    rows = [(one.role, one.name, one.type, one.description) for one in signature]
    document = {"output": str(output), "tensors": [one._asdict() for one in signature]}
    print_result(document, [f"wrote {output}", *format_columns(rows)], json_=json_)
