"""Takes the snapshot of a project, and keeps snapshots in a machine's cache.

Each snapshot is one entry of the cache, with all of its blobs. It takes the blobs of unchanged files
from the project's previous snapshot, as hard links, so those files are neither read nor sent again.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import secrets
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path

from nodes.frameworks.command import ScriptCommand
from nodes.frameworks.project.destination import is_program
from nodes.frameworks.project.manifest import (
    FileVersion,
    ProjectDocument,
    ProjectManifest,
    Stamp,
    blob_sizes,
    is_within,
    path_in,
)
from nodes.frameworks.project.packs import PackedStore
from nodes.frameworks.project.selection import FileSelection, find_root, holds_private_key
from nodes.frameworks.project.store import BlobStore
from nodes.frameworks.settings import ScriptConfig
from paramserver.base import POLL_INTERVAL, content_hash, draw_status, echo, format_bytes
from paramserver.errors import BadMessage, UserError
from paramserver.files import Cache, CachedBlobs
from paramserver.training import RUNS

MAX_OMITTED = 1000
TIMESTAMP_TICK = 0.02
"""The seconds within which two writes may give a file the same time."""


def wait_for_tick(times_ns: Iterable[int]) -> None:
    """Sleep until the file system's clock has advanced, so that any later write can be detected.

    ``times_ns`` are modification times of files, from which the clock's resolution is guessed.
    """
    # Some file systems, such as Lustre, record only whole seconds.
    is_coarse = any(one % 1_000_000_000 == 0 for one in times_ns)
    time.sleep(TIMESTAMP_TICK + (1.0 if is_coarse else 0.0))


class ByteProgress:
    """A callback that counts processed bytes, and periodically passes a progress line to ``show``."""

    def __init__(self, activity: str, total: int, show: Callable[[str], object]) -> None:
        self._activity = activity
        self._total = total
        self._show = show
        self._done = 0
        self._shown_at = time.monotonic()

    def __call__(self, size: int) -> None:
        """Count ``size`` more bytes."""
        self._done += size
        if time.monotonic() - self._shown_at >= POLL_INTERVAL:
            self._shown_at = time.monotonic()
            self._show(
                f"{self._activity}: {format_bytes(self._done)} of {format_bytes(self._total)}"
            )


class ProjectSnapshot:
    """A snapshot in this machine's cache, which keeps it for as long as this object exists.

    The entry has the ``name``, or by default the snapshot's digest.

    Attributes:
        manifest: Its files.
        digest: The hash of the encoded manifest.
        entry: Its entry of the cache.
        store: Its blobs. On a worker, some may still be missing.
        private: Where it was taken, what it lacks because that is more private than the script.
    """

    def __init__(self, manifest: ProjectManifest, cache: Cache, name: str | None = None) -> None:
        self.manifest = manifest
        self.digest = content_hash(manifest.encode())
        self.entry = CachedBlobs(cache, name or self.digest)
        self.store = PackedStore(self.entry.directory, manifest.packs)
        self.private: set[str] = set()

    def worker_options(self, *, in_place: bool) -> list[str]:
        """Return the options that make workers execute this snapshot, in place or in new copies."""
        options = ["--snapshot", self.manifest.pinned_hash()]
        return options if in_place else [*options, "--copy", secrets.token_hex(8)]


class _Index(ProjectDocument):
    """The previous snapshot's files, each with its ``st_ctime_ns``, which reveals any later write."""

    files: dict[str, tuple[int, FileVersion]] = {}  # noqa: RUF012


