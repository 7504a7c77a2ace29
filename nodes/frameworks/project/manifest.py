"""The documents that describe a project's files. No I/O.

Every file is named by its absolute path on the driver's machine. A working copy has those paths below
its own root, so relative paths between the files stay valid, also those with ``..``.
"""

from __future__ import annotations

import json
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Annotated, Literal, NamedTuple, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from paramserver.base import content_hash
from paramserver.config import parse_strict
from paramserver.errors import BadMessage, InvalidDocument
from paramserver.files.messages import BlobDigest

BLOB_BYTES = 4 << 20
"""The size of the blobs into which a file is cut. A file that grows keeps its earlier blobs."""
LOG_BLOB_BYTES = (BLOB_BYTES, BLOB_BYTES >> 4, BLOB_BYTES >> 8)
"""The sizes of a log's blobs. They shrink toward its end, so a new line changes only a small one."""
MAX_FILES = 200_000
MAX_DOCUMENT_BYTES = 128 << 20
CODE_SUFFIXES = (".py", ".pyc", ".pyw", ".pyx", ".so", ".dylib", ".sh", ".ipynb")
_NAMES_CODE = re.compile(r"/(\.git|[^/]*\.(dist|egg)-info)(/|$)|(?-i:/HEAD$)", re.IGNORECASE)
"""Matches the paths in which git and Python look up the hooks and the plug-ins that they run."""


def _check_path(path: str) -> str:
    first, *parts = path.split("/")
    if path != "/" and (first or not parts or {"", ".", ".."} & {*parts} or 0 in os.fsencode(path)):
        raise ValueError("must be a normalized absolute path")
    return path


DriverPath = Annotated[str, AfterValidator(_check_path)]
Pack = list[tuple[BlobDigest, Annotated[int, Field(ge=0, le=BLOB_BYTES)]]]
"""The digests and sizes of blobs whose concatenation is stored as one blob; see `packs`."""


def is_within(path: str, directory: str) -> bool:
    """Return True if the normalized ``path`` is ``directory``, or lies below it."""
    return path == directory or path.startswith(directory.rstrip("/") + "/")


def is_code(path: str) -> bool:
    """Return True if a file's name marks it as a module or a program."""
    return path.lower().endswith(CODE_SUFFIXES)


def fold_path(path: str) -> str:
    """Return one spelling for all paths that macOS takes for the same."""
    return unicodedata.normalize("NFD", path).casefold()


def _with_parents(paths: Iterable[str]) -> set[str]:
    """Return absolute ``paths`` together with all directories above them."""
    found = {"/"}
    for path in paths:
        while path not in found:
            found.add(path)
            path = os.path.dirname(path)
    return found


class Stamp(NamedTuple):
    """A file's size in bytes and its modification time, which show whether it has been written."""

    size: int
    modified_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> Stamp:
        """Return the stamp in the result of `os.stat`."""
        return cls(status.st_size, status.st_mtime_ns)


class FileVersion(NamedTuple):
    """A file's content, as the digests of its consecutive blobs, and its attributes.

    Attributes:
        is_log: True if the file is expected to grow; see `LOG_BLOB_BYTES`.
        is_open: True for a log that the script has not finished, and that a new main worker continues.
    """

    size: Annotated[int, Field(ge=0)]
    blobs: list[BlobDigest]
    modified_ns: Annotated[int, Field(gt=-(1 << 63), lt=1 << 63)] = 0
    is_executable: bool = False
    is_log: bool = False
    is_open: bool = False

    @property
    def stamp(self) -> Stamp:
        """The file's size and modification time, which it also has when it is extracted."""
        return Stamp(self.size, self.modified_ns)

    def layout(self) -> Iterator[tuple[str, int, int]]:
        """Yield the digest, the offset and the size of each blob."""
        for digest, span in zip(self.blobs, blob_spans(self.size, self.is_log), strict=False):
            yield digest, *span


def blob_spans(size: int, is_log: bool) -> Iterator[tuple[int, int]]:
    """Yield the offset and the size of each blob of a file that has ``size`` bytes."""
    start = 0
    for length in LOG_BLOB_BYTES if is_log else (BLOB_BYTES,):
        while start + length <= size:
            yield start, length
            start += length
    if start < size:
        yield start, size - start


def blob_sizes(files: Iterable[FileVersion | None]) -> dict[str, int]:
    """Return the size in bytes of each blob of some files, by digest."""
    return {digest: size for file in files if file is not None for digest, _, size in file.layout()}


