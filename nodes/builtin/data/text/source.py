"""Loads text files for a language model, encoding each character as its index in a vocabulary."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.arrays.source import scaled_chunks
from nodes.builtin.data.blocks.manifest import SPLITS
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.encoded import Encoded
from nodes.builtin.data.interface import InputOptions, ModelInputs, Preparation, Source
from nodes.builtin.data.pipeline import scaling
from nodes.builtin.data.preparation.caching import identify_files
from nodes.builtin.data.preparation.writer import BlockWriter
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.text_files import open_text
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.text.shakespeare import find_shakespeare
from nodes.errors import DataError
from nodes.run import ProgressMeter
from paramserver.files import Cache

DEFAULT_CONTEXT_LENGTH = 64
"""The default of `data.context_length`, in characters."""
UNICODE_SIZE = 0x110000
"""The number of Unicode code points."""
MAX_VOCAB_SIZE = 1 << 16

Codes = npt.NDArray[Any]
"""A text as vocabulary indices [characters], uint8 or uint16."""


class TextSource(Source):
    """The data source for a character-level language model: a text file, or a directory of them."""

    def identify(self, config: DataConfig) -> object:
        """Return a hash that changes whenever one of the text files changes, for use in a cache key."""
        return identify_files([config.path or find_shakespeare(config.root), *config.paths])

    def prepare(self, config: DataConfig, preparation: Preparation) -> Dataset:
        """Encode and split the text for training, and write the result to the data cache."""
        return load_text(config, preparation.base)

    @contextlib.contextmanager
    def read(self, schema: Schema, options: InputOptions) -> Iterator[ModelInputs]:
        """Cut the text into input and target windows that do not overlap, in the model's vocabulary."""
        if not options.labeled:
            raise DataError(
                f"{self.data}: a language model cannot predict on a file: "
                "use `paramserver generate` or `paramserver evaluate`"
            )
        _, text = read_text(self.data, options.config.encoding, "".join(schema.class_names))
        _check_length(text, schema.positions, f"{self.data}:")
        x, y = disjoint_windows(text, schema.positions)
        yield ModelInputs(len(x), scaled_chunks(x, y, schema))


