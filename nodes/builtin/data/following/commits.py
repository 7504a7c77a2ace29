"""Follows what a Spark stream or a Delta table has committed, instead of what is in its folder."""

from __future__ import annotations

from nodes.builtin.data.following.config import DATA_LOSS_ADVICE, FollowConfig
from nodes.builtin.data.following.delta import DeltaLog
from nodes.builtin.data.following.file_log import DeltaRecord, FileLog
from nodes.builtin.data.following.folder import FileStamp, Folder, Watcher, name_in
from nodes.errors import DataError
from paramserver.base import LOG_FOLDERS, parse_spark_batch, spark_batches, table_refusal
from paramserver.errors import StorageFailed

COMMITTED = "committed"
"""The tag in the stamp of a file that a writer's log names. Such a file never changes."""


class CommitWatcher(Watcher):
    """A `Watcher` that queues only committed files, in their order, once the folder has a writer's log.

    Args:
        folder: The folder, which may be a partition of a table.
        config: The recipe's `follow` section.
        file_log: What the run has read, if it has begun. It must be loaded before the first listing.

    Attributes:
        unrecorded: The commits of a Delta table that the caller must move to the file log before it
            records any file. A resumed run could otherwise take a compacted file for a new one.
    """

    def __init__(self, folder: Folder, config: FollowConfig, file_log: FileLog | None) -> None:
        super().__init__(folder, config)
        self.unrecorded: list[DeltaRecord] = []
        self._file_log = file_log
        self._log: Folder | None = None
        self._prefix = ""
        self._delta: DeltaLog | None = None
        self._batches: dict[tuple[str, FileStamp | None], dict[str, int]] = {}
        self._listed: dict[str, FileStamp] | None = None  # the last listing that was dealt with

    @property
    def has_log(self) -> bool:
        """True if the files are those that a writer has committed."""
        return self._log is not None

    def exists(self, name: str) -> bool:
        """Return True if a listed file is still there. A log goes on naming deleted files."""
        return name in self.files and (self._log is None or self.folder.stamp(name) is not None)

    def is_unchanged(self, name: str) -> bool:
        """Return True if a file is still as it was listed."""
        stamp = self.folder.stamp(name)
        if stamp is not None and self.has_log:
            return stamp.size == self.files[name].size
        return stamp == self.files[name]

    def is_lost(self, name: str) -> bool:
        """Return True for a committed file that is gone or has another size.

        Raises:
            StorageFailed: The file is lost, and `follow.fail_on_data_loss` is set.
        """
        if self._log is None or self.is_unchanged(name):
            return False
        # Without its log, the folder is unavailable as a whole, and will be back.
        if self.config.fail_on_data_loss or not self._log.list():
            raise StorageFailed(
                f"{self.folder.location / name} was committed, but was vacuumed, deleted or changed "
                f"before the run read it: put it back, {DATA_LOSS_ADVICE}"
            )
        return True

    def forget(self, name: str) -> None:
        """See `Watcher.forget`."""
        super().forget(name)
        self._listed = None

    def _list(self) -> None:
        if self._file_log is None and any(commit.warning for commit in self.unrecorded):
            # Nothing is learned yet, so start over: the first rows may have overwritten empty parts.
            self.unrecorded.clear()
            self._log = None
        if self._log is None:
            super()._list()
            # A log is looked for after the listing, because Spark creates it before its first file.
            if self.files != self._listed:
                self._find_log()
                self._listed = None if self.has_log else dict(self.files)
        if self._log is None or (listed := self._log.list()) == self._listed:
            return
        if self._delta is not None:
            for record in self._delta.read(listed):
                self.unrecorded.append(record)  # at once, because the next commit may be unreadable
            sizes = self._delta.files
        else:
            sizes = self._read_spark(self._log, listed)
        files = {name: FileStamp(size, COMMITTED) for name, size in sizes.items()}
        self._queue = {
            name: stamp
            for name, stamp in files.items()
            if name in self._queue or name not in self.files
        }
        self.files = files
        self._listed = listed

    def _find_log(self) -> None:
        location = self.folder.location
        known = self._file_log.files.values() if self._file_log is not None else []
        table = self.folder.find_table()
        if table is None:
            if any(file.stamp.tag == COMMITTED for file in known):
                raise StorageFailed(f"{location}: its _spark_metadata or _delta_log is gone")
            return
        root, kind = table
        if kind not in ("Spark", "Delta"):
            raise DataError(table_refusal(root, kind))
        subfolder = name_in(root, location)
        if subfolder is None:
            raise DataError(f"{root} has its own {LOG_FOLDERS[kind]}: follow that folder by itself")
        self._prefix = f"{subfolder}/".lstrip("/")
        log = Folder(root / LOG_FOLDERS[kind])
        if kind == "Delta":
            records = self._file_log.commits if self._file_log is not None else []
            names = (file.name for file in known)
            self._delta = DeltaLog(log, self._prefix, self.config, records, names)
        self._log = log
        self.files = {}
        self._unsettled.clear()

    def _read_spark(self, log: Folder, listed: dict[str, FileStamp]) -> dict[str, int]:
        batches = {}
        for name in spark_batches(listed):
            key = name, listed.get(name)
            if key not in self._batches:
                content = bytearray()
                log.read(name, content.extend)
                try:
                    self._batches[key] = parse_spark_batch(log.location / name, bytes(content))
                except ValueError as error:
                    raise StorageFailed(str(error)) from None
            batches[key] = self._batches[key]
        self._batches = batches
        return {
            name.removeprefix(self._prefix): size
            for batch in batches.values()
            for name, size in batch.items()
            if name.startswith(self._prefix)
        }