class ProjectDocument(BaseModel):
    """The base class of the file lists that a driver and its workers exchange as JSON.

    The standard library encodes them instead of pydantic, because a file's name need not be UTF-8.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    format: Literal[1] = 1

    def encode(self) -> bytes:
        """Return the document as JSON."""
        return json.dumps(dict(self)).encode()

    @classmethod
    def decode(cls, text: bytes) -> Self:
        """Return the document that `encode` has written, or raise `BadMessage`."""
        try:
            return parse_strict(cls, json.loads(text))
        except (ValueError, RecursionError, InvalidDocument) as error:
            raise BadMessage(f"invalid list of files: {error}") from None


class ProjectManifest(ProjectDocument):
    """Lists the files and directories of a project snapshot.

    Attributes:
        root: The project's directory.
        directory: The script's working directory, which is within ``root``.
        files: The files. For workers that work in place, these are only the Python sources.
        directories: The directories that a working copy has even if they are empty.
        omitted: Files and directories that were left out, and that the user might miss.
        search_path: The project's directories from which the driver's Python imports.
        arguments: The absolute paths in the script's command that lead into the snapshot, each with
            its normalized form.
        outside: The other absolute paths in that command, which mean a host's own files.
        returned: The files that the run had returned before it was resumed.
        overwrite: The paths of ``project.overwrite``.
        repository: The project's ``.git``, if that is a directory which ``--include`` could send.
        packs: The packs in which hosts keep the small blobs, by digest. They need not be trusted,
            because each blob is verified when it is read.
        programs: The script and the project's executables, whose names need not mark them as code.
    """

    root: DriverPath
    directory: DriverPath
    files: dict[DriverPath, FileVersion]
    directories: list[DriverPath] = []
    omitted: list[DriverPath] = []
    search_path: list[DriverPath] = []
    arguments: dict[str, DriverPath] = {}
    outside: list[str] = []
    returned: list[DriverPath] = []
    overwrite: list[DriverPath] = []
    repository: DriverPath | None = None
    packs: dict[BlobDigest, Pack] = {}
    programs: list[DriverPath] = []

    def is_pinned(self, path: str) -> bool:
        """Return True if only the user's snapshot may provide ``path``, because it decides what runs.

        That includes the directories of code. For example, if a host could replace ``src`` with a ZIP
        file, Python would import from that file.
        """
        folded = fold_path(path)
        return is_code(folded) or folded in self._code_paths or bool(_NAMES_CODE.search(path))

    @cached_property
    def _code_paths(self) -> set[str]:
        paths = (self.directory, *self.search_path, *self.programs, *filter(is_code, self.files))
        return _with_parents(map(fold_path, paths))

    def pinned_hash(self) -> str:
        """Return the hash that a worker is started for.

        It covers all but the files that a run may write, because a driver that takes a run over adds
        those to the snapshot.
        """
        files = {path: file for path, file in self.files.items() if self.is_pinned(path)}
        pinned = self.model_copy(update={"files": files, "returned": [], "packs": {}})
        return content_hash(pinned.encode())

    def all_directories(self) -> set[str]:
        """Return every directory of a new working copy, including the parents of the project."""
        return _with_parents((self.directory, *self.directories, *map(os.path.dirname, self.files)))

    def code_hash(self) -> str:
        """Return a hash of the Python sources, which stays the same if the project is moved."""
        sources = [
            (os.path.basename(path), file.blobs)
            for path, file in self.files.items()
            if path.endswith(".py")
        ]
        return content_hash(json.dumps(sorted(sources)).encode())[:16]

    def label(self, path: str) -> str:
        """Return a path for a message, as the user would type it."""
        return os.path.relpath(path, self.directory).encode(errors="replace").decode()


class FileChanges(ProjectDocument):
    """The files that a main worker has written or deleted in its working copy.

    Attributes:
        files: The new version of each file, or None if it was deleted.
        unfinished: The files that are being written. Of these, only logs are also in ``files``.
        directories: All directories that the script has created, for the other working copies.
    """

    files: dict[DriverPath, FileVersion | None]
    unfinished: list[DriverPath] = []
    directories: list[DriverPath] = []


def path_in(argument: str) -> str:
    """Return the part of an argument that may be an absolute path, as in ``--data=/path``."""
    return argument if argument.startswith("/") else argument.partition("=")[2]
