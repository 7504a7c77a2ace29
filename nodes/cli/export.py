"""The ``paramserver export`` command: convert a trained model to ONNX."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from nodes.builtin.interop.library import export_onnx
from nodes.cli.model import ModelArgument, load_run
from paramserver.base.wording import escape_controls, format_columns


def export(
    model: ModelArgument,
    output: Annotated[Path, typer.Option("--output", "-o", help="The .onnx file to write.")],
    preprocessing: Annotated[
        bool, typer.Option(help="Include the preprocessing, so that the inputs are raw values.")
    ] = True,
) -> None:
    """Export a trained model to ONNX, for phones, browsers and other languages."""
    signature = export_onnx(load_run(model), output, preprocessing=preprocessing)
    rows = [(one.role, escape_controls(one.name), one.type, one.description) for one in signature]
    print(f"wrote {output}", *format_columns(rows), sep="\n")
