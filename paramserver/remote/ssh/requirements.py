"""Finds the packages that a run's hosts must install, and their versions.

The user's environment may hold gigabytes that the run does not use. The hosts therefore install only
paramserver's dependencies, and those of the script's project; see `project`. What the project pins
is binding, and the other versions on this machine are preferences. Each host's installer still decides
which builds, and which of their dependencies, suit that host.
"""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from importlib.metadata import distribution
from pathlib import Path
from urllib.parse import quote

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from paramserver.base import echo, join_first
from paramserver.config import SshConfig
from paramserver.launch import LOCALHOST, Packages
from paramserver.remote.ssh.installer import ARCHIVES_URL
from paramserver.remote.ssh.project import installed as environment
from paramserver.remote.ssh.project.declaration import (
    applies_here,
    local_path,
    reading,
)
from paramserver.remote.ssh.project.discovery import ADAPTERS, ProjectDependencies
from paramserver.remote.ssh.wheel import own_wheel


def find_packages(config: SshConfig, script: Path | None, extras: Collection[str]) -> Packages:
    """Return what the hosts must install, and tell the user where that list comes from.

    Args:
        config: The settings. A requirement in ``packages`` that names a version or a URL takes the
            place of the project's.
        script: The file of the script that the workers run, if any.
        extras: The extras of paramserver that the run's settings need.

    Raises:
        UserError: ``launch.ssh.packages`` or the project's declaration is invalid.
    """
    project = ProjectDependencies(config, script, extras)
    needed = project.needed
    # The hosts evaluate the markers of these, because they may be another kind of machine.
    own = distribution("paramserver").requires or ()
    wanted = [Requirement(text) for text in own if "extra ==" not in text]
    wanted += [*project.given, *(one.requirement for one in needed.dependencies)]
    constraints = [
        x for x in needed.constraints if canonicalize_name(x.name) not in project.replaced
    ]
    versions = _versions(wanted, constraints, project)
    for name, pins in project.lock.pins.items():
        if versions.get(name) == project.lock.versions[name].partition("+")[0]:  # else overridden
            constraints += pins
    if script is not None:
        _announce(project, config, versions)

    options = tuple(dict.fromkeys(needed.options))
    archives = {}
    restricted: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for one in needed.dependencies:
        path = local_path(one.requirement.url)
        if path is not None:
            with reading(path), path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            archives[digest] = str(path)
            one.requirement.url = f"{ARCHIVES_URL}/{digest}/{quote(path.name)}"
        if one.index is not None:
            restricted[(f"--index-url {one.index}",)].append(str(one.requirement))
        elif one.hashes:
            indexes = (line for line in options if line.startswith("-"))
            restricted[("--require-hashes", *indexes)].append(
                " ".join([str(one.requirement), *one.hashes])
            )
    libraries = project.libraries.values()
    return Packages(
        requirements=tuple(sorted(set(map(str, wanted)))),
        versions=versions,
        constraints=tuple(map(str, constraints)),
        options=options,
        restricted=tuple((*first, *lines) for first, lines in restricted.items()),
        archives=archives,
        metadata={path: text for one in libraries for path, text in one.metadata.items()},
        python=needed.python,
        wheel=own_wheel().hash,
    )


def _announce(project: ProjectDependencies, config: SshConfig, versions: Mapping[str, str]) -> None:
    source = "the script's imports, as no pyproject.toml or requirements.txt declares any"
    if project.source is not None:
        source = os.path.relpath(project.source)
    pins = os.path.relpath(project.lock.file) if project.lock.file else "this environment"
    line = f"the packages come from {source}, and their versions from {pins}"
    if config.python is not None:
        line = f"the packages come from the hosts' own {config.python}"
    if project.libraries:
        line += f"; sent as source: {join_first(sorted(project.libraries), 5)}"
    echo(line)
    for name in sorted(project.unavailable) if config.python is None else ():
        echo(
            f"warning: the hosts will lack {name}, which was not installed from an index: declare "
            f'the path of its wheel or sdist, or add "{name} @ URL" to launch.ssh.packages'
        )
    different = set()
    for one in project.needed.dependencies if LOCALHOST in config.hosts else ():
        found = environment.find(one.name)
        if found is None or one.requirement.url or not applies_here(one.requirement):
            continue
        if found.version.partition("+")[0] != versions.get(one.name):
            different.add(f"{one.name} {found.version}")
    if different:
        echo(
            f"warning: localhost has {join_first(sorted(different))}, unlike the project's versions"
        )


def _versions(
    wanted: Sequence[Requirement], constraints: Sequence[Requirement], project: ProjectDependencies
) -> Mapping[str, str]:
    """Return the version that the hosts should prefer of each package, by the package's name.

    A version comes from the lock file, or else from this machine. Local labels such as ``+cu126`` are
    removed.

    A version that a requirement forbids is left to the installer. An installed dependency that its
    parent pins is left to that parent, because it may belong to the build. For example, the user's
    ``torch 2.9.1+cu126`` pins CUDA 12.6, and a host's ``torch 2.9.1`` pins 12.8.
    """
    unpinned = {"paramserver", *project.replaced, *project.libraries, *project.lock.commits}
    allowed: dict[str, SpecifierSet] = defaultdict(SpecifierSet)
    for one in (*wanted, *constraints):
        # This machine's version says nothing about what is required only of other machines.
        is_foreign = not applies_here(one) and any(x.operator == "==" for x in one.specifier)
        if one.url or is_foreign:
            unpinned.add(canonicalize_name(one.name))
        elif applies_here(one):
            allowed[canonicalize_name(one.name)] &= one.specifier
    versions: dict[str, str] = {}
    for name, version in project.lock.versions.items():
        if name in unpinned:
            continue
        if allowed[name].contains(version, prereleases=True):
            versions[name] = version.partition("+")[0]
        else:
            echo(f"warning: {name} {version} is locked, but the run needs {name}{allowed[name]}")
    seen = set()
    waiting = list(filter(applies_here, wanted))
    while waiting:
        requirement = waiting.pop()
        name = canonicalize_name(requirement.name)
        key = name, frozenset(requirement.extras)
        if key in seen or name in unpinned:
            continue
        seen.add(key)
        found = environment.find(name)
        if found is None or not allowed[name].contains(found.version, prereleases=True):
            continue
        version = found.version.partition("+")[0]
        if versions.setdefault(name, version) == version:
            for needed in environment.dependencies(found, requirement.extras):
                is_pinned = any(one.operator == "==" for one in needed.specifier)
                if not is_pinned:
                    waiting.append(needed)
    return dict(sorted(versions.items()))


def essential_packages() -> set[str]:
    """Return the packages whose absence from a host is an error, if the run requires them.

    They are paramserver's dependencies and the supported frameworks. Any other package that a script
    imports may be optional.
    """
    return environment.extra_packages(ADAPTERS)


def missing_requirements(packages: Packages, installed: Mapping[str, str | None]) -> list[str]:
    """Return the names of the required packages that a host reports as not installed.

    ``installed`` has None for each such package. Requirements with an environment marker are skipped,
    because they may not apply to that host.
    """
    wanted = [one for one in map(Requirement, packages.requirements) if one.marker is None]
    return [one.name for one in wanted if installed.get(canonicalize_name(one.name), "") is None]
