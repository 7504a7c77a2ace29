"""Loads MNIST from a directory, or downloads it into the user's cache and verifies its checksums."""

from __future__ import annotations

import logging
from pathlib import Path

import numpy as np

from nodes.builtin.data.arrays.assemble import Examples, assemble
from nodes.builtin.data.arrays.npz import NamedArray, attach_labels, flatten_rows
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.label_encoding import LabelEncoder
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.idx import find_images_file, find_labels_file, read_idx
from nodes.errors import DataError
from paramserver_kernels.device.cache import preferred_directory, user_directory

MIRRORS = (
    "https://ossci-datasets.s3.amazonaws.com/mnist/",
    "https://storage.googleapis.com/cvdf-datasets/mnist/",
)
# SHA-256 of the decompressed files, because the gzip archives may differ between mirrors.
# The order is that of the splits, and each file of images is followed by its labels.
CHECKSUMS = {
    "train-images-idx3-ubyte": "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
    "train-labels-idx1-ubyte": "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5",
    "t10k-images-idx3-ubyte": "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
    "t10k-labels-idx1-ubyte": "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
}
CLASSES = 10
# Seconds without data before trying the next mirror, so that both fail within 20 s.
IDLE_TIMEOUT = 8.0

_log = logging.getLogger(__name__)


def load_mnist(config: DataConfig, base: Pretrained | None = None) -> Dataset:
    """Load MNIST from `data.path`, `data.root` or the cache, in this order, or else download it.

    Raises:
        DataError: A file is missing, corrupt or inconsistent with the others, or the download fails.
    """
    directory = find_mnist(config)
    files = [_find(directory, name) for name in CHECKSUMS]
    if config.validation_path is not None:
        files.append(find_images_file(config.validation_path))
        files.append(find_labels_file(files[-1]))
    digits = LabelEncoder([str(digit) for digit in range(CLASSES)])
    splits: list[Examples] = []
    shape: tuple[int, ...] = ()
    for images, labels in zip(files[::2], files[1::2], strict=True):
        x = read_idx(images, 3)
        y = NamedArray(str(labels), read_idx(labels, 1))
        if not shape:
            shape = x.shape[1:]
        elif x.shape[1:] != shape:
            raise DataError(f"{images}: image size differs from the training images")
        splits.append(attach_labels(flatten_rows(str(images), x), y, digits))
    pixels = config.rescale_pixels is not False
    return assemble(
        "mnist", config, *splits, outputs=CLASSES, shape=shape, pixels=pixels, base=base
    )


def find_mnist(config: DataConfig) -> Path:
    """Return the directory with the MNIST files, downloading them if necessary; see `load_mnist`."""
    if config.path is not None:
        return config.path
    if config.root is not None and (config.root / "mnist").is_dir():
        return config.root / "mnist"
    return download(cache_directory())


def cache_directory() -> Path:
    """Return the user's cache directory for MNIST.

    Raises:
        NoWritableDirectory: Files are missing from the cache, and no cache directory is writable.
    """
    cached = preferred_directory("cache", "mnist")
    if cached is not None and all((cached / name).is_file() for name in CHECKSUMS):
        return cached  # a complete cache may be read-only
    return user_directory("cache", "mnist")


def _find(directory: Path, name: str) -> Path:
    for path in (directory / name, directory / f"{name}.gz"):
        if path.is_file():
            return path
    raise DataError(
        f"{directory / name}: no such file, with or without .gz: set data.path to a directory with "
        f"the four MNIST files ({', '.join(CHECKSUMS)}), or unset it to download them"
    )


# Download


def download(
    cache: Path, mirrors: tuple[str, ...] = MIRRORS, idle_timeout: float = IDLE_TIMEOUT
) -> Path:
    """Download and verify the MNIST files that are missing from ``cache``, and return ``cache``.

    A mirror that fails, or sends nothing for ``idle_timeout`` seconds, is not tried again.

    Raises:
        DataError: All mirrors failed. The message explains how to provide the files manually.
    """
    from nodes.builtin.data.readers.download import download_file  # urllib is slow to import

    remaining = list(mirrors)
    errors: list[str] = []
    for name, checksum in CHECKSUMS.items():
        if (cache / name).is_file():
            continue
        while remaining:
            try:
                url = f"{remaining[0]}{name}.gz"
                download_file(url, cache / name, checksum, idle_timeout, _decompress)
                _log.info("downloaded %s to %s", url, cache)
                break
            except DataError as error:
                errors.append(str(error))
                remaining.pop(0)
        else:
            raise DataError(
                f"cannot download MNIST ({'; '.join(errors)}): retry with network access, or set "
                "data.path (or PARAMSERVER_DATA, with a subdirectory mnist) to a directory with "
                f"{', '.join(CHECKSUMS)}, optionally gzipped"
            )
    return cache


def _decompress(archive: Path) -> bytes:
    """Return the content of a gzipped IDX file, after checking its header and size."""
    values = read_idx(archive, 3 if "images" in archive.name else 1)
    extents = np.array(values.shape, ">u4").tobytes()
    return bytes((0, 0, 0x08, values.ndim)) + extents + values.tobytes()
