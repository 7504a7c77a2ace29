"""Finds a script's declaration, and separates its local dependencies from those that hosts install.

A *library* is a package whose source is a directory on this machine: the project's own package, a path
dependency, or what ``pip install -e ../lib`` has installed. No host builds or installs it. Its files
travel in the project's snapshot, which leaves out secrets and sends only what has changed, and the
hosts get its metadata and install its dependencies. An edit therefore needs no new environment.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from paramserver.config import SshConfig
from paramserver.errors import ConfigurationError, UserError
from paramserver.remote.ssh.project import installed
from paramserver.remote.ssh.project.declaration import (
    UNNAMED,
    Declaration,
    Dependency,
    applies_here,
    local_path,
)
from paramserver.remote.ssh.project.imports import is_installed_file, read_imports
from paramserver.remote.ssh.project.locks import LOCK_FILES, Lock, read_lock
from paramserver.remote.ssh.project.pyproject import PYPROJECT, Pyproject
from paramserver.remote.ssh.project.requirements_file import read_requirements

ADAPTERS = ("torch", "jax", "transformers", "accelerate", "lightning")
"""The modules of paramserver that need the extra of the same name."""


@dataclass(frozen=True, slots=True)
class Library:
    """A package's source directory, its entry for ``sys.path``, and its metadata files by path."""

    directory: Path
    search_path: Path
    metadata: dict[str, str]


