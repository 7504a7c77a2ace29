"""The commands that run a trained model: ``evaluate``, ``predict``, ``generate`` and ``serve``."""

from __future__ import annotations

import io
import json
import os
import re
import shlex
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
import typer

import nodes.builtin
import paramserver.training
from nodes.builtin import (
    MODEL_FILE,
    TrainedModel,
    evaluate_model,
    load,
    local_path,
    open_forward,
    open_inputs,
    parse_labels,
)
from nodes.builtin import generate as generate_text
from nodes.cli.prediction_file import require_replaceable, write_predictions
from nodes.run import parse_path
from paramserver.base import (
    PRIVATE,
    echo,
    escape_controls,
    escape_formula,
    format_csv_row,
    pluralize,
    run_loop,
)
from paramserver.checkpoint import ObjectUrl
from paramserver.cli import Json, Signals, importing
from paramserver.config import is_loopback, split_address
from paramserver.errors import UserError
from paramserver.monitor import with_row_progress

ModelArgument = Annotated[
    Path,
    typer.Argument(metavar="MODEL", help="Run or .safetensors file: a path or URL."),
]
Label = Annotated[
    list[str] | None,
    typer.Option(help="Label column, by name or index; repeat for several. Default: as trained."),
]
Header = Annotated[
    bool | None, typer.Option(help="Whether the CSV has a header row. Default: as in the recipe.")
]
Decimal = Annotated[
    Literal[".", ","] | None,
    typer.Option(help="Decimal separator of a CSV whose numbers, such as 7.922, do not show it."),
]
Sql = Annotated[
    str | None, typer.Option(help="Query that derives the model's columns from `data`.")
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
            help="Tabular file, .npz file or image directory. Default: the recipe's test set.",
        ),
    ] = None,
    json_: Json = False,
    label: Label = None,
    header: Header = None,
    decimal: Decimal = None,
    sql: Sql = None,
    device: Device = "auto",
    data_root: Annotated[
        Path | None,
        typer.Option(envvar="PARAMSERVER_DATA", help="Dataset directory on this machine."),
    ] = None,
) -> None:
    """Evaluate a trained model on labeled data.

    Examples:
        paramserver evaluate runs/NAME new.csv
    """
    data = parse_path(data) if data is not None else None
    metrics = evaluate_model(
        _load("evaluate", model, data),
        data,
        label=label,
        header=header,
        decimal=decimal,
        sql=sql,
        device=device,
        data_root=data_root,
    )
    print(
        json.dumps(metrics, allow_nan=False) if json_ else nodes.builtin.format_report(metrics),
        flush=True,
    )