def take_snapshot(
    config: ScriptConfig,
    script: Sequence[str],
    output: Path,
    returned: Collection[str] = (),
    open_logs: Collection[str] = (),
) -> ProjectSnapshot:
    """Take the snapshot of the project in the current directory.

    Args:
        config: The run's settings.
        script: The script's path, or ``-m`` and its module, and then its arguments.
        output: The run's directory, which is left out.
        returned: The files that the run has returned before it was resumed.
        open_logs: Those of them that the main worker is to continue.

    Raises:
        UserError: The project is too large or is being written, or an included path is missing.
        NotReady: The cache is not writable.
    """
    cache = Cache.default()
    command = ScriptCommand.parse(script)
    file = command.require_file().resolve()
    named = [_normalize(path) for path in config.project.include]
    for path in named:
        if not os.access(path, os.R_OK):
            raise UserError(f"--include {path}: no such file or directory, or it is unreadable")
    excluded = {_normalize(path) for path in (*config.project.exclude, output, cache.directory)}
    for path in map(str, config.project.exclude):
        if not os.path.lexists(path) and not config.works_in_place:
            echo(f"warning: --exclude {path} leaves nothing out: no such file or directory")
    selection = FileSelection(
        str(file), excluded, _credentials(config), ".py" if config.works_in_place else ""
    )
    root = os.getcwd()
    code = _code_directory(command, file)
    libraries = _libraries(config, file)
    try:
        root = str(find_root(Path(root)))
        selection.add_project(root)
        if code is not None and not is_within(code, root):
            selection.add_project(code)
        for directory in sorted(libraries.keys() - excluded):
            if directory not in selection.directories or directory in selection.omitted:
                selection.add_project(directory)
        _check_size(selection, root, named, returned, config.project.max_size)
    except (UserError, OSError) as error:
        if not config.works_in_place:
            raise UserError(str(error)) from None
        echo(f"do not edit the script's modules during this run, as they have no snapshot: {error}")
        selection.files.clear()
    if config.works_in_place:
        named = []
        returned = ()
    if code is not None:
        named.append(str(file))
    for path in (*named, *returned):
        selection.add_named(path)
    if output.parent != RUNS:  # the script may know the name, and write there
        selection.directories.add(_normalize(output))
    key = content_hash(os.fsencode(f"project {root} {config.works_in_place}"))
    with cache.writing(), cache.scratch() as scratch:
        files = _store_files(selection, named, cache, key, scratch)
        imported = [*filter(None, [code]), *map(os.path.realpath, filter(None, sys.path))]
        if not config.works_in_place:
            imported += [*_editable_directories(files), *libraries.values()]
        arguments = _locate_arguments(command, file, [root, *named, code or root])
        resumed = {
            path: files[path]._replace(is_open=path in open_logs)
            for path in returned
            if path in files
        }
        repository = os.path.join(root, ".git")
        manifest = ProjectManifest(
            root=root,
            directory=os.getcwd(),
            files=files | resumed,
            directories=[] if config.works_in_place else sorted(selection.directories),
            omitted=sorted(selection.omitted - {_normalize(RUNS)})[:MAX_OMITTED],
            search_path=[path for path in dict.fromkeys(imported) if path in selection.directories],
            arguments=arguments,
            outside=_paths_outside(command, arguments),
            returned=sorted(resumed),
            overwrite=[*map(_normalize, config.project.overwrite)],
            repository=repository if os.path.isdir(repository) else None,
            programs=[str(file), *(p for p in files if files[p].is_executable and is_program(p))],
        )
        snapshot = ProjectSnapshot(manifest, cache)
        snapshot.store.adopt(BlobStore(scratch), blob_sizes(files.values()))
    snapshot.private = selection.private & selection.omitted - {_normalize(RUNS)}
    # A key that was named this time must be searched for, and found, the next time.
    known = {
        path: (selection.files[path].st_ctime_ns, version)
        for path, version in files.items()
        if path not in named or not holds_private_key(path, version.size)
    }
    cache.remember(key, snapshot.digest, _Index.model_construct(files=known).encode())
    return snapshot


def _libraries(config: ScriptConfig, script: Path) -> dict[str, str]:
    """Return the directory of each local package that SSH hosts need, and its entry of ``sys.path``."""
    if config.launch.on != "ssh" or config.works_in_place:
        return {}
    from paramserver.remote import ProjectDependencies

    libraries = ProjectDependencies(config.launch.ssh, script).libraries
    return {str(one.directory): str(one.search_path) for one in libraries.values()}


def _normalize(path: str | Path) -> str:
    """Make a path absolute, and resolve the links that lead to the working directory or its parents."""
    absolute = Path(os.path.abspath(path))
    directory = os.getcwd()
    for parent in (absolute, *absolute.parents):
        real = os.path.realpath(parent)
        if is_within(directory, real):
            return str(real / absolute.relative_to(parent))
    return str(absolute)


def _editable_directories(files: Collection[str]) -> Iterator[str]:
    """Yield the parents of the top-level packages among ``files`` that this Python would import.

    ``pip install -e`` may provide them through an import hook instead of ``sys.path``. That hook would
    lead a worker to the user's live files, or to an old clone on its host.
    """
    for path in files:
        package, name = os.path.split(path)
        parent, module = os.path.split(package)
        if name == "__init__.py" and module.isidentifier() and f"{parent}/{name}" not in files:
            with contextlib.suppress(ImportError, ValueError):
                spec = importlib.util.find_spec(module)  # which does not execute the package
                if spec is not None and spec.origin and os.path.realpath(spec.origin) == path:
                    yield parent


