"""Remembers long runs in a file, so that an interrupted suite can continue."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from paramserver.errors import UserError

VERSION = 1

Record = dict[str, Any]
"""What was measured in one run, as JSON values."""


class Journal:
    """Records by the description of their run. Changed settings are thus measured anew.

    Args:
        path: A JSON Lines file to read and to append to, or None. It does not know the version of
            the code that it measured.

    Attributes:
        reused: The descriptions of the runs that came from the file and were asked for.

    Raises:
        UserError: The file is not writable, or has other content.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._records: dict[str, Record] = {}
        self.reused: set[str] = set()
        if path is not None:
            try:
                path.touch()
                lines = path.read_bytes().splitlines()
            except OSError as error:
                raise UserError(f"--reuse {path}: {error.strerror}") from None
            for number, line in enumerate(lines, 1):
                try:
                    entry = json.loads(line)
                    if entry["version"] != VERSION:
                        raise ValueError
                    self._records[_key(entry["run"])] = dict(entry["record"])
                except (ValueError, KeyError, TypeError):
                    raise UserError(f"--reuse {path}: line {number} is not a run") from None
        self._loaded = set(self._records)

    async def get(self, run: Mapping[str, Any], measure: Callable[[], Awaitable[Record]]) -> Record:
        """Return the record of a run; if there is none, ``measure`` it and keep the result."""
        key = _key(run)
        if key in self._loaded:
            self.reused.add(key)
        if key not in self._records:
            record = self._records[key] = await measure()
            if self._path is not None:
                with self._path.open("a") as file:
                    file.write(
                        json.dumps({"version": VERSION, "run": run, "record": record}) + "\n"
                    )
        return self._records[key]


def _key(run: Mapping[str, Any]) -> str:
    return json.dumps(run, sort_keys=True)
