"""The journal of a search: an append-only file of JSON lines, with a single writer.

A line holds the settings or one trial, and replaces any earlier line for the same thing. A trial is
written before it starts and again when it has ended, so a crash can neither lose nor duplicate one.
"""

from __future__ import annotations

import json
from pathlib import Path

from pydantic import TypeAdapter

from nodes.builtin.search.records import Settings, Trial
from paramserver.base import StoredFormat, open_file
from paramserver.errors import NotReady, UserError
from paramserver.operating_system import sync_to_disk

FORMAT = StoredFormat("paramserver-search", version=4, oldest=3)
JOURNAL_FILE = "search.jsonl"
_RECORD = TypeAdapter[Settings | Trial](Settings | Trial)


class SearchJournal:
    """The journal in a search's directory, which the caller has locked.

    Attributes:
        path: The file.
        trials: The latest record of each trial, by number.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / JOURNAL_FILE
        self.trials: dict[int, Trial] = {}
        self._size = 0

    def read(self) -> Settings:
        """Load the trials, and return the settings. A last line that was cut short is ignored.

        Raises:
            UserError: The file is unreadable or corrupt, or a newer release has written it.
        """
        try:
            with open_file(self.path) as file:
                *lines, _ = file.read().split(b"\n")
        except OSError as error:
            raise UserError(f"{self.path}: cannot be read: {error.strerror}") from None
        settings = None
        for number, line in enumerate(lines, 1):
            try:
                record = _RECORD.validate_json(json.dumps(FORMAT.decode(line, self.path)))
            except ValueError:
                record = None
            if isinstance(record, Settings):
                settings = record
            elif record is not None and settings is not None and self._fits(record, settings):
                self.trials[record.number] = record
            else:
                raise UserError(f"{self.path}, line {number}: corrupt")
            self._size += len(line) + 1
        if settings is None:
            raise UserError(f"{self.path}: the search never started: delete this file")
        return settings

    def _fits(self, trial: Trial, settings: Settings) -> bool:
        space = settings.space
        params = trial.params
        inside = params.keys() == space.keys() and all(params[key] in space[key] for key in space)
        scored = trial.status != "done" or trial.score is not None
        return inside and scored and trial.number <= len(self.trials) + 1

    def append(self, record: Settings | Trial) -> None:
        """Write a record durably.

        Raises:
            NotReady: The disk is full.
        """
        line = FORMAT.encode(json.loads(_RECORD.dump_json(record))) + b"\n"
        try:
            with self.path.open("ab") as file:
                file.truncate(self._size)  # drops the rest of a write that failed
                file.write(line)
                file.flush()
                sync_to_disk(file.fileno())
        except OSError as error:
            raise NotReady(
                f"cannot write {self.path}: {error.strerror}: free some disk space"
            ) from error
        self._size += len(line)
        if isinstance(record, Trial):
            self.trials[record.number] = record