def _credentials(config: ScriptConfig) -> set[str]:
    cluster = config.cluster
    zookeeper = config.cluster.zookeeper
    files = [cluster.secret_file, cluster.tls.key_file, config.status.token_file]
    files += [zookeeper.auth_file, zookeeper.key_file, *config.launch.env_files]
    return {os.path.realpath(file) for file in files if file is not None}


def _code_directory(command: ScriptCommand, file: Path) -> str | None:
    """Return the directory from which a script imports its modules; None for an installed module."""
    if not command.is_module:
        return str(file.parent)
    if {"site-packages", "dist-packages"} & {*file.parts}:
        return None
    is_package = file.stem == "__main__" and command.name != "__main__"
    return str(file.parents[command.target.count(".") + is_package])


def _check_size(
    selection: FileSelection, root: str, named: Sequence[str], returned: Collection[str], limit: int
) -> None:
    sizes: Counter[str] = Counter()
    for path, status in selection.files.items():
        if path not in returned and not any(is_within(path, one) for one in named):
            top = path.removeprefix(root + "/").partition("/")[0]
            sizes[os.path.join(root, top) if top else path] += status.st_size
    if sizes.total() > limit:
        largest = (f"{os.path.relpath(p)} ({format_bytes(n)})" for p, n in sizes.most_common(3))
        raise UserError(
            f"the project has {format_bytes(sizes.total())}, and project.max_size is "
            f"{format_bytes(limit)}; the largest parts are {', '.join(largest)}: pass "
            "--include PATH for data that the script needs, and --exclude PATH for the rest"
        )


def _store_files(
    selection: FileSelection, named: Collection[str], cache: Cache, key: str, directory: Path
) -> dict[str, FileVersion]:
    """Put the blobs of the selected files into ``directory``, and omit unnamed private keys."""
    store = BlobStore(directory)
    files = dict[str, FileVersion]()
    if (previous := cache.recall(key)) is not None:
        earlier = BlobStore(cache.path(previous[0]))
        with contextlib.suppress(BadMessage):
            for path, (changed_ns, version) in _Index.decode(previous[1]).files.items():
                status = selection.files.get(path)
                if status and (status.st_ctime_ns, Stamp.of(status)) == (changed_ns, version.stamp):
                    sizes = blob_sizes([version])
                    store.adopt(earlier, sizes)
                    if not store.missing(sizes):
                        files[path] = version
    new = {path: Stamp.of(status) for path, status in selection.files.items() if path not in files}
    total = sum(stamp.size for stamp in new.values())
    cache.make_room(total)
    store = BlobStore(directory, ByteProgress("reading the project", total, draw_status))
    wait_for_tick(selection.files[path].st_ctime_ns for path in new)
    try:
        for path, stamp in new.items():
            with contextlib.suppress(FileNotFoundError):  # it was a temporary file
                if path not in named and holds_private_key(path, stamp.size):
                    selection.omitted.add(path)
                else:
                    files[path] = _store_file(store, path)
    finally:
        draw_status("")
    return dict(sorted(files.items()))


def _store_file(store: BlobStore, path: str) -> FileVersion:
    for _ in range(3):  # a log may have got another line
        if (version := store.add_file(path, Stamp.of(os.stat(path)))) is not None:
            return version
    raise UserError(f"{path} is being written: wait until it is complete, or pass it to --exclude")


def _locate_arguments(command: ScriptCommand, file: Path, sent: Sequence[str]) -> dict[str, str]:
    """Map the command's paths that lie within ``sent`` to their normalized forms, following links."""
    located = {} if command.is_module else {command.target: str(file)}
    for path in filter(os.path.isabs, map(path_in, command.arguments)):
        for form in (os.path.realpath(path), os.path.normpath(path)):
            if any(is_within(form, one) for one in sent):
                located[path] = form
    return located


def _paths_outside(command: ScriptCommand, located: Collection[str]) -> list[str]:
    """Return the script's arguments that are absolute paths, or start with ``~/``, and are not sent."""
    paths = [one if one.startswith("~/") else path_in(one) for one in command.arguments]
    return [
        path
        for path in dict.fromkeys(paths)
        if path.startswith(("/", "~/")) and path not in located and path != os.devnull
    ]
