"""Damages the files of a folder or of a prefix in an object store, one at a time."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from paramserver.checkpoint.storage.directory import Directory


def flip(content: bytes) -> bytes:
    """Flip one bit, if possible of a digit, which leaves JSON valid. An empty file gets a byte."""
    # The last digits of a float may not change its value, which is what a checksum covers.
    digits = [found.start() for found in re.finditer(rb"(?<![0-9.])[2-9]", content)]
    at = digits[len(digits) // 2] if digits else len(content) // 2
    return content[:at] + bytes([(content or b"0")[at] ^ 1]) + content[at + 1 :]


DAMAGES: dict[str, Callable[[bytes], bytes | None]] = {
    "missing": lambda _: None,
    "empty": lambda _: b"",
    "truncated": lambda content: content[:-1],
    "flipped": flip,
}


def read_all(directory: Directory) -> dict[str, bytes]:
    """Return the content of each file, by its key."""
    return {key: directory.read(key, size + 1) or b"" for key, size in directory.list("").items()}


def damage_each(directory: Directory, how: str) -> Iterator[tuple[str, dict[str, bytes]]]:
    """Damage each file in turn, and undo all changes to the directory before the next one.

    Yields:
        The key of the damaged file, and the content of all others.
    """
    files = read_all(directory)
    for key, content in sorted(files.items()):
        if (damaged := DAMAGES[how](content)) == content:
            continue
        if damaged is None:
            directory.delete([key])
        else:
            directory.write(key, damaged)
        yield key, {other: files[other] for other in files if other != key}
        found = read_all(directory)
        directory.delete([*found.keys() - files.keys()])
        for changed, original in files.items() - found.items():
            directory.write(changed, original)
