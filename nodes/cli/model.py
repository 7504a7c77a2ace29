"""The commands on a trained model: ``node evaluate`` and ``node predict``."""

from __future__ import annotations

import csv
import io
import json
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated

import numpy as np
import typer

from nodes.cli.runs import latest_run
from nodes.data.readers.images import list_images
from nodes.data.readers.rows import read_features
from nodes.inference.trained import TrainedModel, load
from nodes.models.file import MODEL_FILE
from nodes.recipe.loading import SUFFIXES, bundled_recipes, recipe_name
from nodes.reports.evaluation import data_layout, evaluate_model, open_forward
from nodes.reports.metrics_text import format_report
from paramserver.base.arrays import Floats
from paramserver.base.files import write_atomic
from paramserver.base.wording import echo, escape_controls, pluralize
from paramserver.errors import UserError

ROWS_PER_CHUNK = 1000

ModelArgument = Annotated[
    Path,
    typer.Argument(metavar="MODEL", help="A run's or checkpoint's folder, or a .safetensors file."),
]
Label = Annotated[
    str | None,
    typer.Option(help="A CSV's label column, by name or index; unless given, the recipe's."),
]
Header = Annotated[
    bool | None,
    typer.Option(help="Read names from a CSV's first line; unless given, as in the recipe."),
]
Device = Annotated[str, typer.Option(help="auto, cpu, gpu, an index, a name, or numpy.")]
HostOrDevice = Annotated[
    str,
    typer.Option(help="numpy (in float64), auto, cpu, gpu, an index or a name (in float32)."),
]


def evaluate(
    model: ModelArgument,
    data: Annotated[
        Path | None,
        typer.Argument(
            metavar="DATA",
            help="A table, an .npz file or a folder of images by class; else the recipe's test data.",
        ),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the metrics as JSON.")] = False,
    label: Label = None,
    header: Header = None,
    device: Device = "auto",
    data_root: Annotated[
        Path | None,
        typer.Option(envvar="PARAMSERVER_DATA", help="This machine's folder of data sets."),
    ] = None,
) -> None:
    """Measure a trained model on labelled data."""
    found = evaluate_model(
        _load("evaluate", model, data),
        data,
        label=label,
        header=header,
        device=device,
        data_root=data_root,
    )
    if json_:
        print(json.dumps(found, allow_nan=False), flush=True)
    else:
        print(format_report(found), flush=True)


def predict(
    model: ModelArgument,
    data: Annotated[
        Path,
        typer.Argument(
            metavar="DATA", help="A table (.csv, .jsonl, .parquet), .npz, .npy, or images."
        ),
    ],
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="A .csv or .npy file, instead of CSV to stdout."),
    ] = None,
    label: Label = None,
    header: Header = None,
    device: HostOrDevice = "numpy",
) -> None:
    """Predict with a trained model: classes and their probabilities, or numbers."""
    if output is not None and output.suffix.lower() not in (".csv", ".npy"):
        raise UserError(f"--output {output}: must end in .csv or .npy")
    if output is not None and not output.absolute().parent.is_dir():
        raise UserError(f"--output {output}: there is no folder {output.parent}")
    trained = _load("predict", model, data)
    x = read_features(data, *data_layout(trained, label, header))
    with open_forward(device, trained) as (forward, _):
        echo(f"predicting {pluralize(len(x), 'row')} of {data} with {trained!r}")
        found = trained.postprocess(trained.compute_outputs(x, forward))
    files = list_images(data)
    if output is None:
        at_terminal = sys.stdout is not None and sys.stdout.isatty()
        for text in _lines(trained, found, files):
            print(escape_controls(text) if at_terminal else text, end="")
        print(end="", flush=True)
    elif output.suffix.lower() == ".csv":
        write_atomic(output, "".join(_lines(trained, found, files)).encode())
    else:
        file = io.BytesIO()
        np.save(file, found)
        write_atomic(output, file.getvalue())


def _load(command: str, model: Path, data: Path | None) -> TrainedModel:
    """Load a model.

    Raises:
        UserError: it is the data, and the other argument the model; the text has the right command.
        ModelError: as `load`.
    """
    if data is not None and model.exists() and _is_model(data) and not _is_model(model):
        right = shlex.join(["paramserver", command, str(data), str(model)])
        raise UserError(
            f"{model} is no model, but {data} is: the model comes first, as in `{right}`"
        )
    return load_run(model)


def load_run(model: Path) -> TrainedModel:
    """Load a model.

    Raises:
        UserError: it is the name or the file of a recipe; the text has the folder of its newest run.
        ModelError: as `load`.
    """
    name = recipe_name(model)
    if (name in bundled_recipes() and not model.exists()) or model.suffix.lower() in SUFFIXES:
        run = latest_run(name)
        newest = (
            f"its newest is {run}" if run is not None else f"`paramserver train {model}` makes one"
        )
        raise UserError(f"{model} is a recipe, and the folder of a run is wanted: {newest}")
    return load(model)


def _is_model(path: Path) -> bool:
    return path.suffix == Path(MODEL_FILE).suffix or (path / MODEL_FILE).is_file()


def _lines(trained: TrainedModel, found: Floats, files: Sequence[Path]) -> Iterator[str]:
    """Yield predictions as CSV, in pieces, each after its file if ``files`` has one for each.

    Nine digits tell every float32 apart.
    """
    piece = io.StringIO()
    writer = csv.writer(piece, lineterminator="\n")
    names = trained.class_names
    if names:
        head = ["class", *(f"p_{name}" for name in names)]
    elif found.shape[1] == 1:
        head = ["y"]
    else:
        head = [f"y_{target}" for target in range(found.shape[1])]
    writer.writerow(["file", *head] if files else head)
    for start in range(0, len(found), ROWS_PER_CHUNK):
        for place, row in enumerate(found[start : start + ROWS_PER_CHUNK], start):
            numbers = [f"{value:.9g}" for value in row.tolist()]
            file = [str(files[place])] if files else []
            writer.writerow([*file, *([names[int(row.argmax())]] if names else []), *numbers])
        yield piece.getvalue()
        piece.seek(0)
        piece.truncate()
