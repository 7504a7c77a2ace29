"""Reads pip's requirements files.

A host cannot be given the file itself. That may refer to other files and directories on this machine,
and to paramserver, which a host must never take from an index.
"""

from __future__ import annotations

import re
from pathlib import Path

from packaging.requirements import Requirement

from paramserver.base import decode_text
from paramserver.remote.ssh.project.declaration import (
    UNNAMED,
    Declaration,
    Dependency,
    local_path,
    parse_requirement,
    reading,
)

_INCLUDE = re.compile(r"(-r|-c|--requirement|--constraint)[\s=]*(.+)")
_HASH = re.compile(r"--hash[\s=]+\S+")
_LOCATION = re.compile(r"[.~]|[^@;]*/|[^@;]*\.(whl|zip|tar\.gz)\b")
"""Matches the start of a line that has a path or a URL in place of a name."""


def read_requirements(file: Path, parents: tuple[Path, ...] = ()) -> Declaration:
    """Read a requirements file and those that it includes. ``parents`` have included this one.

    Raises:
        UserError: A file is unreadable or malformed.
    """
    found = Declaration()
    files = (*parents, file)
    with reading(file):
        if file in parents:
            raise ValueError("it includes itself")
        for line in _lines(file):
            include = _INCLUDE.fullmatch(line)
            if include is None or "://" in line:
                # pip takes a package's path from its working directory, even in an included file.
                _add_line(found, line, files[0].parent)
                continue
            inner = read_requirements((file.parent / include[2].strip("'\"")).resolve(), files)
            found.options += inner.options
            found.constraints += inner.constraints
            if include[1] in ("-r", "--requirement"):
                found.dependencies += inner.dependencies
            else:
                found.constraints += [one.requirement for one in inner.dependencies]
    return found


def _lines(file: Path) -> list[str]:
    text = re.sub(r"(?m)(^|[ \t])#.*", "", decode_text(file.read_bytes()))
    lines = re.sub(r"\\\r?\n", "", text).splitlines()
    return [line.strip() for line in lines if line.strip()]


def _add_line(found: Declaration, line: str, base: Path) -> None:
    text, is_editable = re.subn(r"^(-e|--editable)[\s=]*", "", line)
    if text.startswith("-"):
        if text != "--require-hashes":  # paramserver's own dependencies have none
            found.options.append(text)
        return
    text = re.split(r"\s+--", text)[0]
    if _LOCATION.match(text) or (is_editable and "@" not in text):
        location, separator, marker = text.partition(";")
        location, bracket, extras = location.strip(" '\"").partition("[")
        path = local_path(location, base)
        named = re.search(r"[#&]egg=([\w.-]+)|/(paramserver)(\.git|-\d|@|$)", location)
        if path is not None:
            text = f"{UNNAMED}{bracket}{extras} @ {path.as_uri()}"
        elif named is not None:
            text = f"{named[1] or named[2]}{bracket}{extras} @ {location}"
        else:
            found.options.append(text)
            return
        requirement = Requirement(f"{text} {separator}{marker}")
    else:
        requirement = parse_requirement(text, base)
    found.dependencies.append(Dependency(requirement, hashes=tuple(_HASH.findall(line))))
