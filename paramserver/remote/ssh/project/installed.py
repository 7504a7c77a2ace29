"""Looks up the packages in this Python's environment, and where they were installed from."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Collection, Iterable, Iterator
from importlib.metadata import Distribution, PackageNotFoundError, distribution, distributions
from pathlib import Path
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from paramserver.remote.ssh.project.declaration import git_url, local_path
from paramserver.remote.ssh.project.imports import is_installed_file
from paramserver.remote.ssh.wheel import PACKAGES


def providers(modules: Collection[str]) -> set[str]:
    """Return the names of the installed distributions that contain one of ``modules``.

    `importlib.metadata.packages_distributions` takes seconds in a large environment, and would name
    every distribution that shares a namespace such as ``google``.
    """
    foreign = [name for name in modules if name.partition(".")[0] not in PACKAGES]
    if not foreign:
        return set()
    stems = "|".join(re.escape(name.replace(".", "/")) for name in foreign)
    pattern = re.compile(rf"\n({stems})(/__init__)?\.(py|([\w-]+\.)?so),")
    names: set[str] = set()
    for installed in distributions():
        if (record := installed.read_text("RECORD")) is not None:
            provides = pattern.search("\n" + record) is not None
        else:  # a system's package manager has installed it
            provides = not set(foreign).isdisjoint(
                (installed.read_text("top_level.txt") or "").split()
            )
        if provides:
            names.add(canonicalize_name(installed.name))
    return names


def extra_packages(extras: Iterable[str]) -> set[str]:
    """Return the names of the packages that paramserver needs with ``extras``."""
    names: set[str] = set()
    for needed in dependencies(distribution("paramserver"), extras):
        if needed.name == "paramserver":
            names |= extra_packages(needed.extras)
        else:
            names.add(canonicalize_name(needed.name))
    return names


def find(name: str) -> Distribution | None:
    """Return the installed distribution of a name, if there is one."""
    try:
        return distribution(name)
    except PackageNotFoundError:
        return None


def is_from_an_index(installed: Distribution) -> bool:
    """Return False if a package was installed from a path or a URL."""
    # conda's packages record the directory in which they were built.
    by_conda = (installed.read_text("INSTALLER") or "").strip() == "conda"
    return by_conda or installed.read_text("direct_url.json") is None


def dependencies(installed: Distribution, extras: Iterable[str]) -> Iterator[Requirement]:
    """Yield what a distribution with ``extras`` requires on this machine."""
    environments = [{"extra": extra} for extra in ("", *extras)]
    for text in installed.requires or ():
        with contextlib.suppress(InvalidRequirement):
            needed = Requirement(text)
            if needed.marker is None or any(map(needed.marker.evaluate, environments)):
                if "extra" in str(needed.marker):  # an installer would not know whose extra it is
                    needed.marker = None
                yield needed


def _origin(installed: Distribution) -> dict[str, Any]:
    if is_from_an_index(installed):
        return {}
    return dict(json.loads(installed.read_text("direct_url.json") or "{}"))


def source_directories() -> dict[str, Path]:
    """Return the directory of each package that was installed from one, if that still exists."""
    found: dict[str, Path] = {}
    for installed in distributions():
        origin = _origin(installed)
        directory = local_path(origin["url"]) if "dir_info" in origin else None
        beside = Path(str(installed.locate_file("")))
        if not is_installed_file(beside) and installed.read_text("PKG-INFO"):  # setup.py develop
            candidates = (beside.resolve(), beside.resolve().parent)
            directory = next((one for one in candidates if (one / "setup.py").exists()), None)
        if directory is not None and directory.is_dir():
            found.setdefault(canonicalize_name(installed.name), directory)
    return found


def portable_url(name: str, allowed: SpecifierSet | None = None) -> str | None:
    """Return the URL of the git commit or pure-Python wheel from which a package was installed.

    The result is None if the package has another origin, or if its version is not ``allowed``.
    """
    installed = find(name)
    if installed is None or (allowed and not allowed.contains(installed.version, prereleases=True)):
        return None
    origin = _origin(installed)
    url: str = origin.get("url", "")
    path = local_path(url)
    if path is None and origin.get("vcs_info", {}).get("vcs") == "git":
        return git_url(url, origin["vcs_info"]["commit_id"], origin.get("subdirectory"))
    if url.endswith("-none-any.whl") and (path is None or path.is_file()):
        return url
    return None


def is_compiled(installed: Distribution) -> bool:
    """Return True if a package was built for one kind of machine."""
    tags = re.findall(r"(?m)^Tag: (\S+)", installed.read_text("WHEEL") or "")
    return not all(tag.endswith("-any") for tag in tags)


def metadata_files(installed: Distribution) -> dict[str, str]:
    """Return the files from which `importlib.metadata` reads a package's version and entry points."""
    return {
        "METADATA": installed.read_text("METADATA") or installed.read_text("PKG-INFO") or "",
        "entry_points.txt": installed.read_text("entry_points.txt") or "",
        "top_level.txt": installed.read_text("top_level.txt") or "",
    }
