"""Finds the file to which a follow run fits its preprocessing, and prepares each file with that fit."""

from __future__ import annotations

import contextlib
import glob
import math
import shlex
import time
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from nodes.builtin.data.config import TABULAR_FORMATS, DataConfig, infer_source
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.following.commits import CommitWatcher
from nodes.builtin.data.following.config import FollowConfig
from nodes.builtin.data.following.file_log import FileLog
from nodes.builtin.data.following.folder import Folder
from nodes.builtin.data.following.unused import is_frequent, unused_columns, unused_values
from nodes.builtin.data.interface import InputOptions
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.preparation.writer import BlockWriter
from nodes.builtin.data.readers.tabular.parts import BadRows
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.readers.text_files import open_text
from nodes.builtin.data.remote.mirror import local_path
from nodes.builtin.data.schema import TabularSchema
from nodes.builtin.data.sources import resolve_paths
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.model_inputs import read_as_trained, reading_as_trained
from nodes.builtin.data.tabular.opening import open_files
from nodes.builtin.data.tabular.selection import match_weights
from nodes.errors import DataError
from paramserver.base import Doubles, echo, open_file, replace_in_echo
from paramserver.checkpoint import ObjectUrl


def watch(config: DataConfig, follow: FollowConfig, log: FileLog | None = None) -> CommitWatcher:
    """Start to watch `data.path`.

    Raises:
        DataError: It is neither a folder nor a prefix in an object store.
    """
    path = resolve_paths(config).path
    assert path is not None  # checked by `Recipe`
    is_folder = not glob.has_magic(path.key) if isinstance(path, ObjectUrl) else path.is_dir()
    if not is_folder:
        raise DataError(
            f"{path}: --follow needs an existing folder, or a prefix in an object store"
        )
    return CommitWatcher(Folder(path), follow, log)


def wait_for_first_file(watcher: CommitWatcher) -> tuple[str, str]:
    """Return the name and the format of the first finished file that has rows.

    Only this file decides the preprocessing, so that the model does not depend on how many files were
    there when the run started. Like the run itself, the wait ends only when the user stops it.
    """
    root = watcher.folder.location
    announced = False
    settled_at = time.monotonic() + watcher.config.settle + watcher.config.poll
    empty = set()
    while True:
        for name, stamp in watcher.finished().items():
            if (name, stamp) in empty or not stamp.size or watcher.is_lost(name):
                continue
            with local_path(root / name) as path:
                kind, lines = sniff(path)
            if lines > (1 if kind == "csv" else 0):
                return name, kind
            empty.add((name, stamp))
        if not announced and (not watcher.files or time.monotonic() > settled_at):
            echo(f"{root}: waiting for the first finished file")
            announced = True
        time.sleep(watcher.config.poll)


def sniff(path: Path) -> tuple[str, int]:
    """Return a file's format, and its number of rows or lines, counted up to 2.

    The content decides if the suffix does not, as for Flink's parts. A damaged file is said to have
    2 lines, so that its reader gets to report it.
    """
    kind: str = "csv"
    count = 2
    with contextlib.suppress(OSError, DataError, pa.ArrowException), open_file(path) as file:
        if file.read(4) == b"PAR1":
            kind = "parquet"
            count = min(pq.read_metadata(file).num_rows, count)
        else:
            with open_text(path, "latin-1") as chunks:
                lines = (line.strip() for chunk in chunks for line in chunk.split("\n"))
                head = list(islice(filter(None, lines), count))
            count = len(head)
            if head and head[0].startswith("{"):
                kind = "jsonl"
    by_suffix = infer_source(path)
    if by_suffix is not None and by_suffix in TABULAR_FORMATS:
        kind = by_suffix
    return kind, count


def file_path(root: Path, name: str) -> Path:
    """Return the path with which to read the file ``name`` in the followed folder ``root``.

    For a file in a partition folder such as day=1, it is a glob pattern, which makes the reader add
    the partition as a column. The pattern, such as ``day[=]1/a.csv``, matches no other file.
    """
    if "=" not in str(Path(name).parent):
        return root / name
    return root / glob.escape(name).replace("=", "[=]", 1)


def echo_plain_paths() -> contextlib.AbstractContextManager[object]:
    """Make messages show a `file_path` such as ``day[=]1/a.csv`` as ``day=1/a.csv``."""
    return replace_in_echo("[=]", "=")


