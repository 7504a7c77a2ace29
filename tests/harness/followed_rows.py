"""Numbered rows, and a follow run's feed that tells which of them it has handed out."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from nodes.builtin.data import Dataset
from nodes.builtin.driver.feed import FileFeed
from nodes.builtin.recipe.loading import load_recipe

_SETS = (
    "follow.enabled=true",
    "follow.settle=0",
    "data.label=row",
    "data.task=regression",
    "data.standardize_target=false",
)


def numbers(*batches: int) -> list[int]:
    """Return the numbers of the 40 rows of each batch."""
    return [40 * batch + row for batch in batches for row in range(40)]


def table_of(rows: Iterable[int]) -> pa.Table:
    """Return the rows with these numbers."""
    column = list(rows)
    prices = pa.array([row % 7 + 0.5 for row in column], pa.float64())
    return pa.table({"price": prices, "row": pa.array(column, pa.int64())})


def parquet(rows: Iterable[int]) -> bytes:
    """Return a Parquet file of `table_of`."""
    sink = pa.BufferOutputStream()
    pq.write_table(table_of(rows), sink)
    return bytes(sink.getvalue())


def spark_entry(files: dict[str, bytes]) -> bytes:
    """Return an entry of Spark's log for files in a folder that has since been moved."""
    entries = [
        {"path": Path("/old place", name).as_uri(), "size": len(content), "action": "add"}
        for name, content in files.items()
    ]
    return "\n".join(["v1", *map(json.dumps, entries)]).encode()


class RowFollower:
    """Follows ``source`` without training, and keeps its file log in ``directory``."""

    def __init__(self, source: Path | str, directory: Path) -> None:
        self._recipe = load_recipe(source, sets=_SETS).config
        self._run = directory / "run"
        self._run.mkdir()
        self._open()
        self._fitted = self.feed.fit(None)
        self.feed.begin()
        self._learned = {0: self._fitted.train.labels()}

    def _open(self) -> None:
        self.feed = FileFeed(self._recipe, self._run)
        self.feed._watcher._clock = itertools.count(1e12, 100).__next__

    def restart(self, **follow: object) -> None:
        """Forget all but the file log and the position, as a killed run does."""
        config = self._recipe.follow.model_copy(update=follow)
        self._recipe = self._recipe.model_copy(update={"follow": config})
        self._open()
        self.feed._log.load(max(self._learned))
        self.feed._fitted = self._fitted

    def roll_back(self, *exclude: str) -> None:
        """Return to the first fit."""
        self.feed.rewind(0, exclude)
        self._learned = {0: self._learned[0]}

    def rows(self) -> list[int]:
        """Take all new files, and return the sorted numbers of all rows so far."""
        while (file := self.feed.next_file(max(self._learned))) is not None:
            self._learned[file.position] = Dataset.open(file.fingerprint).train.labels()
        return sorted(int(row) for labels in self._learned.values() for row in labels.flat)

    def warning(self) -> str:
        """Take all new files, and return what health says of quarantined files and rewritten rows."""
        self.rows()
        return self.feed.quarantined()[1] or self.feed.warnings().get("rewritten_input", "")
