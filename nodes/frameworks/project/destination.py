"""Puts returned files into the user's project, unless that could destroy work or plant code."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import stat
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from nodes.frameworks.project.manifest import (
    DriverPath,
    FileVersion,
    ProjectDocument,
    ProjectManifest,
    Stamp,
    is_code,
    is_within,
)
from nodes.frameworks.project.selection import TrackedFiles, is_environment, is_run_directory
from nodes.frameworks.project.store import BlobStore, leads_through_link
from nodes.run import RECIPE_FILE
from paramserver.base import echo, join_first, write_atomic
from paramserver.checkpoint import MODEL_FILE
from paramserver.errors import BadMessage, StorageFailed, UserError
from paramserver.training import EVENTS_FILE, RESULT_FILE, link

DIVERTED = "diverted"
REPLACED = "replaced"
RETURNED_FILE = "returned.json"
_RUN_FILES = {
    "checkpoints",
    MODEL_FILE,
    RECIPE_FILE,
    EVENTS_FILE,
    RESULT_FILE,
    DIVERTED,
    REPLACED,
    RETURNED_FILE,
}
_TOOL_NAMES = re.compile(
    r"\..*|__pycache__|node_modules|.*\.(egg|dist)-info|(gnu)?makefile|dockerfile|pyvenv\.cfg"
    r"|(pyproject|uv)\.toml|setup\.cfg|(tox|pytest)\.ini|requirements.*\.txt|(?-i:HEAD)",
    re.IGNORECASE | re.DOTALL,
)
"""Matches the names of the files and directories from which common tools take commands.