def load_text(config: DataConfig, base: Pretrained | None = None) -> Dataset:
    """Load `data.path`: a text file, or a directory whose ``.txt`` files are concatenated by name.

    Without a path, Tiny Shakespeare is used. Line endings are normalized to newlines, and the
    vocabulary is the sorted set of characters in the text, and of those that the language model
    ``base`` knows.

    Raises:
        DataError: The text is unreadable or too short, or a separate test or validation file has a
            character that is not in the vocabulary.
    """
    encoding = config.encoding
    path = config.path if config.path is not None else find_shakespeare(config.root)
    known = "".join(base.schema.class_names) if base and base.schema.positions > 1 else ""
    vocabulary, text = read_text(path, encoding, include=known)
    context = config.context_length or DEFAULT_CONTEXT_LENGTH
    held_out = config.test if config.test_path is None else 0.0
    ends = (int(len(text) * (1 - config.validation - held_out)), int(len(text) * (1 - held_out)))
    train, validation, test = np.split(text, ends)
    if config.validation_path is not None:
        _, validation = read_text(config.validation_path, encoding, vocabulary)
    if config.test_path is not None:
        _, test = read_text(config.test_path, encoding, vocabulary)
    for part, location, required in (
        (train, f"{path}: the training text", True),
        (validation, f"{config.validation_path or path}: the validation text", config.validation),
        (test, f"{config.test_path or path}: the test text", config.test),
    ):
        if required or len(part):
            _check_length(part, context, location)
    schema = Schema(
        "classification",
        (context,),
        len(vocabulary),
        tuple(vocabulary),
        positions=context,
        inherited=bool(known),
    )
    with BlockWriter(path.stem, config, schema) as writer:
        writer.add_training_text(train, config.windows_per_epoch or (len(train) - 1) // context)
        for split, part in zip(SPLITS[1:], (validation, test), strict=True):
            x, y = disjoint_windows(part, context)
            for start, rows in scaling.chunks(x):
                writer.add(split, Encoded(rows), y[start : start + len(rows)])
        return writer.finish()


def disjoint_windows(text: Codes, context: int) -> tuple[Codes, Codes]:
    """Return views [windows, context] of the non-overlapping input windows and their targets."""
    windows = max(len(text) - 1, 0) // context
    used = windows * context
    return text[:used].reshape(windows, context), text[1 : used + 1].reshape(windows, context)


def _check_length(text: Codes, context: int, location: str) -> None:
    if len(text) <= context:
        raise DataError(
            f"{location} has {len(text):,} characters, but a context length of {context} needs at "
            f"least {context + 1}: provide more text, or train with a lower data.context_length"
        )


def read_text(
    path: Path, encoding: str | None, vocabulary: str | None = None, include: str = ""
) -> tuple[str, Codes]:
    """Read a text file or directory and encode it.

    Args:
        path: A file, or a directory of ``.txt`` files.
        encoding: The value of `data.encoding`.
        vocabulary: The allowed characters; by default those that occur in the text.
        include: Further characters for that default.

    Returns:
        The sorted vocabulary, and the text as indices into it, mapped from a temporary file.

    Raises:
        DataError: The text is empty, is in another encoding, or has an out-of-vocabulary character.
    """
    if vocabulary is None:
        seen = np.zeros(UNICODE_SIZE, bool)
        seen[list(map(ord, include))] = True
        for _, _, points in _code_points(path, encoding):
            seen[points] = True
        vocabulary = "".join(map(chr, np.flatnonzero(seen)))
    if len(vocabulary) > MAX_VOCAB_SIZE:
        raise DataError(
            f"{path}: has {len(vocabulary):,} distinct characters, above the vocabulary limit of "
            f"{MAX_VOCAB_SIZE:,}"
        )
    index_of = np.full(UNICODE_SIZE, -1, np.int32)
    index_of[[ord(character) for character in vocabulary]] = np.arange(len(vocabulary))
    cache = Cache.default()
    dtype = np.min_scalar_type(len(vocabulary) - 1)
    with cache.writing(), cache.scratch() as scratch, (scratch / "text").open("w+b") as spool:
        for file, line, points in _code_points(path, encoding):
            codes = index_of[points]
            first = int(codes.argmin())
            if codes[first] < 0:
                line += int(np.count_nonzero(points[:first] == ord("\n")))
                raise DataError(
                    f"{file}: line {line}: character {chr(points[first])!r} is not in the training "
                    "vocabulary: remove or replace it"
                )
            spool.write(codes.astype(dtype).data)
        if not spool.tell():
            raise DataError(f"{path}: is empty")
        spool.flush()
        return vocabulary, np.asarray(np.memmap(spool, dtype, "r"))  # outlives the file's name


def _code_points(
    path: Path, encoding: str | None
) -> Iterator[tuple[Path, int, npt.NDArray[np.uint32]]]:
    """Yield a text in chunks, each as its file, the number of its first line, and its code points."""
    with ProgressMeter(f"reading {path.name}", unit="characters") as progress:
        for file in _files(path):
            line = 1
            with open_text(file, encoding, whole_lines=False) as text:
                for chunk in text:
                    yield file, line, np.frombuffer(chunk.encode("utf-32-le"), np.uint32)
                    line += chunk.count("\n")
                    progress.advance(len(chunk))


def _files(path: Path) -> list[Path]:
    """Return ``[path]`` for a file, or the sorted ``.txt`` files of a directory."""
    if not path.is_dir():
        return [path]
    files = sorted(entry for entry in path.iterdir() if entry.suffix.lower() == ".txt")
    if not files:
        raise DataError(f"{path}: contains no .txt file")
    return files