def predict(
    model: ModelArgument,
    data: Annotated[
        Path,
        typer.Argument(metavar="DATA", help=".csv, .jsonl, .parquet, .npz, .npy or images."),
    ],
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Output file (.csv or .npy). Default: CSV on stdout."),
    ] = None,
    label: Label = None,
    header: Header = None,
    decimal: Decimal = None,
    sql: Sql = None,
    device: HostOrDevice = "numpy",
    keep: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN", help="Copy a column, such as a key, to the CSV. Repeatable."
        ),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Replace an output file that holds no predictions.")
    ] = False,
) -> None:
    """Predict classes with their probabilities, or regression targets.

    Examples:
        paramserver predict runs/NAME new.csv -o predictions.csv
        paramserver predict runs/NAME orders/ --keep order_id
    """
    if output is not None and output.suffix.lower() not in (".csv", ".npy"):
        raise UserError(f"--output {output}: must end in .csv or .npy")
    if output is not None and not output.absolute().parent.is_dir():
        raise UserError(f"--output {output}: directory {output.parent} does not exist")
    if keep and output is not None and output.suffix.lower() == ".npy":
        raise UserError("--keep needs CSV output, because an .npy file holds only numbers")
    data = parse_path(data)
    if output is not None and output.exists() and os.path.exists(data) and output.samefile(data):
        raise UserError(f"--output {output}: would overwrite the data: choose another name")
    trained = _load("predict", model, data)
    trained.require_one_prediction_per_row()
    if output is not None and not force:
        is_telling = trained.class_names and not trained.schema.target_names
        require_replaceable(output, _format_header(_columns(trained)) if is_telling else None)
    options = replace(trained.input_options(label, header, sql), decimal=decimal)
    if keep:
        options = replace(options, keep=parse_labels(keep))
    with (
        local_path(data) as local,
        open_inputs(local, trained.schema, options) as inputs,
        open_forward(device, trained) as (forward, _),
    ):
        echo(f"predicting {pluralize(inputs.rows, 'row')} of {data} with {trained!r}")
        outputs = (trained.postprocess(rows) for rows, _ in trained.run_batches(inputs, forward))
        batches = with_row_progress(outputs, inputs.rows, len)
        if inputs.files:
            files = ([name.replace(str(local), str(data), 1)] for name in inputs.files)
            lines = _lines(trained, batches, ["file"], files)
        else:
            lines = _lines(trained, batches, keep or [], iter(inputs.kept))
        if output is None:
            at_terminal = sys.stdout is not None and sys.stdout.isatty()
            for text in lines:
                print(escape_controls(text) if at_terminal else text, end="")
            print(end="", flush=True)
        elif output.suffix.lower() == ".csv":
            # Kept columns are a copy of the data, so they get no further readers, as with `cp`.
            mode = PRIVATE | (local.stat().st_mode if keep and local.exists() else 0o666) & 0o666
            write_predictions(output, map(str.encode, lines), mode)
        else:
            shape = (inputs.rows, trained.schema.outputs)
            layout = {"descr": trained.dtype.str, "fortran_order": False, "shape": shape}
            head = io.BytesIO()
            np.lib.format.write_array_header_1_0(head, layout)
            pieces = chain([head.getvalue()], (batch.tobytes() for batch in batches))
            write_predictions(output, pieces, 0o666)


def _load(command: str, model: Path, data: Path | None) -> TrainedModel:
    """Call `load_run`, but suggest the correct command if MODEL and DATA are swapped."""
    if data is not None and model.exists() and _is_model(data) and not _is_model(model):
        right = shlex.join(["paramserver", command, str(data), str(model)])
        raise UserError(
            f"{model} is not a model, but {data} is: the model comes first, as in `{right}`"
        )
    with importing():  # a model brings in the readers of its data
        return load_run(model)


def load_run(model: Path) -> TrainedModel:
    """Load a model from a run directory or a model file.

    Raises:
        UserError: ``model`` names a recipe. The message suggests that recipe's latest run.
        ModelError: The model cannot be loaded.
    """
    if isinstance(parse_path(model), ObjectUrl) or _is_model(model):
        return load(model)
    name = nodes.builtin.recipe_name(model)
    if (
        name in nodes.builtin.bundled_recipes() and not model.exists()
    ) or model.suffix.lower() in nodes.builtin.SUFFIXES:
        run = _latest_run(name)
        hint = f"its latest run is {run}" if run else f"run `paramserver train {model}` first"
        raise UserError(f"{model} is a recipe, not a run directory: {hint}")
    return load(model)


def _latest_run(recipe: str) -> Path | None:
    """Return the directory in ./runs with the recipe's newest model, or None."""
    generated = re.compile(rf"{re.escape(recipe)}-\d{{8}}-\d{{6}}-[0-9a-f]+")
    models = [
        run / MODEL_FILE
        for run in paramserver.training.RUNS.glob("*/")
        if generated.fullmatch(run.name)
    ]
    newest = max(filter(os.path.exists, models), key=os.path.getmtime, default=None)
    return newest.parent if newest is not None else None


def _is_model(path: Path) -> bool:
    return path.suffix == Path(MODEL_FILE).suffix or (path / MODEL_FILE).is_file()


