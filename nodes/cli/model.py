"""The ``paramserver evaluate`` and ``paramserver predict`` commands."""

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
from nodes.data.images.folders import list_media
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
    Path, typer.Argument(metavar="MODEL", help="Run or checkpoint directory, or .safetensors file.")
]
Label = Annotated[
    str | None, typer.Option(help="Label column, by name or index. Default: as in the recipe.")
]
Header = Annotated[
    bool | None, typer.Option(help="Whether the CSV has a header row. Default: as in the recipe.")
]
Device = Annotated[str, typer.Option(help="auto, cpu, gpu, numpy, or a device index or name.")]
HostOrDevice = Annotated[
    str, typer.Option(help="numpy (float64), or auto, cpu, gpu, a device index or name (float32).")
]


def evaluate(
    model: ModelArgument,
    data: Annotated[
        Path | None,
        typer.Argument(
            metavar="DATA",
            help="Table, .npz file or image directory. Default: the recipe's test set.",
        ),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the metrics as JSON.")] = False,
    label: Label = None,
    header: Header = None,
    device: Device = "auto",
    data_root: Annotated[
        Path | None,
        typer.Option(envvar="PARAMSERVER_DATA", help="Dataset directory on this machine."),
    ] = None,
) -> None:
    """Evaluate a trained model on labeled data."""
    metrics = evaluate_model(
        _load("evaluate", model, data),
        data,
        label=label,
        header=header,
        device=device,
        data_root=data_root,
    )
    if json_:
        print(json.dumps(metrics, allow_nan=False), flush=True)
    else:
        print(format_report(metrics), flush=True)


def predict(
    model: ModelArgument,
    data: Annotated[
        Path,
        typer.Argument(
            metavar="DATA", help="Table (.csv, .jsonl, .parquet), .npz, .npy or images."
        ),
    ],
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Output file (.csv or .npy). Default: CSV on stdout."),
    ] = None,
    label: Label = None,
    header: Header = None,
    device: HostOrDevice = "numpy",
) -> None:
    """Predict classes with their probabilities, or regression targets."""
    if output is not None and output.suffix.lower() not in (".csv", ".npy"):
        raise UserError(f"--output {output}: must end in .csv or .npy")
    if output is not None and not output.absolute().parent.is_dir():
        raise UserError(f"--output {output}: directory {output.parent} does not exist")
    trained = _load("predict", model, data)
    x = read_features(data, *data_layout(trained, label, header))
    with open_forward(device, trained) as (forward, _):
        echo(f"predicting {pluralize(len(x), 'row')} of {data} with {trained!r}")
        outputs = trained.postprocess(trained.compute_outputs(x, forward))
    files = list_media(data)
    if output is None:
        at_terminal = sys.stdout is not None and sys.stdout.isatty()
        for text in _lines(trained, outputs, files):
            print(escape_controls(text) if at_terminal else text, end="")
        print(end="", flush=True)
    elif output.suffix.lower() == ".csv":
        write_atomic(output, "".join(_lines(trained, outputs, files)).encode())
    else:
        file = io.BytesIO()
        np.save(file, outputs)
        write_atomic(output, file.getvalue())


def _load(command: str, model: Path, data: Path | None) -> TrainedModel:
    """Call `load_run`, but suggest the correct command if MODEL and DATA are swapped."""
    if data is not None and model.exists() and _is_model(data) and not _is_model(model):
        right = shlex.join(["paramserver", command, str(data), str(model)])
        raise UserError(
            f"{model} is not a model, but {data} is: the model comes first, as in `{right}`"
        )
    return load_run(model)


def load_run(model: Path) -> TrainedModel:
    """Load a model from a run directory, a checkpoint directory or a model file.

    Raises:
        UserError: ``model`` names a recipe. The message suggests that recipe's latest run.
        ModelError: The model cannot be loaded.
    """
    name = recipe_name(model)
    if (name in bundled_recipes() and not model.exists()) or model.suffix.lower() in SUFFIXES:
        run = latest_run(name)
        hint = f"its latest run is {run}" if run else f"run `paramserver train {model}` first"
        raise UserError(f"{model} is a recipe, not a run directory: {hint}")
    return load(model)


def _is_model(path: Path) -> bool:
    return path.suffix == Path(MODEL_FILE).suffix or (path / MODEL_FILE).is_file()


def _lines(trained: TrainedModel, outputs: Floats, files: Sequence[str]) -> Iterator[str]:
    """Yield predictions as chunks of CSV, with a leading ``file`` column if ``files`` is not empty.

    Nine significant digits round-trip any float32.
    """
    buffer = io.StringIO()
    writer = csv.writer(buffer, lineterminator="\n")
    names = trained.class_names
    if names:
        head = ["class", *(f"p_{name}" for name in names)]
    elif outputs.shape[1] == 1:
        head = ["y"]
    else:
        head = [f"y_{target}" for target in range(outputs.shape[1])]
    writer.writerow(["file", *head] if files else head)
    for start in range(0, len(outputs), ROWS_PER_CHUNK):
        for index, row in enumerate(outputs[start : start + ROWS_PER_CHUNK], start):
            numbers = [f"{value:.9g}" for value in row.tolist()]
            file = [str(files[index])] if files else []
            writer.writerow([*file, *([names[int(row.argmax())]] if names else []), *numbers])
        yield buffer.getvalue()
        buffer.seek(0)
        buffer.truncate()
