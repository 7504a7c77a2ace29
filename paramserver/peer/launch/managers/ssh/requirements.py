"""Finds the packages that a run's hosts must install, and the driver's versions of them.

The driver's environment may hold gigabytes that the run does not use. The hosts therefore install only
paramserver's dependencies, and what the script and its own modules import. The driver's versions are
constraints, so each host's installer still decides which builds, and which of their dependencies, suit
that host.
"""

from __future__ import annotations

import ast
import contextlib
import re
import sys
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from importlib.metadata import Distribution, PackageNotFoundError, distribution, distributions
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from paramserver.base import echo
from paramserver.config import SshConfig
from paramserver.errors import ConfigurationError
from paramserver.peer.launch.launcher import Packages
from paramserver.peer.launch.managers.ssh.wheel import PACKAGES

ADAPTERS = ("torch", "jax", "transformers", "accelerate", "lightning")
"""The modules of paramserver that need the extra of the same name."""


def find_packages(config: SshConfig, script: Path | None, extras: Collection[str]) -> Packages:
    """Return what the hosts must install.

    Args:
        config: The settings. A requirement in ``packages`` that names a version or a URL takes the
            place of the driver's version.
        script: The file of the script that the workers run, if any.
        extras: The extras of paramserver that the run's settings need.

    Raises:
        ConfigurationError: ``launch.ssh.packages`` has an invalid requirement.
    """
    try:
        given = [Requirement(text) for text in config.packages]
    except InvalidRequirement as error:
        raise ConfigurationError(f"launch.ssh.packages: {str(error).splitlines()[0]}") from None
    modules = imported_modules(script) if script is not None else set()
    adapters = [name for name in ADAPTERS if f"paramserver.{name}" in modules]
    # The hosts evaluate the markers of these, because they may be another kind of machine.
    declared = distribution("paramserver").requires or ()
    wanted = [Requirement(text) for text in declared if "extra ==" not in text]
    named = {canonicalize_name(one.name) for one in (*wanted, *given)}
    for name in sorted((_providers(modules) | _extra_packages([*extras, *adapters])) - named):
        if (installed := _installed(name)) is None:
            continue
        if config.python is not None or _is_from_an_index(installed):
            wanted.append(Requirement(name))
        else:  # a package of that name in an index may be a stranger's
            echo(
                f"warning: the hosts will lack {name}, which was not installed from an index: add "
                f'"{name} @ URL" to launch.ssh.packages'
            )
    overridden = {canonicalize_name(one.name) for one in given if one.specifier or one.url}
    versions = _versions([*wanted, *given], overridden)
    return Packages(tuple(sorted(map(str, [*wanted, *given]))), versions)


def imported_modules(script: Path) -> set[str]:
    """Return the dotted names that a script and the project's modules import from outside the project.

    The import statements are only read, because the driver never runs the user's code.
    """
    script = script.resolve()
    roots = [script.parent, Path.cwd()]
    for entry in map(Path, sys.path):  # PYTHONPATH or an editable installation may add `src`
        is_library = entry.is_relative_to(sys.base_prefix) or any(entry.glob("*.dist-info"))
        if not is_library:
            roots.append(entry)
    names: set[str] = set()
    seen: set[Path] = set()
    waiting = [script, script.with_name("__init__.py")]
    while waiting:
        if (file := waiting.pop()) in seen:
            continue
        seen.add(file)
        for level, name in _imports(file):
            top = name.partition(".")[0]
            if level:
                waiting += _module_files(file.parents[level - 1 : level], name)
            elif top not in PACKAGES and (own := _module_files(roots, name)):
                waiting += own
            elif top not in sys.stdlib_module_names:
                names.update(_with_parents(name))
    return names


def _imports(file: Path) -> Iterator[tuple[int, str]]:
    """Yield the number of leading dots and the dotted name of everything that a file imports."""
    # A worker reports what is wrong with the file, if it ever imports it.
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(file.read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                yield from ((0, alias.name) for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                parent = f"{node.module}." if node.module else ""
                yield from ((node.level, parent + alias.name) for alias in node.names)


def _with_parents(name: str) -> list[str]:
    parts = name.split(".")
    return [".".join(parts[: index + 1]) for index in range(len(parts))]


def _paths(module: str) -> tuple[str, str]:
    stem = module.replace(".", "/")
    return f"{stem}.py", f"{stem}/__init__.py"


def _module_files(roots: Sequence[Path], name: str) -> list[Path]:
    """Return the files below ``roots`` that an import of ``name`` executes."""
    paths = [path for module in _with_parents(name) for path in _paths(module)]
    return [root / path for root in roots for path in paths if (root / path).is_file()]


def _providers(modules: Collection[str]) -> set[str]:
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


def _extra_packages(extras: Iterable[str]) -> set[str]:
    """Return the names of the packages that paramserver needs with ``extras``."""
    names: set[str] = set()
    for needed in _dependencies(distribution("paramserver"), extras):
        if needed.name == "paramserver":
            names |= _extra_packages(needed.extras)
        else:
            names.add(canonicalize_name(needed.name))
    return names


def _installed(name: str) -> Distribution | None:
    try:
        return distribution(name)
    except PackageNotFoundError:
        return None


def _is_from_an_index(installed: Distribution) -> bool:
    # conda's packages record the directory in which they were built.
    by_conda = (installed.read_text("INSTALLER") or "").strip() == "conda"
    return by_conda or installed.read_text("direct_url.json") is None


def _dependencies(installed: Distribution, extras: Iterable[str]) -> Iterator[Requirement]:
    """Yield what a distribution with ``extras`` requires on this machine."""
    environments = [{"extra": extra} for extra in ("", *extras)]
    for text in installed.requires or ():
        with contextlib.suppress(InvalidRequirement):
            needed = Requirement(text)
            if needed.marker is None or any(map(needed.marker.evaluate, environments)):
                yield needed


def _versions(wanted: Iterable[Requirement], overridden: Collection[str]) -> Mapping[str, str]:
    """Return the installed versions of ``wanted`` and of their dependencies, without local labels.

    A dependency that its parent pins is left to that parent, because it may belong to the build. For
    example, the driver's ``torch 2.9.1+cu126`` pins CUDA 12.6, and a host's ``torch 2.9.1`` pins 12.8.
    """
    versions: dict[str, str] = {}
    seen = set()
    waiting = [one for one in wanted if one.marker is None or one.marker.evaluate()]
    while waiting:
        requirement = waiting.pop()
        name = canonicalize_name(requirement.name)
        key = name, frozenset(requirement.extras)
        if key in seen or name in overridden or (installed := _installed(name)) is None:
            continue
        seen.add(key)
        versions[name] = installed.version.partition("+")[0]
        for needed in _dependencies(installed, requirement.extras):
            is_pinned = any(one.operator == "==" for one in needed.specifier)
            if not is_pinned:
                waiting.append(needed)
    return dict(sorted(versions.items()))


def essential_packages() -> set[str]:
    """Return the packages whose absence from a host is an error, if the run requires them.

    They are paramserver's dependencies and the supported frameworks. Any other package that a script
    imports may be optional.
    """
    return _extra_packages(ADAPTERS)


def missing_requirements(packages: Packages, installed: Mapping[str, str | None]) -> list[str]:
    """Return the names of the required packages that a host reports as not installed.

    ``installed`` has None for each such package. Requirements with an environment marker are skipped,
    because they may not apply to that host.
    """
    wanted = [one for one in map(Requirement, packages.requirements) if one.marker is None]
    return [one.name for one in wanted if installed.get(canonicalize_name(one.name), "") is None]