class PreparedFile(NamedTuple):
    """The training rows of a file, and what was lost on the way.

    Attributes:
        dataset: The rows.
        skipped_rows: The number of malformed or invalid rows that were left out.
        unused: A message for each column of which the model loses much, and under "" for whole rows.
        counts: The unusual values, which have not been printed.
    """

    dataset: Dataset
    skipped_rows: int
    unused: dict[str, str]
    counts: ValueCounts


def prepare_file(
    copies: Path,
    root: Path,
    name: str,
    config: DataConfig,
    fitted: Dataset,
    max_bad_fraction: float,
    run: Path,
) -> PreparedFile:
    """Preprocess all rows of a file, and write them to the data cache as training rows.

    Args:
        copies: A private directory that holds a copy of the file under its ``name``.
        root: The followed folder, which messages show instead.
        name: The file's path in both.
        config: The recipe's `data` section.
        fitted: The data of the first fit, whose preprocessing and classes never change.
        max_bad_fraction: The largest part of the rows that may be skipped.
        run: The run's output, for messages.

    Raises:
        DataError: The content is invalid, or does not match ``fitted``.
        NotReady: The cache cannot be written.
    """
    schema = fitted.schema
    known = schema.tabular
    path = file_path(copies, name)
    shown = str(root / name)
    assert known is not None
    scratch = copies / ".scratch"
    bad = BadRows()
    counts = ValueCounts(quiet=True)
    options = replace(reading_as_trained(known, config), scratch=scratch, bad_rows=bad)
    try:
        scratch.mkdir()
        with replace_in_echo(str(path), shown), replace_in_echo(str(copies), str(root)):
            source = open_files(path, options, kind=config.kind, sql=config.sql)
            if known.sample_weight is not None and match_weights(source, known) is None:
                raise DataError(f"{shown}: has no column {known.sample_weight!r} of sample weights")
            unused = unused_columns(source, name, known, config)
            if config.kind == "jsonl" and config.sql is None:
                unused |= _add_absent_keys(source, known)
            labeled = InputOptions(
                config, labeled=True, counts=counts, label_range=label_range(fitted)
            )
            with (
                read_as_trained(source, schema, labeled, ImagePaths(root / name)) as inputs,
                BlockWriter(shown, config, schema) as writer,
            ):
                for x, y in inputs.batches:
                    assert y is not None
                    writer.add("train", x, y)
                rows = inputs.rows + bad.malformed
                skipped = bad.invalid + bad.malformed
                example = bad.example.removeprefix(f"{copies / name}: ")
                problem = f"{skipped:,} of {rows:,} rows are bad, such as {example}"
                if skipped > math.ceil(max_bad_fraction * rows):
                    raise DataError(
                        f"{shown}: {problem}; follow.max_bad_fraction allows {max_bad_fraction:g}"
                    )
                if is_frequent(skipped, rows):
                    unused[""] = problem + _class_advice(bad, run)
                unused |= unused_values(counts, rows)
                return PreparedFile(writer.finish(), skipped, unused, counts)
    except DataError as error:
        message = str(error).replace(str(path), shown).replace(str(copies), str(root))
        raise DataError(message + _class_advice(bad, run)) from None


def _class_advice(bad: BadRows, run: Path) -> str:
    """Return the end of a message about bad rows: how to learn their class, if it is new."""
    if not bad.has_unknown_class:
        return ""
    weights = shlex.quote(f"model.weights={run}")
    return (
        ": to add a class, stop the run, put this file and the later ones into a new FOLDER, and run "
        f"`paramserver train FOLDER --follow --set {weights}`"
    )


def label_range(fitted: Dataset) -> Doubles | None:
    """Return the lowest and the highest labels [2, targets] of a regression, in their own units."""
    if fitted.task != "regression":
        return None
    bounds = np.array([fitted.manifest.targets.minimum, fitted.manifest.targets.maximum])
    scale = fitted.schema.target
    return bounds if scale is None else scale.inverse(bounds)


def _add_absent_keys(source: TabularData, known: TabularSchema) -> dict[str, str]:
    """Make missing values of the features that no JSON object has, since Spark writes no null fields.

    Returns:
        A message for each such column, because it may as well have been renamed.
    """
    absent = [column for column in known.columns if column not in source.names]
    if len(absent) == len(known.columns):
        return {}  # it is other data, which reading refuses
    source.add_empty_columns(absent)
    return {column: f"no row has column {column!r}" for column in absent}