It covers what git cannot: new files, and projects without a repository.
"""


class _Record(ProjectDocument):
    """The content of `RETURNED_FILE`.

    Attributes:
        paths: The returned files, each with the stamp that it got.
        originals: Those that still have content from before the run, of which there is no backup.
        open_logs: Those that a resumed run continues.
    """

    paths: dict[DriverPath, Stamp]
    originals: list[DriverPath] = []  # noqa: RUF012
    open_logs: list[DriverPath] = []  # noqa: RUF012


def _read_record(output: Path) -> _Record:
    try:
        return _Record.decode((output / RETURNED_FILE).read_bytes())
    except OSError, BadMessage:
        return _Record(paths={})


def open_logs(output: Path) -> set[str]:
    """Return the logs that the script of the run in the directory ``output`` has not finished."""
    return set(_read_record(output).open_logs)


def returned_earlier(output: Path) -> dict[str, Stamp]:
    """Return the unchanged files that a run's main worker has sent back to the user's project.

    A resumed run adds them to its project snapshot. Their list is in the run's directory ``output``,
    which may come from someone else. A file counts only if its size and modification time match the
    list, so a forged list cannot make the driver send arbitrary files.
    """
    paths = _read_record(output).paths
    existing = filter(os.path.isfile, paths)
    return {path: paths[path] for path in existing if Stamp.of(os.lstat(path)) == paths[path]}


class Destination:
    """Writes the files that the main worker sends back into the user's project. Its methods block.

    A file that could destroy the user's work or plant code is *diverted* to the run's directory.

    Args:
        manifest: The project's snapshot.
        output: The directory for diverted and replaced files, which is the run's own.
        returned: The result of `returned_earlier`, if the run is resumed.
        started_ns: The time of day at which the snapshot was taken.
    """

    def __init__(
        self,
        manifest: ProjectManifest,
        output: Path,
        returned: Mapping[str, Stamp],
        started_ns: int,
    ) -> None:
        self._manifest = manifest
        self._output = output.resolve()
        self._started_ns = started_ns
        self._directories = {manifest.directory, *manifest.directories}
        self.written = dict(returned)
        self.diverted: set[str] = set()
        record = _read_record(output)
        self._originals = set(record.originals)
        self._open_logs = set(record.open_logs)
        self._logs: dict[str, tuple[Stamp, FileVersion]] = {}  # so that they need not be read again
        self._tracked = TrackedFiles()
        self._notes: dict[str, list[str]] = {}  # the files to which each message applies

    def apply(self, files: Mapping[str, FileVersion | None], store: BlobStore) -> None:
        """Write and delete files, and tell the user about those that were diverted or replaced.

        Raises:
            StorageFailed: A file can be written neither to the project nor to the run's directory.
        """
        self._tracked = TrackedFiles()  # the user may have added files meanwhile
        try:
            # Deletions come last, so that a renamed file exists at all times.
            for path, version in sorted(files.items(), key=lambda item: item[1] is None):
                if version is None:
                    self._delete(path)
                else:
                    self._write(path, version, store)
            if files:
                path = str(self._output / RETURNED_FILE)
                self._output.mkdir(parents=True, exist_ok=True)
                record = _Record.model_construct(
                    paths=self.written,
                    originals=sorted(self._originals),
                    open_logs=sorted(self._open_logs),
                )
                write_atomic(Path(path), record.encode())
        except OSError as error:
            label = self._manifest.label(path)
            raise StorageFailed(f"the driver cannot write {label}: {error.strerror}") from None
        finally:
            for note, paths in self._notes.items():
                # The worker chooses the names, which must not read like a message of their own.
                names = [shlex.quote(self._manifest.label(one)) for one in paths]
                echo(f"{join_first(names, 5)}: {note}")
            self._notes.clear()

    def report(self) -> None:
        """List the returned files for the user, and warn of paths whose new version was diverted."""
        label = self._manifest.label
        own = self.written.keys() - self.diverted - self.displaced()
        if own:
            echo(f"returned by the main worker: {join_first(sorted(map(label, own)), 5)}")
        others = [p for p in self.diverted if os.path.lexists(p) and self._objection(p) is None]
        if others:
            echo(
                f"warning: {join_first(sorted(map(label, others)), 5)}: this run's version is not in "
                f"the project, but in {label(str(self._output / DIVERTED))}"
            )

    def displaced(self) -> set[str]:
        """Return the returned files that the user or another run has since deleted or changed."""
        in_project = self.written.keys() - self.diverted
        changed = {p for p in in_project if not os.path.lexists(p) or self._was_changed(p)}
        return changed | {p for p in self.diverted if not self._aside(DIVERTED, p).exists()}

    def _write(self, path: str, version: FileVersion, store: BlobStore) -> None:
        original = self._manifest.files.get(path)
        is_first = path not in self.written and path not in self.diverted
        if is_first and original is not None and original.blobs == version.blobs:
            return
        self._open_logs.discard(path)
        if version.is_open:
            self._open_logs.add(path)
        if (objection := self._objection(path) or self._git_objection(path)) is None:
            try:
                if os.path.lexists(path) and (path not in self.written or self._was_changed(path)):
                    self._originals.add(path)
                self._update(path, version, store, partial(self._make_way, path))
            except OSError as error:
                objection = error.strerror or str(error)
            else:
                self.written[path] = Stamp.of(os.lstat(path))
                self._delete_diverted(path)
                return
        self._create_private(DIVERTED)
        self._update(str(self._aside(DIVERTED, path)), version, store, lambda: None)
        if path not in self.diverted:
            self.diverted.add(path)
            self._note(path, f"{objection}, so the main worker's version is in", DIVERTED)

    def _update(
        self, path: str, version: FileVersion, store: BlobStore, make_way: Callable[[], None]
    ) -> None:
        """Bring the file at ``path`` to ``version``: keep it, append to it, or else replace it."""
        last = self._logs.pop(path, None)
        known = None
        if last is not None and os.path.lexists(path) and last[0] == Stamp.of(os.lstat(path)):
            known = last[1]
        if not store.complete(version, path, known):
            store.export(version, path, make_way)
            self._originals.discard(path)
        if version.is_log:
            self._logs[path] = (Stamp.of(os.lstat(path)), version)

    def _objection(self, path: str) -> str | None:
        """Return why a worker may not write to ``path``, or None if it may."""
        root = self._manifest.root
        if not is_within(os.path.dirname(path), root):
            return "outside the project"
        if leads_through_link(path):
            return "behind a symbolic link"
        directory = Path(root)
        for name in Path(path).relative_to(root).parts:
            is_own = is_within(self._manifest.directory, str(directory / name))
            if not is_own and (_TOOL_NAMES.fullmatch(name) or is_environment(directory / name)):
                return "hidden, or read by a tool"
            is_reserved = name.lower() in _RUN_FILES
            if is_reserved and (directory == self._output or is_run_directory(directory)):
                return "part of a run's directory"
            directory /= name
        return "code" if is_code(path) or is_program(path) else None

    def _git_objection(self, path: str) -> str | None:
        """Return why ``path`` must stay as it is unless ``project.overwrite`` names it, or None."""
        if any(is_within(path, allowed) for allowed in self._manifest.overwrite):
            return None
        try:
            return "tracked by git and not in project.overwrite" if path in self._tracked else None
        except UserError as error:
            return str(error)

    def _make_way(self, path: str) -> None:
        """Back up a file from before the run, or raise `FileExistsError` if it must stay."""
        if not os.path.lexists(path):
            return
        if self._was_changed(path):
            raise FileExistsError("changed here during the run")
        if path not in self.written or path in self._originals:
            # The worker may never have seen this file, to which its script meant to append.
            backup = self._aside(REPLACED, path)
            self._create_private(REPLACED)
            backup.parent.mkdir(parents=True, exist_ok=True)
            while os.path.lexists(backup):  # from before the run was resumed
                backup = backup.with_name(f"{backup.name}~")
            link(Path(path), backup)
            self._note(path, "replaced; the version from before the run is in", REPLACED)

    def _was_changed(self, path: str) -> bool:
        status = os.lstat(path)
        if not stat.S_ISREG(status.st_mode):
            return True
        if path in self.written:
            return Stamp.of(status) != self.written[path]
        if path in self._manifest.files:
            return Stamp.of(status) != self._manifest.files[path].stamp
        return status.st_ctime_ns >= self._started_ns

    def _delete(self, path: str) -> None:
        """Delete a file if this run has written it, and then the new directories that are empty."""
        is_own = path in self.written and path not in self._originals
        if not is_own and (path in self._manifest.files or path in self.written):
            self._notes.setdefault("deleted by the script, but kept here", []).append(path)
        self._delete_diverted(path)
        with contextlib.suppress(OSError):
            if is_own and not (
                self._objection(path) or self._git_objection(path) or self._was_changed(path)
            ):
                os.unlink(path)
                del self.written[path]
                while (path := os.path.dirname(path)) not in self._directories:
                    os.rmdir(path)

    def _delete_diverted(self, path: str) -> None:
        if path in self.diverted:
            self._aside(DIVERTED, path).unlink(missing_ok=True)
            self.diverted.remove(path)

    def _create_private(self, folder: str) -> None:
        """Create a folder for versions of the user's files, which may come from a private place."""
        (self._output / folder).mkdir(mode=0o700, parents=True, exist_ok=True)

    def _aside(self, folder: str, path: str) -> Path:
        """Return the path under ``folder`` in the run's directory for a diverted or replaced file.

        Components named ``..`` or ``.git`` get an underscore, so that the file can neither leave the
        folder nor create a repository.
        """
        parts = Path(os.path.relpath(path, self._manifest.root)).parts
        names = [f"_{name}" if name.lower() in ("..", ".git") else name for name in parts]
        return self._output.joinpath(folder, *names)

    def _note(self, path: str, text: str, folder: str) -> None:
        place = self._manifest.label(str(self._output / folder))
        self._notes.setdefault(f"{text} {place}", []).append(path)


def is_program(path: str) -> bool:
    """Return True for an existing program. Some file systems mark every file as executable."""
    if not (os.path.isfile(path) and os.access(path, os.R_OK | os.X_OK)):
        return False
    with open(path, "rb") as file:
        return file.read(4).startswith((b"#!", b"\x7fELF"))
