"""Reads the versions in ``uv.lock``, ``pylock.toml`` (PEP 751) and ``poetry.lock``."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.utils import NormalizedName, canonicalize_name
from packaging.version import Version

from paramserver.base import decode_text
from paramserver.config import parse_toml
from paramserver.remote.ssh.project.declaration import git_url, reading

LOCK_FILES = ("uv.lock", "pylock.toml", "poetry.lock")


@dataclass(frozen=True, slots=True)
class Lock:
    """A lock file and its content, by the packages' names.

    Attributes:
        file: The file; None if the project has none.
        versions: The version for this machine.
        pins: The constraints with which each host gets its version, without a local label.
        commits: The URL of a pinned commit.
    """

    file: Path | None = None
    versions: dict[str, str] = field(default_factory=dict)
    pins: dict[str, list[Requirement]] = field(default_factory=dict)
    commits: dict[str, str] = field(default_factory=dict)


def read_lock(file: Path) -> Lock:
    """Read a lock file.

    Raises:
        UserError: The file is unreadable or malformed.
    """
    lock = Lock(file)
    entries: dict[NormalizedName, list[tuple[Version, str]]] = defaultdict(list)
    with reading(file):
        document = parse_toml(decode_text(file.read_bytes()))
        for package in document.get("package") or document.get("packages", ()):
            name = canonicalize_name(package["name"])
            commit = _commit(package)
            if commit is not None:
                lock.commits[name] = commit
            elif "version" in package:
                entries[name].append((Version(package["version"]), _marker(package)))
        for name, found in entries.items():
            lock.versions[name], lock.pins[name] = _choose(name, found)
    return lock


def _choose(name: str, entries: list[tuple[Version, str]]) -> tuple[str, list[Requirement]]:
    """Return a package's `Lock.versions` and `Lock.pins`, from its locked versions and their markers.

    A lock file may have one version for Python 3.14 and another for later ones, and then each host
    evaluates the markers. If the choice depends on extras or groups, which a host does not know, all
    hosts get this machine's version.
    """
    if len(entries) == 1:
        entries = [(entries[0][0], "")]
    unselected: dict[str, Any] = {"extras": frozenset(), "dependency_groups": frozenset()}
    here = [one for one, marker in entries if not marker or Marker(marker).evaluate(unselected)]
    own = here[-1] if here else entries[0][0]
    if len(here) != 1 or any(re.search("extra|dependency_groups", marker) for _, marker in entries):
        entries = [(own, "")]
    pins = [f"{name}=={one.public}; {marker}".removesuffix("; ") for one, marker in entries]
    return str(own), list(map(Requirement, pins))


def _marker(package: dict[str, Any]) -> str:
    """Return the marker of the machines for which a package is locked; "" for all."""
    marker = package.get("marker") or package.get("markers")
    if isinstance(marker, dict):  # Poetry has one for each group
        marker = marker.get("main")
    markers = package.get("resolution-markers", [marker])
    return " or ".join(filter(None, markers))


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
