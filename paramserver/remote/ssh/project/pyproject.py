"""Reads ``pyproject.toml`` and inline script metadata (PEP 723), with the tables of uv and Poetry."""

from __future__ import annotations

import copy
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from paramserver.base import decode_text
from paramserver.config import parse_toml
from paramserver.remote.ssh.project.declaration import (
    Declaration,
    Dependency,
    git_url,
    parse_requirement,
    reading,
)
from paramserver.remote.ssh.project.requirements_file import read_requirements

Table = dict[str, Any]
PYPROJECT = "pyproject.toml"
_INLINE = re.compile(r"(?m)^# /// script$\s((^#(| .*)$\s)+)^# ///$")


class Pyproject:
    """A ``pyproject.toml``, or a script's inline metadata. A missing file declares nothing.

    The constructor and the methods raise `UserError` if the file is malformed.

    Attributes:
        file: The file.
        name: The project's normalized name, or "".
        version: Its version, or None if its build computes that.
        is_package: Whether the project itself is meant to be installed.
    """

    def __init__(self, file: Path) -> None:
        self.file = file
        with reading(file):
            text = decode_text(file.read_bytes(), "replace") if file.exists() else ""
            text = text.replace("\r\n", "\n")
            if file.name == PYPROJECT:
                self._document = parse_toml(text)
                self._project = self._table("project")
            else:
                block = _INLINE.search(text)
                self._document = parse_toml(re.sub(r"(?m)^# ?", "", block[1]) if block else "")
                self._project = self._document
            self._uv = self._table("tool.uv")
            self._poetry = self._table("tool.poetry")
            described = self._poetry | self._project
            self.name: str = canonicalize_name(described.get("name", ""))
            self.version: str | None = described.get("version")
            is_built = self._uv.get("package", "build-system" in self._document)
            self.is_package = bool(self.name and self._poetry.get("package-mode", is_built))

    def _table(self, key: str) -> Table:
        table = self._document
        for part in key.split("."):
            table = table.get(part, {})
        return table

    def _members(self) -> list[Path]:
        patterns = self._table("tool.uv.workspace").get("members", ())
        root = self.file.parent
        return [
            root,
            *(one.parent for glob in patterns for one in root.glob(f"{glob}/{PYPROJECT}")),
        ]

    def workspace(self) -> Pyproject:
        """Return the root of the uv workspace that this project is a member of, or else itself."""
        for directory in self.file.parent.parents if self.name else ():
            root = Pyproject(directory / PYPROJECT)
            if self.file.parent in root._members():
                return root
        return self

    def declaration(self, extras: Collection[str] = ()) -> Declaration:
        """Return what the project needs with ``extras``."""
        with reading(self.file):
            found = Declaration()
            dynamic = self._table("tool.setuptools.dynamic.dependencies")
            for name in _as_list(dynamic.get("file", [])):
                found.dependencies += read_requirements(self.file.parent / name).dependencies
            root = self.workspace()
            groups = self._table("project.optional-dependencies")
            for text in [*self._project.get("dependencies", ()), *_select(groups, extras)]:
                found.dependencies += self._with_sources(text, root, extras)
            for group in (*groups.values(), *self._table("dependency-groups").values()):
                for text in group:
                    if isinstance(text, str):  # the others include a group
                        found.optional += self._with_sources(text, root, extras)
            found.constraints += map(Requirement, root._uv.get("constraint-dependencies", ()))
            for index in self._indexes(root):
                if not index.get("explicit") and index.get("priority") != "explicit":
                    option = "--index-url" if index.get("default") else "--extra-index-url"
                    found.options.append(f"{option} {index['url']}")
            for key in ("index-url", "extra-index-url", "find-links"):
                found.options += [f"--{key} {url}" for url in _as_list(root._uv.get(key, []))]
            found.python = str(SpecifierSet(self._project.get("requires-python", "")))
            self._add_poetry(found, extras)
            return found

    def _indexes(self, root: Pyproject) -> list[Table]:
        listed = [*self._uv.get("index", ()), *root._uv.get("index", ())]
        return [one for one in (*listed, *self._poetry.get("source", ())) if "url" in one]

    def _with_sources(
        self, text: str, root: Pyproject, extras: Collection[str]
    ) -> Iterator[Dependency]:
        """Yield a requirement once for each of its entries in ``tool.uv.sources``."""
        requirement = parse_requirement(text, self.file.parent)
        is_covered = False
        for owner in (self, root):
            sources = _select(owner._table("tool.uv.sources"), [requirement.name])
            for source in sources:
                if source.get("extra") in (None, *extras):
                    yield owner._from_source(requirement, source, root)
                    is_covered |= "marker" not in source
            if sources:
                break
        if not is_covered:
            yield Dependency(requirement)

    def _from_source(self, plain: Requirement, source: Table, root: Pyproject) -> Dependency:
        """Return a requirement with the path, repository, URL or index that ``source`` specifies.

        ``source`` may be in the format of uv or of Poetry, which use nearly the same keys.
        """
        requirement = copy.copy(plain)
        if source.get("workspace"):
            members = {Pyproject(one / PYPROJECT).name: one for one in root._members()}
            requirement.url = members[canonicalize_name(plain.name)].as_uri()
        elif "path" in source:
            requirement.url = (self.file.parent / source["path"]).resolve().as_uri()
        elif "git" in source:
            revision = source.get("rev") or source.get("tag") or source.get("branch")
            requirement.url = git_url(source["git"], revision, source.get("subdirectory"))
        elif "url" in source:
            requirement.url = source["url"]
        if requirement.url:
            requirement.specifier = SpecifierSet()
        markers = [plain.marker, source.get("marker"), source.get("markers")]
        if "platform" in source:
            markers.append(f"sys_platform == '{source['platform']}'")
        pythons = _poetry_specifier(source.get("python", "*"))
        markers += [f"python_full_version {one.operator} '{one.version}'" for one in pythons]
        if any(markers):
            requirement.marker = Marker(" and ".join(sorted(f"({one})" for one in markers if one)))
        index = source.get("index") or source.get("source")
        if index is None or index.lower() == "pypi":
            return Dependency(requirement)
        urls = {one.get("name"): one["url"] for one in self._indexes(root)}
        return Dependency(requirement, urls[index])

    def _add_poetry(self, found: Declaration, extras: Collection[str]) -> None:
        main = dict(self._poetry.get("dependencies", {}))
        python = _poetry_specifier(main.pop("python", "*"))
        found.python = found.python or str(python)
        chosen = _select(self._poetry.get("extras", {}), extras)
        groups = [one.get("dependencies", {}) for one in self._poetry.get("group", {}).values()]
        for table in (main, *groups):
            for name, value in table.items():
                for source in _as_list({"version": value} if isinstance(value, str) else value):
                    requirement = Requirement(name)
                    requirement.extras = set(source.get("extras", ()))
                    requirement.specifier = _poetry_specifier(source.get("version", "*"))
                    is_needed = table is main and (name in chosen or not source.get("optional"))
                    target = found.dependencies if is_needed else found.optional
                    target.append(self._from_source(requirement, source, self))


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _select(table: Table, names: Collection[str]) -> list[Any]:
    """Return the entries of a TOML table whose keys match ``names`` once both are normalized."""
    wanted = set(map(canonicalize_name, names))
    return [
        one for key in table if canonicalize_name(key) in wanted for one in _as_list(table[key])
    ]


def _poetry_specifier(text: str) -> SpecifierSet:
    """Translate Poetry's notation, such as ``^1.2``. Alternatives are left to the lock file."""
    if "|" in text:
        return SpecifierSet()
    parts = []
    for operator, version in re.findall(r"([<>=!~^]*)\s*(\d[^\s,]*)", text):
        if operator in ("^", "~"):
            release = Version(version).release
            fixed = 2
            if operator == "^":
                fixed = next((at + 1 for at, number in enumerate(release) if number), len(release))
            prefix = ".".join(map(str, release[:fixed]))
            parts += [f">={version.partition('+')[0]}", f"=={prefix}.*"]
        else:
            parts.append(("==" if operator in ("", "=") else operator) + version)
    return SpecifierSet(",".join(parts))