def _lines(
    trained: TrainedModel,
    batches: Iterable[npt.NDArray[Any]],
    columns: Sequence[str],
    keys: Iterator[Sequence[object]],
) -> Iterator[str]:
    """Yield predictions as chunks of CSV, after any leading ``columns`` with each row's ``keys``.

    The numbers are exact: nine significant digits round-trip any float32. The classes of a multi-label
    prediction are a JSON list.
    """
    head = _columns(trained)
    if taken := set(columns).intersection(head):
        raise UserError(f"--keep {min(taken)}: the output has such a column: rename it with --sql")
    lines = [_format_header([*columns, *head])]
    names = trained.class_names
    digits = ".9g" if trained.dtype == np.float32 else ""
    for batch in batches:
        for row in batch.tolist():
            cells = list(next(keys)) if columns else []
            if names:
                found = trained.name_classes(row)
                cells.append(
                    found if isinstance(found, str) else json.dumps(found, ensure_ascii=False)
                )
            numbers = (f"{value:{digits}}" for value in row)
            lines.append(format_csv_row([*map(escape_formula, cells), *numbers]))
        yield "".join(lines)
        lines.clear()


def _columns(trained: TrainedModel) -> list[str]:
    """Return the names of the columns of a model's predictions."""
    schema = trained.schema
    if schema.target_names:
        return list(schema.target_names)
    if trained.class_names:
        first = "classes" if schema.task == "multilabel" else "class"
        return [first, *(f"p_{name}" for name in trained.class_names)]
    return ["y"] if schema.outputs == 1 else [f"y_{target}" for target in range(schema.outputs)]


def _format_header(columns: Iterable[str]) -> str:
    return format_csv_row(map(escape_formula, columns))


def generate(
    model: ModelArgument,
    prompt: Annotated[str, typer.Option(help="Text to continue.")] = "\n",
    length: Annotated[int, typer.Option(min=1, help="Number of characters to generate.")] = 500,
    temperature: Annotated[
        float, typer.Option(min=0, max=100, help="Sampling temperature; 0 is greedy decoding.")
    ] = 0.8,
    seed: Annotated[int, typer.Option(min=0, help="Random seed for sampling.")] = 0,
    device: Device = "auto",
    json_: Json = False,
) -> None:
    """Generate text with a trained character-level language model.

    Examples:
        paramserver generate runs/NAME --prompt "To be"
    """
    trained = load_run(model)
    with open_forward(device, trained) as (forward, _):
        text = generate_text(
            trained, prompt, length, temperature=temperature, seed=seed, forward=forward
        )
        if json_:
            print(json.dumps({"prompt": prompt, "text": "".join(text)}))
            return
        print(prompt, end="")
        at_terminal = sys.stdout is not None and sys.stdout.isatty()
        for character in text:
            print(escape_controls(character) if at_terminal else character, end="")
            sys.stdout.flush()
    print()


def serve(
    model: ModelArgument,
    listen: Annotated[
        str,
        typer.Option(metavar="[HOST:]PORT", help="Address to listen on. Default host: loopback."),
    ] = "8000",
    device: HostOrDevice = "numpy",
) -> None:
    """Serve a model's predictions over HTTP, until Ctrl-C or SIGTERM.

    Examples:
        paramserver serve runs/NAME
        paramserver serve runs/NAME --listen 0.0.0.0:8000
    """
    import asyncio  # slow to import

    from nodes.builtin import PredictionService, Predictor  # slow to import

    try:
        host, port = split_address(f"127.0.0.1:{listen}" if listen.isdecimal() else listen)
    except ValueError as error:
        raise UserError(f"--listen {listen}: {error}") from None

    async def run(service: PredictionService, what: str) -> Signals:
        stop = asyncio.Event()
        signals = Signals(lambda _: stop.set())
        signals.install()
        async with service.listening(host, port) as address:
            echo(f"serving {what}: POST JSON rows to http://{address}/predict")
            if not is_loopback(host):
                echo("warning: anyone who reaches this port can use the model; there is no TLS")
            await stop.wait()
        return signals

    trained = load_run(model)
    with open_forward(device, trained) as (forward, _):
        signals = run_loop(run(PredictionService(Predictor(trained, forward)), repr(trained)))
    signals.reraise()
