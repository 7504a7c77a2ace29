"""Finds the files that bring new rows to a Delta table. All calls block.

The rules are those of Spark's Delta source with ``skipChangeCommits``: first the files of a snapshot,
and then those of each commit that only appends. A compaction is ignored, so rows are always read from
the file that first had them. For example, a run learns A and stops. B is appended, and both are
compacted into C. The resumed run learns B, which stays in the folder until the table is vacuumed.

``deltalake`` reads the snapshots. It does not expose the actions of a commit, so those are parsed
here; see https://github.com/delta-io/delta/blob/master/PROTOCOL.md.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from nodes.builtin.data.following.config import DATA_LOSS_ADVICE, FollowConfig
from nodes.builtin.data.following.file_log import DeltaRecord
from nodes.builtin.data.following.folder import Folder
from nodes.builtin.data.paths import natural_order
from nodes.errors import DataError
from paramserver.base import import_optional, pluralize
from paramserver.checkpoint import ObjectUrl, delta_options
from paramserver.errors import StorageFailed

_ENTRY = re.compile(r"[0-9]{20}\.(json$|checkpoint\.)")
_INSERTED_ROWS = ("numTargetRowsInserted", "num_target_rows_inserted")
"""The names under which Spark and ``deltalake`` count the rows that a merge has inserted."""


class DeltaLog:
    """Reads the commits of a Delta table.

    Args:
        log: The table's _delta_log.
        prefix: The followed subfolder with a final slash, or "". Names are relative to it.
        config: The recipe's `follow` section.
        records: What the run has already read of this log.
        known: The names that it has read, possibly before the folder became a table.

    Attributes:
        files: The sizes of all files that have brought new rows, by name, oldest first.
    """

    def __init__(
        self,
        log: Folder,
        prefix: str,
        config: FollowConfig,
        records: Collection[DeltaRecord],
        known: Iterable[str],
    ) -> None:
        self._deltalake = import_optional("deltalake", "following a Delta table", "delta")
        self._log = log
        self._root = log.location.parent
        self._prefix = prefix
        self._config = config
        self.files: dict[str, int] = {}
        self._live = set() if records else set(known)  # the files of the last version that was read
        self._version = -1
        self._hash = ""
        for record in records:
            self._apply(record)

    def read(self, listed: Collection[str]) -> Iterator[DeltaRecord]:
        """Yield a record for each new commit, given the names in the log.

        Raises:
            DataError: The table uses a feature that cannot be followed.
            StorageFailed: The log is unreadable, or has lost commits that the run needs.
        """
        versions = {name: int(name[:20]) for name in listed if _ENTRY.match(name)}
        if not versions:
            return
        newest = max(versions.values())
        is_new = self._version < 0 and not self._live
        is_replaced = newest < self._version or self._hash_of(self._version) not in ("", self._hash)
        if is_new or is_replaced:
            yield self._apply(self._read_snapshot(newest))
        checkpoints = [version for name, version in versions.items() if "checkpoint" in name]
        while (version := self._version + 1) <= newest:
            if self._log.stamp(_entry(version)) is not None:
                yield self._apply(self._read_commit(version))
            else:  # the entry has expired
                oldest = min((one for one in checkpoints if one >= version), default=newest)
                yield self._apply(self._read_snapshot(oldest))

    def _apply(self, record: DeltaRecord) -> DeltaRecord:
        self._version = record.version
        self._hash = record.hash
        self._live.difference_update(record.removed)
        self._live.update(record.added)
        if record.appends:
            self.files.update(record.added)
        return record

    def _hash_of(self, version: int) -> str:
        if self._log.stamp(_entry(version)) is None:
            return ""
        return self._log.read(_entry(version))

    def _read_commit(self, version: int) -> DeltaRecord:
        content = bytearray()
        digest = self._log.read(_entry(version), content.extend)
        try:
            actions = [json.loads(line) for line in content.strip().split(b"\n")]
            info: dict[str, Any] = {}
            for action in actions:
                info |= action.get("commitInfo", {})
                self._check_settings(action.get("metaData", {}).get("configuration") or {})
            operation = info.get("operation", "a commit")
            metrics = info.get("operationMetrics") or {}
            inserted = sum(int(metrics.get(key, 0)) for key in _INSERTED_ROWS)
            added = self._by_name(one["add"] for one in actions if "add" in one)
            removed = self._by_name(one["remove"] for one in actions if "remove" in one)
            sizes = {name: int(added[name]["size"]) for name in sorted(added, key=natural_order)}
            changes_rows = any(one["dataChange"] for one in (*added.values(), *removed.values()))
        except (ValueError, KeyError, TypeError, AttributeError):
            raise StorageFailed(f"{self._log.location / _entry(version)} is damaged") from None
        record = DeltaRecord(version, digest, sizes, tuple(removed))
        if not changes_rows:
            return record
        # A restore may only add files, but their rows were in the table before.
        adds_again = self._version >= 0 and not self._live.isdisjoint(added)
        if removed or adds_again or operation == "RESTORE":
            return _changed(record, f"{operation} has changed or deleted rows", inserted)
        for file in added.values():
            self._check_file(file["path"], file.get("partitionValues"), file.get("deletionVector"))
        return replace(record, appends=True)

    def _read_snapshot(self, version: int) -> DeltaRecord:
        """Return the difference between the last version that was read and ``version``.

        If no known file has left the table, none was rewritten, so all other files have new rows.
        """
        options = delta_options(self._root.bucket) if isinstance(self._root, ObjectUrl) else None
        location = str(self._root) if options else Path(self._root).as_uri()
        try:
            table = self._deltalake.DeltaTable(location, version, options)
            actions = pa.table(table.get_add_actions()).to_pylist()
        except (self._deltalake.exceptions.DeltaError, OSError) as error:
            # The body of a store's response can repeat credentials.
            reason = " ".join(re.split(r"[<?]", str(error))[0].split())
            raise StorageFailed(f"cannot read the Delta table {self._root}: {reason}") from None
        self._check_settings(table.metadata().configuration)
        actions.sort(key=lambda one: (one["modification_time"], natural_order(one["path"])))
        files = self._by_name(actions)
        recorded = self._live if self._version >= 0 else set()
        sizes = {name: one["size_bytes"] for name, one in files.items() if name not in recorded}
        removed = tuple(sorted(self._live - files.keys()))
        record = DeltaRecord(version, self._hash_of(version), sizes, removed)
        if removed:
            problem = "files were rewritten, and the log has expired or was replaced"
            if sizes and self._config.fail_on_data_loss:
                raise StorageFailed(
                    f"{self._root}: {problem}, so the run cannot tell which rows of version "
                    f"{version} are new: {DATA_LOSS_ADVICE}"
                )
            return _changed(record, problem)
        for file in (files[name] for name in sizes):
            self._check_file(file["path"], file.get("partition"), file.get("deletion_vector"))
        return replace(record, appends=True)

    def _by_name(self, actions: Iterable[dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Return the actions whose files are in the followed folder."""
        files = {}
        for action in actions:
            name = unquote(action["path"])
            if re.search(r"^(\w+:)?/|(^|/)\.\./", name):
                raise self._unsupported("absolute paths, such as a shallow clone")
            if name.startswith(self._prefix):
                files[name.removeprefix(self._prefix)] = action
        return files

    def _check_settings(self, settings: Mapping[str, str]) -> None:
        if settings.get("delta.columnMapping.mode", "none") != "none":
            raise self._unsupported("column mapping")

    def _check_file(self, path: str, partition: Iterable[str] | None, deletions: object) -> None:
        """Raise `DataError` unless a file's content and folders give the rows that the table has."""
        if deletions:
            raise self._unsupported("deletion vectors (REORG TABLE ... APPLY (PURGE) removes them)")
        columns = {unquote(folder.partition("=")[0]) for folder in unquote(path).split("/")}
        if not columns.issuperset(partition or ()):
            raise self._unsupported("files outside their partition folders")

    def _unsupported(self, feature: str) -> DataError:
        return DataError(f"{self._root}: --follow cannot read a Delta table with {feature}")


def _entry(version: int) -> str:
    return f"{version:020d}.json"


def _changed(record: DeltaRecord, cause: str, inserted: int = 0) -> DeltaRecord:
    warning = f"version {record.version} of the Delta table: {cause}; the model keeps the old rows"
    if record.added:
        warning += f", and does not learn the {pluralize(len(record.added), 'file')} written"
        if inserted:  # only the merge's key could tell them from the updated rows in the same files
            warning += (
                f", not even its {pluralize(inserted, 'inserted row')}: insert in a separate commit"
            )
        else:
            warning += ": only appended rows are learned"
    return replace(record, warning=warning)
