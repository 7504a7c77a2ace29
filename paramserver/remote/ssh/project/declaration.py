"""A project's requirements, in the notation that both pip and uv understand."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import unquote, urlsplit

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from paramserver.errors import UserError

UNNAMED = "unnamed"
"""The name in a requirement that was given as a bare path."""


@dataclass(frozen=True, slots=True)
class Dependency:
    """A requirement, the only index that may provide it, and the ``--hash`` options of its files."""

    requirement: Requirement
    index: str | None = None
    hashes: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The package's normalized name."""
        return canonicalize_name(self.requirement.name)


@dataclass(slots=True)
class Declaration:
    """The content of a file that declares dependencies.

    Attributes:
        dependencies: What the project needs. A local path has become a ``file:`` URL.
        optional: The members of its extras and dependency groups.
        constraints: Limits on the versions of packages, which need not be installed.
        options: Further lines of a requirements file: index options, and URLs without a name.
        python: The versions of Python that it supports, such as ">=3.15".
    """

    dependencies: list[Dependency] = field(default_factory=list)
    optional: list[Dependency] = field(default_factory=list)
    constraints: list[Requirement] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    python: str = ""


@contextlib.contextmanager
def reading(file: Path) -> Iterator[None]:
    """Turn the errors of an unreadable or malformed file into a `UserError` that names it."""
    try:
        yield
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        reason = str(error).partition("\n")[0]  # the next line may quote a URL with a password
        raise UserError(f"cannot read the dependencies in {file}: {reason}") from None


def applies_here(requirement: Requirement) -> bool:
    """Return True unless a requirement's marker excludes this machine."""
    return requirement.marker is None or requirement.marker.evaluate()


def local_path(url: str | None, base: Path = Path()) -> Path | None:
    """Return the absolute path that a ``file:`` URL or a path names, or None for any other URL."""
    if url is None:
        return None
    for root in ("{root:uri}", "file:///${PROJECT_ROOT}"):  # as Hatch and PDM write it
        url = url.replace(root, ".")
    parts = urlsplit(url)
    if parts.scheme not in ("", "file") or url.startswith("$"):
        return None
    return (base / Path(unquote(parts.path)).expanduser()).resolve()


def parse_requirement(text: str, base: Path) -> Requirement:
    """Parse a requirement, in which a path is relative to the directory ``base``."""
    requirement = Requirement(text)
    path = local_path(requirement.url, base)
    if path is not None:
        requirement.url = path.as_uri()
    return requirement


def git_url(repository: str, revision: str | None, subdirectory: str | None) -> str:
    """Return the URL with which a requirement names a git repository."""
    if "://" not in repository:  # git@host:path
        repository = "ssh://" + repository.replace(":", "/", 1)
    url = "git+" + repository.removeprefix("git+")
    if revision:
        url += f"@{revision}"
    if subdirectory:
        url += f"#subdirectory={subdirectory}"
    return url
