"""Finds the file to which a follow run fits its preprocessing, and prepares each file with that fit."""

from __future__ import annotations

import glob
import time
from dataclasses import replace
from pathlib import Path

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.following.config import FollowConfig
from nodes.builtin.data.following.folder import Folder, Watcher
from nodes.builtin.data.interface import InputOptions
from nodes.builtin.data.preparation.writer import BlockWriter
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.sources import resolve_paths
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.model_inputs import read_as_trained, reading_as_trained
from nodes.builtin.data.tabular.opening import open_files
from nodes.builtin.data.tabular.selection import match_weights
from nodes.errors import DataError
from paramserver.base import echo, replace_in_echo
from paramserver.checkpoint import ObjectUrl


def watch(config: DataConfig, follow: FollowConfig) -> Watcher:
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
    return Watcher(Folder(path), follow)


def wait_for_first_file(watcher: Watcher) -> str:
    """Return the name of the first finished file that is not empty.

    Only this file decides the preprocessing, so that the model does not depend on how many files were
    there when the run started. Like the run itself, the wait ends only when the user stops it.
    """
    root, announced = watcher.folder.location, False
    settled_at = time.monotonic() + watcher.config.settle + watcher.config.poll
    while True:
        for name, stamp in watcher.finished().items():
            if stamp.size:
                return name
        if not announced and (not watcher.files or time.monotonic() > settled_at):
            echo(f"{root}: waiting for the first finished file")
            announced = True
        time.sleep(watcher.config.poll)


def file_path(root: Path, name: str) -> Path:
    """Return the path with which to read the file ``name`` in the followed folder ``root``.

    For a file in a partition folder such as day=1, it is a glob pattern, which makes the reader add
    the partition as a column.
    """
    return root / "**" / glob.escape(name) if "=" in str(Path(name).parent) else root / name


def prepare_file(
    copies: Path, root: Path, name: str, config: DataConfig, schema: Schema
) -> Dataset:
    """Preprocess all rows of a file, and write them to the data cache as training rows.

    Args:
        copies: A private directory that holds a copy of the file under its ``name``.
        root: The followed folder, which messages show instead.
        name: The file's path in both.
        config: The recipe's `data` section.
        schema: The fitted preprocessing and the classes, neither of which changes.

    Raises:
        DataError: The content is invalid, or does not match ``schema``.
        NotReady: The cache cannot be written.
    """
    known, path, shown = schema.tabular, file_path(copies, name), str(root / name)
    assert known is not None
    scratch = copies / ".scratch"
    options = replace(reading_as_trained(known, config), scratch=scratch)
    try:
        scratch.mkdir()
        with replace_in_echo(str(path), shown), replace_in_echo(str(copies), str(root)):
            source = open_files(path, options, kind=config.kind, sql=config.sql)
            if known.sample_weight is not None and match_weights(source, known) is None:
                raise DataError(f"{shown}: has no column {known.sample_weight!r} of sample weights")
            labeled = InputOptions(config, labeled=True)
            with (
                read_as_trained(source, schema, labeled, ImagePaths(root / name)) as inputs,
                BlockWriter(shown, config, schema) as writer,
            ):
                for x, y in inputs.chunks:
                    assert y is not None
                    writer.add("train", x, y)
                return writer.finish()
    except DataError as error:
        raise DataError(
            str(error).replace(str(path), shown).replace(str(copies), str(root))
        ) from None
