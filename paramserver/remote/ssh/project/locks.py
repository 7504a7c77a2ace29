"""Reads the versions in ``uv.lock``, ``pylock.toml`` (PEP 751) and ``poetry.lock``."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from packaging.markers import Marker
from packaging.utils import canonicalize_name
from packaging.version import Version

from paramserver.remote.ssh.project.declaration import git_url, reading

LOCK_FILES = ("uv.lock", "pylock.toml", "poetry.lock")


@dataclass(frozen=True, slots=True)
class Lock:
    """A lock file, each package's version in it, and the URL of each commit that it pins."""

    file: Path | None = None
    versions: dict[str, str] = field(default_factory=dict)
    commits: dict[str, str] = field(default_factory=dict)


def read_lock(file: Path) -> Lock:
    """Read a lock file. Of several versions of a package, all hosts get the one for this machine.

    Raises:
        UserError: The file is unreadable or malformed.
    """
    lock = Lock(file)
    with reading(file):
        document = tomllib.loads(file.read_text("utf-8"))
        for package in document.get("package") or document.get("packages", ()):
            name = canonicalize_name(package["name"])
            commit = _commit(package)
            if commit is not None:
                lock.commits[name] = commit
            elif "version" in package and (name not in lock.versions or _applies_here(package)):
                lock.versions[name] = str(Version(package["version"]))
    return lock


def _applies_here(package: dict[str, Any]) -> bool:
    marker = package.get("marker") or package.get("markers")
    if isinstance(marker, dict):  # Poetry has one for each group
        marker = marker.get("main")
    markers = package.get("resolution-markers", [marker])
    unselected: dict[str, Any] = {"extras": frozenset(), "dependency_groups": frozenset()}
    return any(one is None or Marker(one).evaluate(unselected) for one in markers)


def _commit(package: dict[str, Any]) -> str | None:
    source = package.get("source") or package.get("vcs", {})
    if "git" in source:
        url = urlsplit(source["git"])
        repository = url._replace(query="", fragment="").geturl()
        return git_url(repository, url.fragment, dict(parse_qsl(url.query)).get("subdirectory"))
    if source.get("type") == "git":
        commit = source.get("resolved_reference") or source["commit-id"]
        return git_url(source["url"], commit, source.get("subdirectory"))
    return None
