"""Read texts, characters by their numbers in a vocabulary."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from nodes.data.config import DataConfig
from nodes.data.readers.csv.text import open_text, undecodable
from nodes.data.schema import Schema
from nodes.data.text.shakespeare import find_shakespeare
from nodes.data.text.windows import Codes, TextDataset, everywhere, side_by_side
from nodes.errors import DataError

CONTEXT = 64
"""Characters of a window unless the recipe says how many."""
ALL = 0x110000
"""The code points of Unicode."""
MAX_KINDS = 1 << 16


def load_text(config: DataConfig) -> TextDataset:
    """Read ``data.path``, a text or a folder of ``.txt`` files, which follow each other by name.

    Without a path it is a part of Shakespeare's plays, which are fetched once.

    Ends of lines are newlines. The vocabulary is the characters of all of it, sorted. Raises DataError,
    one line that names the file, and the line if there is one.
    """
    encoding = config.encoding or "utf-8"
    path = config.path if config.path is not None else find_shakespeare(config.root)
    names, text = read_text(path, encoding)
    context = config.context_length or CONTEXT
    ends = (
        int(len(text) * (1 - config.validation - config.test)),
        int(len(text) * (1 - config.test)),
    )
    train, validation, test = text[: ends[0]], text[ends[0] : ends[1]], text[ends[1] :]
    if config.validation_path is not None:
        _, validation = read_text(config.validation_path, encoding, names)
    if config.test_path is not None:
        _, test = read_text(config.test_path, encoding, names)
    for part, what, wanted in (
        (train, f"{path}: the training text", True),
        (validation, f"{config.validation_path or path}: the validation text", config.validation),
        (test, f"{config.test_path or path}: the test text", config.test),
    ):
        if wanted or len(part):
            _check_length(part, context, what)
    x, y = everywhere(train, context)
    validation_x, validation_y = side_by_side(validation, context)
    test_x, test_y = side_by_side(test, context)
    return TextDataset(
        name=path.stem,
        schema=Schema("classification", (context,), len(names), tuple(names), positions=context),
        train_x=x,
        train_y=y,
        validation_x=validation_x,
        validation_y=validation_y,
        test_x=test_x,
        test_y=test_y,
        windows=config.windows_per_epoch or (len(train) - 1) // context,
    )


def read_windows(path: Path, schema: Schema, config: DataConfig) -> tuple[Codes, Codes]:
    """Return a text's windows and their answers, as a model with this schema knows characters.

    Raises DataError as `read_text`, also if it is too short for one window.
    """
    _, text = read_text(path, config.encoding or "utf-8", "".join(schema.class_names))
    _check_length(text, schema.positions, f"{path}:")
    return side_by_side(text, schema.positions)


def _check_length(text: Codes, context: int, what: str) -> None:
    if len(text) <= context:
        raise DataError(
            f"{what} has {len(text):,} characters, too few for a window of {context} and the character "
            "after it: give more text, or train with a lower data.context_length"
        )


def read_text(path: Path, encoding: str, names: str | None = None) -> tuple[str, Codes]:
    """Return the characters that a text can have, and the text as their numbers.

    They are those that it has, sorted, unless ``names`` gives them. Raises DataError, one line that
    names file and line, if it has another one, is empty, or is in another encoding.
    """
    known = np.zeros(ALL, bool)
    if names is not None:
        known[[ord(name) for name in names]] = True
    found, pieces = known.copy(), []
    for file in _files(path):
        line = 1
        try:
            with open_text(file, encoding) as text:
                for piece in text:
                    points = np.frombuffer(piece.encode("utf-32-le"), np.uint32)
                    if names is not None and not known[points].all():
                        strange = piece[int(known[points].argmin())]
                        line += piece[: piece.index(strange)].count("\n")
                        raise DataError(
                            f"{file}: line {line}: {strange!r} is none of the {len(names):,} "
                            "characters of the training text"
                        )
                    found[points] = True
                    line += piece.count("\n")
                    pieces.append(points.astype(np.min_scalar_type(points.max())))
        except UnicodeError:
            raise undecodable(file, encoding) from None
    if not pieces:
        raise DataError(f"{path}: is empty")
    kinds = np.flatnonzero(found)
    if len(kinds) > MAX_KINDS:
        raise DataError(f"{path}: has {len(kinds):,} different characters, over {MAX_KINDS:,}")
    numbers = np.zeros(ALL, np.min_scalar_type(len(kinds) - 1))
    numbers[kinds] = np.arange(len(kinds))
    codes, start = np.empty(sum(map(len, pieces)), numbers.dtype), 0
    for points in pieces:
        codes[start : start + len(points)] = numbers[points]
        start += len(points)
    return "".join(map(chr, kinds)), codes


def _files(path: Path) -> list[Path]:
    """Return the files that a path names: itself, or those of a folder by their names."""
    if not path.is_dir():
        return [path]
    found = sorted(one for one in path.iterdir() if one.suffix.lower() == ".txt")
    if not found:
        raise DataError(f"{path}: no .txt file in it")
    return found
