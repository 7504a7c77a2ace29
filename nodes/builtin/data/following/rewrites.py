"""Notices that learned rows were written again, and words the warnings about it.

Names and sizes cannot tell a merge from a new file that arrives while old ones are deleted. So the
file log has the hashes of a few rows of each file, and these are looked up in each later file.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import takewhile
from posixpath import dirname

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.following.commits import COMMITTED, CommitWatcher
from nodes.builtin.data.following.file_log import FileLog, FileRecord
from nodes.builtin.data.following.partitions import partition_of
from nodes.builtin.data.pipeline.hashing import mix
from paramserver.base import join_first

SAMPLED_ROWS = 32
MAX_OVERWRITTEN = 32
MAX_CHANCE = 1e-6
"""Rows count as repeated only if an unrelated file would have them with a lower probability."""
WARNING_SECONDS = 86400.0
"""A warning expires, because the user may well decide to keep the model as it is."""


def compare_rows(
    file: FileRecord, dataset: Dataset, log: FileLog, watcher: CommitWatcher
) -> FileRecord:
    """Return a new file's record with a sample of its rows, and with the files that it may replace."""
    hashes = np.concatenate(list(_hash_rows(dataset))).astype("<u4")
    sample = hashes[np.linspace(0, len(hashes) - 1, SAMPLED_ROWS, dtype=int)]
    rows = _RowSet(hashes)
    replaces = _contained(rows, log) or _overwritten(file.name, rows, log, watcher)
    return replace(file, sample=sample.tobytes().hex(), replaces=replaces)


def _hash_rows(dataset: Dataset) -> Iterator[npt.NDArray[np.uint64]]:
    for block in map(dataset.store.block, dataset.train.blocks):
        labels = block.y.reshape(len(block), -1)
        cells = np.hstack([block.x.dense, labels], dtype=np.float32).view(np.uint32)
        hashes = cells @ mix(np.arange(cells.shape[1], dtype=np.uint64))
        if (sparse := block.x.sparse) is not None:
            # Each block numbers its ids in its own way.
            ids = sparse.indices if block.ids is None else block.ids[sparse.indices]
            sums = np.zeros(len(ids) + 1, np.uint64)
            np.cumsum(mix(ids.astype(np.uint64)), out=sums[1:])
            hashes += np.diff(sums[sparse.indptr])
        yield mix(hashes)


class _RowSet:
    """The hashes of a file's rows."""

    def __init__(self, hashes: npt.NDArray[np.uint32]) -> None:
        self._distinct, counts = np.unique(hashes, return_counts=True)
        # This is the Good-Turing estimate of the probability that it has another file's row by chance.
        self._coverage = 1 - np.count_nonzero(counts == 1) / (len(hashes) + 1)

    def contains(self, hashes: npt.NDArray[np.uint32]) -> npt.NDArray[np.bool_]:
        nearest = self._distinct.take(self._distinct.searchsorted(hashes), mode="clip")
        return np.asarray(nearest == hashes)

    def repeats(self, sample: npt.NDArray[np.uint32], tries: int = 1) -> bool:
        """Return True if chance cannot explain its rows from ``sample``, the best of ``tries``."""
        found = self.contains(np.unique(sample))
        if not len(found) or found.mean() <= self._coverage:
            return False
        expected = np.where(found, self._coverage, 1 - self._coverage)
        observed = np.where(found, found.mean(), 1 - found.mean())
        log_chance = float(np.log(expected / observed).sum())  # the Chernoff bound
        return log_chance + math.log(tries) < math.log(MAX_CHANCE)


def _contained(rows: _RowSet, log: FileLog) -> tuple[str, ...]:
    """Return the earlier files whose sampled rows are all among ``rows``, unless that is chance."""
    samples = np.frombuffer(bytes(log.samples), "<u4").reshape(-1, SAMPLED_ROWS)
    found = np.arange(len(samples))
    for column in samples.T:
        found = found[rows.contains(column[found])]
    if not rows.repeats(samples[found], math.comb(len(samples), len(found))):
        return ()
    return tuple(log.sampled[index] for index in found)


def _overwritten(name: str, rows: _RowSet, log: FileLog, watcher: CommitWatcher) -> tuple[str, ...]:
    """Return the latest files in the folder of ``name``, if they are gone, and not for being old.

    They were not old if their date's folder still gets files, if older files have stayed, or if the
    new file has some of their rows.
    """
    folder = dirname(name)
    earlier = log.folders.get(folder, [])
    latest = reversed(earlier[-MAX_OVERWRITTEN:])
    gone = tuple(takewhile(lambda one: log.current_name(one) not in watcher.files, latest))
    if not gone or partition_of(name) != folder or any(one in watcher.files for one in earlier):
        return gone
    sample = bytes.fromhex("".join(log.files[log.positions[one]].sample for one in gone))
    return gone if rows.repeats(np.frombuffer(sample, "<u4")) else ()


def rewrite_warnings(log: FileLog, watcher: CommitWatcher) -> Iterator[str]:
    """Yield a message for each recent sign that the learned rows are not those of the source."""
    since = time.time() - WARNING_SECONDS

    def is_learned(name: str) -> bool:
        return log.is_learnable(log.positions[name])

    def is_gone(name: str) -> bool:
        return is_learned(name) and log.current_name(name) not in watcher.files

    def is_set_aside(name: str) -> bool:
        # A file without a record is yet to be learned, or a compaction has put learned rows in it.
        return name in log.positions and not is_learned(name)

    for commit in log.changes:
        if commit.time > since and (commit.added or not all(map(is_set_aside, commit.removed))):
            yield commit.warning
    if not watcher.files:  # a resumed run has not listed the folder yet
        return
    for file in log.replacements:
        if file.time > since and is_learned(file.name):
            gone = list(filter(is_gone, file.replaces))
            if gone:
                yield (
                    f"{file.name} has replaced {join_first(gone)}, so rows may be learned twice: "
                    "to undo that, roll back with --exclude"
                )
    if watcher.has_log:
        for file in takewhile(lambda one: one.stamp.tag != COMMITTED, log.files.values()):
            if file.time > since and is_gone(file.name):
                yield f"{file.name} was learned before its folder had a log, which does not name it"
