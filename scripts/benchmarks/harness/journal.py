"""Remembers long runs in a file, so that an interrupted suite can continue."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from paramserver.errors import UserError
from scripts.benchmarks.harness.records import ROOT, measured_commit

VERSION = 1

Record = dict[str, Any]
"""What was measured in one run, as JSON values."""


class Journal:
    """Records by the description of their run. Changed settings are thus measured anew.

    Args:
        path: A JSON Lines file to read and to append to, or None. A run in it is reused even if
            another version of the code has measured it.

    Attributes:
        reused: The descriptions of the runs that came from the file and were asked for.
        commits: The commits at which the file's runs were measured, with None for uncommitted code.
            A run does not count if its description says that it is not ``timed``.

    Raises:
        UserError: The file is not writable, or has other content.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._records: dict[str, Record] = {}
        self.reused: set[str] = set()
        self.commits: set[str | None] = set()
        self._commit: str | None = None
        if path is not None:
            with contextlib.suppress(UserError):
                self._commit = measured_commit(ROOT)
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
                    if dict(entry["run"]).get("timed", True):
                        self.commits.add(entry.get("commit"))
                except ValueError, KeyError, TypeError:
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
                entry = {"version": VERSION, "commit": self._commit, "run": run, "record": record}
                with self._path.open("a") as file:
                    file.write(json.dumps(entry) + "\n")
        return self._records[key]


def _key(run: Mapping[str, Any]) -> str:
    return json.dumps(run, sort_keys=True)
