"""The command ``paramserver analyze``: what data holds, and what training would do with it."""

from __future__ import annotations

import json
import shutil
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from nodes.builtin.data import load_dataset
from nodes.builtin.data.analysis.dataset import analyze_dataset
from nodes.builtin.data.analysis.text import ASCII_BLOCKS, BLOCKS, format_analysis
from nodes.builtin.data.config import TABULAR_FORMATS, parse_column
from nodes.builtin.data.remote.mirror import local_sources
from nodes.builtin.data.sources import resolve_paths
from nodes.builtin.recipe.loading import is_data_path, load_recipe
from nodes.run.locations import parse_path
from paramserver.cli.options import Sets


def analyze(
    data: Annotated[
        str,
        typer.Argument(metavar="DATA", help="Tabular file, image directory, .npz file or recipe."),
    ],
    label: Annotated[
        str | None, typer.Option(help="Label column, by name or index. Default: the last.")
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print the analysis as JSON.")] = False,
    set_: Sets = None,
) -> None:
    """Show column types, missing values, distributions, class balance, IDs and label leaks."""
    flags = {"data.label": parse_column(label) if label is not None else None}
    config = load_recipe(data, sets=set_ or (), flags=flags, data_only=True).config.data
    if config.kind in TABULAR_FORMATS:
        from nodes.builtin.data.analysis.tabular import analyze_tabular  # slow to import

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
