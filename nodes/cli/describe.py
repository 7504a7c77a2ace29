"""The commands that describe data and models: ``paramserver analyze`` and ``summary``."""

from __future__ import annotations

import json
import shutil
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from nodes.builtin import (
    ASCII_BLOCKS,
    BLOCKS,
    MODEL_FILE,
    TABULAR_FORMATS,
    Model,
    Pretraining,
    Schema,
    analyze_dataset,
    format_analysis,
    is_data_path,
    load,
    load_dataset,
    load_recipe,
    local_sources,
    read_pretrained,
    resolve_paths,
    summarize,
)
from nodes.cli import options
from nodes.run import parse_path
from paramserver.base import format_columns, pluralize, suppress_echo
from paramserver.checkpoint import MappedRows
from paramserver.cli import Json, Sets

HEADER = ("layer", "type", "inputs", "output", "parameters")


def summary(
    model: Annotated[
        str, typer.Argument(metavar="RECIPE|FILE|RUN", help="Recipe, data file or trained model.")
    ],
    data: options.Data = None,
    label: options.Label = None,
    set_: Sets = None,
    json_: Json = False,
) -> None:
    """Show a model's layers with their shapes and parameter counts, and its preprocessing.

    Examples:
        paramserver summary lenet
    """
    network, schema, tables = _load_model(model, set_, options.data_flags(data, label))
    rows = summarize(network, tables)
    if json_:
        print(json.dumps(rows), flush=True)
        return
    if schema.tabular is not None:
        from nodes.builtin import load_pipeline  # slow to import

        print("\n".join(load_pipeline(schema.tabular).describe()), end="\n\n")
    table = [HEADER]
    for row in rows:
        inputs = ", ".join(f"{name} {_shape(shape)}" for name, shape in row.inputs)
        count = f"{row.parameters:,}" if row.parameters else ""
        if row.row_width is not None:
            inputs = "ids"
            size = "a row per id" if row.rows is None else pluralize(row.rows, "row")
            count = " + ".join(filter(None, (f"{size} of {row.row_width:,}", count)))
        frozen = " (frozen)" if row.frozen else ""
        table.append((row.name, row.type, inputs, _shape(row.output), count + frozen))
    extras = sum(one.size for one in network.extras if not one.state)
    if extras:
        table.append(("pretraining", "", "", "", f"{extras:,}"))
    print("\n".join(format_columns(table)))
    total = f"{network.size - network.state:,} trainable parameters"
    if tables:
        rows_text = pluralize(sum(map(len, tables.values())), "row")
        weights = sum(len(table) * table.dim for table in tables.values())
        total += f", and {rows_text} with {pluralize(weights, 'weight')}"
    elif network.sparse_tables:
        total += ", and a row for each id"
    print(total, flush=True)


def _load_model(
    model: str, sets: list[str] | None, flags: dict[str, object]
) -> tuple[Model, Schema, dict[str, MappedRows]]:
    path = Path(model)
    if path.suffix == Path(MODEL_FILE).suffix or (path / MODEL_FILE).is_file():
        trained = load(path)
        return trained.model, trained.schema, trained.rows
    with suppress_echo():
        recipe = load_recipe(model, sets=sets or (), flags=flags).config
        dataset = load_dataset(recipe.data, read_pretrained(recipe.model.weights))
        return Pretraining(recipe.model, recipe.pretrain, dataset).model, dataset.schema, {}


def _shape(shape: tuple[int, ...]) -> str:
    return "x".join(map(str, shape))


def analyze(
    data: Annotated[
        str,
        typer.Argument(metavar="DATA", help="Tabular file, image directory, .npz file or recipe."),
    ],
    label: options.Label = None,
    json_: Json = False,
    set_: Sets = None,
) -> None:
    """Show column types, missing values, distributions, class balance, IDs and label leaks.

    Examples:
        paramserver analyze mine.csv --label price
    """
    flags = options.data_flags(None, label)
    config = load_recipe(data, sets=set_ or (), flags=flags, data_only=True).config.data
    if config.kind in TABULAR_FORMATS:
        from nodes.builtin import analyze_tabular  # slow to import

        with local_sources(resolve_paths(config)) as local:
            choose = is_data_path(parse_path(data)) and "sparse" not in config.model_fields_set
            analysis = analyze_tabular(local, choose_sparse=choose)
        analysis.data = str(config.path).removeprefix(f"{Path.cwd()}/")
    else:
        analysis = analyze_dataset(load_dataset(config))
    if json_:
        print(json.dumps(asdict(analysis), allow_nan=False), flush=True)
        return
    unicode = (getattr(sys.stdout, "encoding", None) or "").lower().startswith("utf")
    width = max(shutil.get_terminal_size((120, 24)).columns, 60)
    print(format_analysis(analysis, width, BLOCKS if unicode else ASCII_BLOCKS), flush=True)
