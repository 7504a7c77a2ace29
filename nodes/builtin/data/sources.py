"""Opens data of every kind: to train on it, and to apply a trained model to it.

This module is the only place that chooses between the kinds. A new kind implements
`interface.Source`, and gets a line in `open_source`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sized
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from nodes.builtin.data.arrays.npz import check_weights
from nodes.builtin.data.arrays.saving import write_arrays, write_minibatches
from nodes.builtin.data.arrays.source import ArraySource
from nodes.builtin.data.config import (
    SOURCE_KEYS,
    TABULAR_FORMATS,
    DataConfig,
    SourceFormat,
    infer_source,
)
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.images.folders import list_media
from nodes.builtin.data.images.source import ImageSource
from nodes.builtin.data.interface import InputOptions, ModelInputs, Preparation, Source
from nodes.builtin.data.paths import exists, pattern_root
from nodes.builtin.data.preparation.caching import identify_files, load_prepared
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.in_memory import (
    is_batched,
    is_frame,
    is_pair,
    is_sparse_matrix,
    is_stream,
    peek,
    to_array,
)
from nodes.builtin.data.remote.mirror import Mirror, local_path, local_sources
from nodes.builtin.data.schema import LATEST_READING, Reading, Schema
from nodes.builtin.data.text.source import TextSource
from nodes.errors import DataError
from nodes.run import ARRAYS_FILE, FRAME_FILES
from paramserver.checkpoint import ObjectUrl
from paramserver.config import expand_path


def open_source(data: Any, kind: str) -> Source:
    """Return the source for some data, without reading it yet.

    Args:
        data: A local path, data in memory, or None for a built-in dataset.
        kind: Its format, as in `data.source`.
    """
    if kind in TABULAR_FORMATS:
        from nodes.builtin.data.tabular.source import TabularSource  # slow to import

        return TabularSource(data)
    if kind == "images":
        return ImageSource(data)
    return TextSource(data) if kind == "text" else ArraySource(data)


@contextlib.contextmanager
def read_for_model(data: Any, schema: Schema, options: InputOptions) -> Iterator[ModelInputs]:
    """Open data for prediction or evaluation. Tabular data and images need bounded memory.

    Args:
        data: A path or a URL, a data frame or a dict of columns. For prediction, it may also be an
            array or a list of rows. For evaluation, it may also be ``(x, y)``.
        schema: The model's schema.
        options: How to read the data.

    Raises:
        DataError: The data is missing or invalid, or does not match the model.
    """
    with contextlib.ExitStack() as stack:
        if isinstance(data, str | Path):
            try:
                data = expand_path(data)
            except ValueError as error:
                raise DataError(str(error)) from None
            data = stack.enter_context(local_path(data))
        elif options.labeled and not (is_frame(data) or is_pair(data)):
            raise DataError(
                f"data: expected a file, a data frame or arrays (x, y), not {type(data).__name__}"
            )
        kind = _input_format(data, schema, options)
        if options.sql is not None and kind not in TABULAR_FORMATS:
            raise DataError("--sql applies only to tabular data")
        if options.keep != () and kind not in TABULAR_FORMATS:
            raise DataError("--keep applies only to tabular data")
        yield stack.enter_context(open_source(data, kind).read(schema, options))


def _input_format(data: Any, schema: Schema, options: InputOptions) -> SourceFormat:
    """Return the format that makes `open_source` choose the right source for a model's input.

    The choice depends on the model's training data and on the file's suffix. "csv" stands for every
    tabular format.
    """
    if schema.tabular is not None:
        return "csv"
    if not isinstance(data, Path):
        first = data[0] if isinstance(data, list | tuple) and data else data
        if options.named_inputs and is_frame(first):  # also a list of dicts, or a pair (x, y)
            return "csv"
        return "csv" if is_frame(data) and (options.labeled or options.sql is not None) else "npz"
    if schema.positions > 1:
        return "text"
    if data.suffix.lower() in (".npz", ".npy"):
        return "npz"
    if infer_source(data) in TABULAR_FORMATS:
        return "csv"
    return "images" if list_media(data) else "mnist"


def save_in_memory(data: Any, directory: Path, sample_weight: object = None) -> dict[str, object]:
    """Write training data that is in memory to files, so that its run can be resumed and evaluated.

    Training then opens those files like any others.

    Args:
        data: Any kind of `InMemoryData`. An iterable is read once.
        directory: The run's directory.
        sample_weight: An array with the weight of each row of ``x``, if ``data`` is ``(x, y, ...)``.

    Returns:
        The recipe values that load the files, by dotted key.

    Raises:
        DataError: The data is of no supported kind, or is inconsistent.
        UserError: A file already exists.
        NotReady: The disk is full, or the directory is not writable.
    """
    weights = None
    if sample_weight is not None:
        if not isinstance(data, list | tuple) or len(data) not in (2, 4) or is_batched(data):
            raise DataError("sample_weight: an array needs data=(x, y): otherwise name a column")
        rows = len(data[1]) if isinstance(data[1], Sized) else 0
        weights = check_weights("sample_weight", to_array(sample_weight, "sample_weight"), rows)
    if is_batched(data):
        pairs, data = peek(data)
        if pairs:
            return write_minibatches(data, directory / ARRAYS_FILE)
    x = data[0] if isinstance(data, list | tuple) and len(data) in (2, 4) else None
    if is_stream(data) or is_frame(data) or is_frame(x) or is_sparse_matrix(x):
        from nodes.builtin.data.tabular.in_memory import write_frames  # slow to import

        return write_frames(data, [directory / name for name in FRAME_FILES], weights)
    return write_arrays(data, directory / ARRAYS_FILE, weights)


def load_dataset(
    config: DataConfig,
    base: Pretrained | None = None,
    *,
    choose_sparse: bool = False,
    reading: Reading = LATEST_READING,
) -> Dataset:
    """Return a dataset from the cache, or else read, validate, split and preprocess it.

    Args:
        config: A recipe's `data` section.
        base: The model to fine-tune, whose preprocessing, classes and target scale the data inherits.
        choose_sparse: True to ignore `data.sparse`, and decide from the data whether the model is
            sparse. `Schema.ids` is set if it is.
        reading: The version of the rules for tabular data. A stored run passes its own.

    Returns:
        The dataset. Its rows are read from the cache on demand.

    Raises:
        DataError: The data is missing or invalid. The message names the file and the line or row.
        NotReady: The format needs an optional package that is not installed, or the cache cannot
            be written.
    """
    config = resolve_paths(config)
    inherited = None
    if base is not None:
        inherited = [TypeAdapter(Schema).dump_json(base.schema).decode(), base.keys, base.inputs]
    preparation = Preparation(base, choose_sparse, set(), reading)

    def identify() -> object:
        files = _identify(config)
        return None if files is None else [files, inherited, reading]

    def prepare() -> Dataset:
        with local_sources(config) as local:
            return open_source(local.path, local.kind).prepare(local, preparation)

    return load_prepared(
        config,
        identify,
        prepare,
        preparation.directories,
        choose_sparse=choose_sparse,
    )


def _identify(config: DataConfig) -> object:
    """Return a value that changes whenever the training data's files change, for use in a cache key."""
    urls = [path for path in config.paths if isinstance(path, ObjectUrl)]
    if urls and config.sql is None:  # ETags need no download, but a query may name further files
        files = identify_files(path for path in config.paths if not isinstance(path, ObjectUrl))
        if files is None:
            return None
        return [files, *(Mirror(url).identity for url in urls)]
    with local_sources(config) as local:
        return open_source(local.path, local.kind).identify(local)


def resolve_paths(config: DataConfig) -> DataConfig:
    """Return ``config`` with paths that exist only under `data.root` resolved against it.

    Raises:
        DataError: A path is not under `data.root`, and its parent directory does not exist. Other
            missing files are left for the reader to report.
    """
    resolved = {}
    for key in SOURCE_KEYS:
        path = getattr(config, key)
        if path is None or isinstance(path, ObjectUrl) or exists(path):
            continue
        if config.root is not None and exists(config.root / path):
            resolved[key] = config.root / path
        elif not pattern_root(path.parent).exists():
            raise DataError(_not_found_message(path, config.root))
    return config.model_copy(update=resolved)


def _not_found_message(path: Path, root: Path | None) -> str:
    """Return the error message for a missing file, listing the directories searched."""
    cwd = Path.cwd()
    if not path.is_relative_to(cwd):
        return f"{path}: no such file"
    name = path.relative_to(cwd)
    if root is not None:
        return f"{name}: no such file in the current directory or in {root}"
    return (
        f"{name}: no such file: set PARAMSERVER_DATA to the directory that contains {name.parent}/"
    )