class ProjectDependencies:
    """What a run needs besides paramserver; see `find_packages` for the arguments and the errors.

    Attributes:
        source: The file that declares the dependencies; None if they come from the imports.
        lock: The project's lock file, which may be empty.
        needed: What the hosts must install, apart from `given`.
        given: The requirements in ``launch.ssh.packages``.
        replaced: The names of those that have a version or a URL.
        libraries: The libraries, by name.
        unavailable: The names of the packages that no host can get.
    """

    def __init__(
        self, config: SshConfig, script: Path | None, extras: Collection[str] = ()
    ) -> None:
        try:
            self.given = [Requirement(text) for text in config.packages]
        except InvalidRequirement as error:
            raise ConfigurationError(f"launch.ssh.packages: {str(error).splitlines()[0]}") from None
        self.replaced: set[str] = {
            canonicalize_name(one.name) for one in self.given if one.specifier or one.url
        }
        self.source: Path | None = None
        self.lock = Lock()
        self.needed = Declaration()
        self.libraries: dict[str, Library] = {}
        self.unavailable: set[str] = set()
        self._installs = config.python is None
        self._directories = installed.source_directories() if script is not None else {}
        self._followed: set[tuple[str, frozenset[str]]] = set()
        if script is not None:
            self._add_script(script.resolve())
        self._add_installed(installed.extra_packages(extras))
        # One file may have named a package before another said where it is.
        local = self.libraries.keys() | self.unavailable
        self.needed.dependencies = [
            one for one in self.needed.dependencies if one.name not in local
        ]

    def _add_script(self, script: Path) -> None:
        directories = _project_directories(script)
        declared = self._find_declaration(script, directories)
        self._add_declaration(declared)
        for directory in directories:
            own = Pyproject(directory / PYPROJECT)
            if directory in self._directories.values() or own.is_package:
                self._add_library(directory, (), follow=self.source is None)
                break
        modules, files = read_imports(script, [one.search_path for one in self.libraries.values()])
        for file in sorted(files):
            owners = [path for path in self._directories.values() if file.is_relative_to(path)]
            if owners and max(owners) not in directories:
                self._add_library(max(owners), ())
        imported = installed.providers(modules)
        adapters = installed.extra_packages(x for x in ADAPTERS if f"paramserver.{x}" in modules)
        # Extras may exclude each other, so only the first mention of a package counts.
        for name in sorted((imported | adapters) - self._names()):
            mentions = [one for one in declared.optional if one.name == name]
            for one in {str(x.requirement.marker): x for x in reversed(mentions)}.values():
                self._add(one)
        if self.source is not None:
            imported &= self._directories.keys()
        self._add_installed(imported | adapters)

    def _find_declaration(self, script: Path, directories: list[Path]) -> Declaration:
        """Return the nearest declaration that has dependencies, and set `source` and `lock`."""
        declared = Pyproject(script).declaration()
        locks = [script.with_name(f"{script.name}.lock")]
        if declared.dependencies:
            self.source = script
        for directory in directories:
            project = Pyproject(directory / PYPROJECT)
            if self.source is not None or project.name == "paramserver":  # one of its examples
                break
            found = project.declaration()
            python = declared.python or found.python
            if found.dependencies:
                self.source = project.file
            elif (directory / "requirements.txt").is_file():
                self.source = directory / "requirements.txt"
                found = read_requirements(self.source)
            declared = replace(found, python=python)
            locks += [project.workspace().file.with_name(name) for name in LOCK_FILES]
        self.lock = next(map(read_lock, filter(Path.is_file, locks)), self.lock)
        return declared

    def _names(self) -> set[str]:
        given = {canonicalize_name(one.name) for one in self.given}
        return {*given, *self.libraries, *(one.name for one in self.needed.dependencies)}

    def _add_installed(self, names: Iterable[str]) -> None:
        """Add as dependencies those of ``names`` that are installed here, but are not declared."""
        for name in sorted(set(names) - self._names() - installed.extra_packages(())):
            found = installed.find(name)
            if found is None:
                continue
            has_source = name in self._directories or installed.portable_url(name)
            if has_source or installed.is_from_an_index(found) or not self._installs:
                self._add(Dependency(Requirement(name)))
            else:  # a package of that name in an index may be a stranger's
                self.unavailable.add(name)

    def _add_declaration(self, declared: Declaration) -> None:
        self.needed.options += declared.options
        self.needed.constraints += declared.constraints
        self.needed.python = str(SpecifierSet(self.needed.python) & declared.python)
        for dependency in declared.dependencies:
            self._add(dependency)

    def _add(self, dependency: Dependency) -> None:
        requirement = dependency.requirement
        path = local_path(requirement.url)
        if path is not None and requirement.name == UNNAMED and path.is_file():
            requirement.name = re.split(r"-\d", path.name)[0]
        name = dependency.name
        if name in self.replaced:
            return
        if name == "paramserver":
            self._add_extras(requirement.extras)
            return
        if requirement.url is None:
            path = self._directories.get(name)
        if path is None or path.is_file():
            url = self.lock.commits.get(name) or requirement.url
            if url is None and name not in self.lock.versions and not dependency.hashes:
                url = installed.portable_url(name, requirement.specifier)
            if url is not None:
                requirement.url = url
                requirement.specifier = SpecifierSet()
            self.needed.dependencies.append(dependency)
        elif applies_here(requirement):
            self._add_library(path, requirement.extras)

    def _add_extras(self, extras: Collection[str]) -> None:
        for name in sorted(installed.extra_packages(extras) - installed.extra_packages(())):
            self._add(Dependency(Requirement(name)))

    def _add_library(
        self, directory: Path, extras: Collection[str], *, follow: bool = True
    ) -> None:
        """Add the library in a directory and, if ``follow`` is set, its dependencies."""
        project = Pyproject(directory / PYPROJECT)
        names = [name for name, path in self._directories.items() if path == directory]
        name = project.name or next(iter(names), "")
        if not name:
            raise UserError(
                f"the project depends on {directory}, which has no {PYPROJECT} with a name: "
                "correct the path, or install it here with `pip install -e`"
            )
        if name == "paramserver":
            self._add_extras(extras)
            return
        if name in self.replaced or (name, frozenset(extras)) in self._followed:
            return
        self._followed.add((name, frozenset(extras)))
        self._directories[name] = directory
        found = installed.find(name) if names else None
        if found is not None and installed.is_compiled(found):
            self.unavailable.add(name)
            return
        module = name.replace("-", "_")
        source = directory / "src"
        if (
            not source.is_dir()
            or (source / "__init__.py").exists()
            or (directory / module).is_dir()
        ):
            source = directory
        version = project.version or "0"
        files = {"METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"}
        declared = project.declaration(extras)
        if found is not None:
            version = found.version
            files = installed.metadata_files(found)
            if not declared.dependencies:  # its build may compute them
                declared.dependencies += map(Dependency, installed.dependencies(found, extras))
        metadata = {f"{module}-{version}.dist-info/{file}": files[file] for file in files}
        self.libraries[name] = Library(directory, source, metadata)
        if follow:
            self._add_declaration(declared)


def _project_directories(script: Path) -> list[Path]:
    """Return the directories that may have a script's declaration, the nearest first.

    The search ends at the git work tree or the working directory. A file above them, such as
    ``/tmp/requirements.txt``, may be anybody's.
    """
    current = Path.cwd()
    start = current if is_installed_file(script) else script.parent
    upward = [start, *start.parents]
    for count, directory in enumerate(upward, 1):
        if os.path.exists(directory / ".git") and directory != Path.home():
            return upward[:count]
    return list(dict.fromkeys([start, *(x for x in upward if x.is_relative_to(current)), current]))
