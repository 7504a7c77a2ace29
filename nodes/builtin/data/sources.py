"""Loads the dataset that a `DataConfig` describes, including the bundled datasets."""

from __future__ import annotations

import gzip
import io
from collections.abc import Callable, Mapping
from dataclasses import asdict
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path

import numpy as np

from nodes.builtin.data.config import SOURCE_KEYS, TABULAR_FORMATS, DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.images.load import load_images
from nodes.builtin.data.paths import exists, pattern_root
from nodes.builtin.data.preparation.assemble import Examples, assemble
from nodes.builtin.data.preparation.caching import identify_files, load_prepared
from nodes.builtin.data.readers.idx import find_images_file, find_labels_file
from nodes.builtin.data.readers.mnist import find_mnist, load_mnist
from nodes.builtin.data.readers.npz import load_npz
from nodes.builtin.data.remote.mirror import Mirror, local_sources
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.text.reader import load_text
from nodes.builtin.data.text.shakespeare import find_shakespeare
from nodes.errors import DataError
from paramserver.checkpoint.storage.urls import ObjectUrl

DIGITS_SCALE = 1.0 / 16.0


def load_dataset(
    config: DataConfig, base: Schema | None = None, *, choose_sparse: bool = False
) -> Dataset:
    """Return a dataset from the cache, or else read, validate, split and preprocess it.

    Args:
        config: A recipe's `data` section.
        base: The schema of a model to fine-tune. A table keeps its preprocessing and its classes.
        choose_sparse: Let a table's content decide instead of `data.sparse`; `Schema.ids` tells how.

    Returns:
        The dataset. Its rows are read from the cache on demand.

    Raises:
        DataError: The data is missing or invalid. The message names the file and the line or row.
        NotReady: The format needs an optional package that is not installed, or the cache cannot
            be written.
    """
    config = resolve_paths(config)
    inherited: object = None
    if base is not None and base.tabular is not None and config.kind in TABULAR_FORMATS:
        inherited = [asdict(base.tabular), base.labels]
    base, directories = base if inherited else None, set[str]()
    return load_prepared(
        config,
        lambda: (files := _identify(config)) and [files, inherited],
        lambda: _prepare(config, base, directories, choose_sparse),
        directories,
        choose_sparse=choose_sparse,
    )


def _prepare(
    config: DataConfig, base: Schema | None, directories: set[str], choose_sparse: bool
) -> Dataset:
    with local_sources(config) as local:
        if local.kind not in TABULAR_FORMATS:
            return _LOADERS[local.kind](local)
        from nodes.builtin.data.tabular.training import prepare_tabular  # slow to import

        return prepare_tabular(local, base, directories, choose_sparse=choose_sparse)


def _identify(config: DataConfig) -> object:
    """Return the identity of the files that a loader reads; see `load_prepared`."""
    urls = {key: url for key in SOURCE_KEYS if isinstance(url := getattr(config, key), ObjectUrl)}
    if urls:
        return _identify_with_urls(config, urls)
    if config.kind in TABULAR_FORMATS:
        from nodes.builtin.data.tabular.training import identify_tabular  # slow to import

        return identify_tabular(config)
    path = config.path
    if config.kind == "mnist":
        path = find_mnist(config)
    elif config.kind == "text" and path is None:
        path = find_shakespeare(config.root)
    paths = [path, config.test_path, config.validation_path]
    if config.kind == "mnist" and config.validation_path is not None:
        paths.append(find_labels_file(find_images_file(config.validation_path)))
    return identify_files(path for path in paths if path is not None)


def _identify_with_urls(config: DataConfig, urls: Mapping[str, ObjectUrl]) -> object:
    """Identify objects by their ETags, so that a cached dataset needs no download."""
    if config.sql is not None:  # it may read further files, which only its table can list
        with local_sources(config) as local:
            return _identify(local)
    paths = (getattr(config, key) for key in SOURCE_KEYS if key not in urls)
    files = identify_files(path for path in paths if path is not None)
    return files and [files, *(Mirror(url).identity for url in urls.values())]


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


def _bundled(name: str) -> Traversable:
    """Return a data file that is shipped with the package."""
    return resources.files("nodes.builtin.data") / "bundled" / name


def _load_digits(config: DataConfig) -> Dataset:
    """Load the 1,797 8x8 images of handwritten digits (UCI; Alpaydin and Kaynak 1998)."""
    text = gzip.decompress(_bundled("digits.csv.gz").read_bytes()).decode("ascii")
    values = np.loadtxt(io.StringIO(text), delimiter=",", dtype=np.uint8)
    rows = Examples(values[:, :-1], values[:, -1].astype(np.int32))
    pixels = config.rescale_pixels is not False
    return assemble(
        "digits", config, rows, outputs=10, shape=(8, 8), pixels=pixels, scale=DIGITS_SCALE
    )


def _load_iris(config: DataConfig) -> Dataset:
    """Load the Iris dataset (Fisher 1936): 150 examples, 4 features, 3 classes."""
    with _bundled("iris.csv").open(encoding="ascii") as file:
        names = tuple(file.readline().strip().split(",")[2:])
        values = np.loadtxt(file, delimiter=",", dtype=np.float64)
    rows = Examples(values[:, :-1], values[:, -1].astype(np.int32))
    pixels = config.rescale_pixels is True
    return assemble("iris", config, rows, outputs=3, shape=(4,), pixels=pixels, class_names=names)


_LOADERS: dict[str, Callable[[DataConfig], Dataset]] = {
    "digits": _load_digits,
    "iris": _load_iris,
    "mnist": load_mnist,
    "npz": load_npz,
    "images": load_images,
    "text": load_text,
}
