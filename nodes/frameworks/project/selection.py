"""Decides which of the user's files belong to the snapshot of a project."""

from __future__ import annotations

import os
import re
import stat
import subprocess
from collections.abc import Collection
from pathlib import Path

from nodes.frameworks.project.manifest import MAX_FILES, fold_path, is_within
from paramserver.errors import UserError
from paramserver.files import PARTIAL_PREFIX
from paramserver.training import EVENTS_FILE, LOCK_FILE, RESULT_FILE

GIT_TIMEOUT = 60.0
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
_TOOL_FILES = re.compile(
    r"\.(git|hg|svn|tox|cache|\w+_cache|ipynb_checkpoints|DS_Store)|__pycache__|node_modules"
    rf"|{re.escape(PARTIAL_PREFIX)}.*"
)
_SECRET_NAMES = re.compile(
    r"\.env.*|.*\.(env|pem|key|p12|pfx|jks|ppk|keytab|secret|token|tfstate)|id_(rsa|dsa|ecdsa|ed25519).*"
    r"|\.(ssh|aws|azure|gnupg|kube|docker|config|netrc|pypirc|npmrc|pgpass|s3cfg|boto|\w+_history)"
    r"|(.*[._-])?(secrets?|credentials?|api_?key)(\.(json|ya?ml|toml|ini|cfg|txt|csv))?"
    r"|kaggle\.json|kubeconfig|token\.(json|txt)|\.?(hf|api|access|auth)_token(\.txt)?",
    re.IGNORECASE,
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY[A-Z ]*-----(\s|\\n)+[\w+/:, -]{20}")
MAX_KEY_BYTES = 16 << 10
"""Larger files are not searched for a private key."""


def find_root(directory: Path) -> Path:
    """Return the git work tree that contains a directory and does not ignore it, or the directory."""
    for parent in (directory, *directory.parents):
        if os.path.exists(parent / ".git"):
            # A repository of dotfiles does not make the whole home directory one project.
            if parent == directory or str(parent) == os.path.expanduser("~"):
                return directory
            return directory if _git(str(parent), "check-ignore", str(directory)) else parent
    return directory


def _git(directory: str, *arguments: str) -> str:
    try:
        done = subprocess.run(
            ["git", "-C", directory, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = str(error)
    else:
        if done.returncode in (0, 1):  # 1 means that nothing has matched
            return os.fsdecode(done.stdout)
        reason = done.stderr.decode(errors="replace").partition("\n")[0]
    raise UserError(f"cannot ask git about the files in {directory}: {reason}")


class TrackedFiles:
    """Tells which paths git tracks. An instance asks each repository only once."""

    def __init__(self) -> None:
        self._tracked: dict[Path, set[str]] = {}

    def __contains__(self, path: str) -> bool:
        """Return True if the innermost repository tracks ``path``; raise `UserError` if git fails."""
        name, tracked = self._look_up(path)
        # A tracked parent is a submodule that is not checked out.
        return any(str(one) in tracked for one in (name, *name.parents))

    def has_any_in(self, directory: str) -> bool:
        """Return True if the repository around a directory tracks a file in it."""
        name, tracked = self._look_up(directory)
        prefix = f"{name}/"
        return any(one.startswith(prefix) for one in tracked)

    def _look_up(self, path: str) -> tuple[Path, set[str]]:
        """Return a path within its innermost repository, and the files that this tracks."""
        parents = Path(path).parents
        root = next((parent for parent in parents if os.path.exists(parent / ".git")), None)
        if root is None:
            return Path(), set()
        if root not in self._tracked:
            self._tracked[root] = set(fold_path(_git(str(root), "ls-files", "-z")).split("\0"))
        return Path(fold_path(os.path.relpath(path, root))), self._tracked[root]


def is_environment(directory: str | Path) -> bool:
    """Return True for a virtual environment, or one of conda."""
    return any(os.path.exists(f"{directory}/{name}") for name in ENVIRONMENT_MARKERS)


def is_run_directory(directory: str | Path) -> bool:
    """Return True for the directory of a run that has started."""
    return os.path.exists(f"{directory}/{EVENTS_FILE}") and any(
        os.path.exists(f"{directory}/{name}") for name in (RESULT_FILE, LOCK_FILE)
    )


def holds_private_key(path: str, size: int) -> bool:
    """Return True if a small file contains a private key, as a service account's credentials do."""
    return size <= MAX_KEY_BYTES and _PRIVATE_KEY.search(Path(path).read_bytes()) is not None


def _readers(path: str) -> int:
    """Return the bits of a mode that let the group and others read a path. No link is followed."""
    try:
        mode = os.lstat(path).st_mode
    except OSError:  # it is left out for that reason
        mode = 0o777
    if stat.S_ISDIR(mode):
        mode &= mode << 2  # its files are readable only with the right to enter it
    return mode & (stat.S_IRGRP | stat.S_IROTH)


class FileSelection:
    """Collects the files of a snapshot. All paths are absolute and normalized.

    No list can have every name of a secret, but tools and users make such files private. So an
    untracked file stays back if its mode, or that of a directory above it, keeps out a group or others
    who may read the script. The directories that contain the script or all of the project do not count.

    Args:
        script: The script's real path.
        excluded: The paths to leave out without notice.
        secrets: The real paths of the run's own credentials.
        suffix: Only files whose names end in this are collected.

    Attributes:
        files: The status of each file.
        directories: The directories.
        omitted: What git ignores, secrets, unreadable files, and links that leave the project.
        private: What was left out because it is more private than the script.
    """

    def __init__(
        self, script: str, excluded: Collection[str], secrets: Collection[str], suffix: str
    ) -> None:
        self._script = script
        self._tracked = TrackedFiles()
        self._top = script  # what is being added
        self._readers = 0  # the bits of a mode that a file must have
        self._is_closed: dict[str, bool] = {}  # by directory
        self._excluded = excluded
        self._secrets = secrets
        self._suffix = suffix
        self._ignored: set[str] = set()
        self._home = os.path.realpath(os.path.expanduser("~"))
        self._visited = 0
        self.files: dict[str, os.stat_result] = {}
        self.directories: set[str] = set()
        self.omitted: set[str] = set()
        self.private: set[str] = set()

    def add_project(self, directory: str) -> None:
        """Add the files in a directory that git does not ignore.

        Raises:
            UserError: There are too many files, or git has failed.
        """
        if str(find_root(Path(directory))) != directory:
            self._ask_git(directory)
        self._begin(directory, _readers(self._script))
        self._add(directory, directory, ())

    def add_named(self, path: str) -> None:
        """Add a file, or all of a directory except for its secrets. Links are followed."""
        # Whoever names a private directory means its files, which are as private.
        self._begin(path, _readers(self._script) & _readers(os.path.realpath(path)))
        self._add(path, None, ())

    def _begin(self, top: str, readers: int) -> None:
        self._top = os.path.realpath(top)
        self._readers = readers
        self._is_closed.clear()

    def _ask_git(self, directory: str) -> None:
        options = ("-z", "--others", "--ignored", "--exclude-standard", "--directory")
        for name in _git(directory, "ls-files", *options).split("\0")[:-1]:
            self._ignored.add(os.path.normpath(os.path.join(directory, name)))

    def _add(self, path: str, project: str | None, parents: tuple[str, ...]) -> None:
        self.omitted.discard(path)
        if not os.access(path, os.R_OK):
            self.omitted.add(path)
            return
        status = os.stat(path)
        if stat.S_ISDIR(status.st_mode):
            real = os.path.realpath(path)
            if real not in parents:  # links may form a cycle
                self._add_directory(path, project, (*parents, real))
        elif stat.S_ISREG(status.st_mode):
            self.files[path] = status

    def _add_directory(self, directory: str, project: str | None, parents: tuple[str, ...]) -> None:
        """Add a directory's entries. ``parents`` has the real paths down to the directory's own."""
        self.directories.add(directory)
        if project is not None and os.path.exists(f"{directory}/.git"):  # also that of a submodule
            self._ask_git(parents[-1])
        with os.scandir(directory) as entries:
            for entry in entries:
                self._visited += 1
                if self._visited > MAX_FILES:
                    raise UserError(
                        f"the project has more than {MAX_FILES:,} files, such as those in "
                        f"{directory}: pack them into an archive, or pass --exclude PATH"
                    )
                if not self._is_candidate(entry):
                    continue
                if self._may_send(os.path.join(parents[-1], entry.name), project) and (
                    not entry.is_symlink() or self._may_follow(entry.path, project)
                ):
                    self._add(entry.path, project, parents)
                elif entry.path not in self.files:
                    self.omitted.add(entry.path)
                    if self._is_private(os.path.realpath(entry.path)):
                        self.private.add(entry.path)
                    if os.path.isdir(entry):  # the script may expect to write there
                        self.directories.add(entry.path)

    def _is_candidate(self, entry: os.DirEntry[str]) -> bool:
        if entry.path in self._excluded or _TOOL_FILES.fullmatch(entry.name):
            return False
        is_directory = os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
        if is_directory:
            return not (is_environment(entry.path) or is_run_directory(entry.path))
        return entry.name.endswith(self._suffix)

    def _may_send(self, real: str, project: str | None) -> bool:
        directory, name = os.path.split(real)
        if real in self._secrets or _SECRET_NAMES.fullmatch(name):
            return False
        if project is not None and directory == self._home and name.startswith("."):
            return False  # any program may keep its credentials there
        if project is not None and real in self._ignored:
            return False
        if not self._is_private(real) or real in self._tracked:
            return True
        return os.path.isdir(real) and self._tracked.has_any_in(real)

    def _is_private(self, real: str) -> bool:
        """Return True if a path is more private than the script, or is in such a directory."""
        if is_within(self._script, real) or is_within(self._top, real):
            return False
        directory = os.path.dirname(real)
        if directory not in self._is_closed:
            self._is_closed[directory] = self._is_private(directory)
        return self._is_closed[directory] or bool(self._readers & ~_readers(real))

    def _may_follow(self, link: str, project: str | None) -> bool:
        """Return False if a link would bring in a file that is otherwise left out."""
        target = os.path.realpath(link)
        if project is not None and not is_within(target, project):
            return False
        while not is_within(link, target):
            if target in self._excluded or target.endswith("/.git"):
                return False
            if not self._may_send(target, project):
                return False
            target = os.path.dirname(target)
        return True
