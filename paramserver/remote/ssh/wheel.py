"""Packs the driver's own copy of paramserver as a wheel.

The wheel is made from the imported packages' files and the installed metadata. It therefore needs no
build backend and no source tree, and has the edits in an editable installation.
"""

from __future__ import annotations

import base64
import hashlib
import io
import os
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib.metadata import distribution
from importlib.util import find_spec
from pathlib import Path

from paramserver import __version__

PACKAGES = ("nodes", "paramserver", "paramserver_kernels")
_WHEEL = b"Wheel-Version: 1.0\nGenerator: paramserver\nRoot-Is-Purelib: true\nTag: py3-none-any\n"


@dataclass(frozen=True, slots=True)
class Wheel:
    """The content of a wheel's files by their paths, and a hash of it all."""

    files: Mapping[str, bytes]
    hash: str


@cache
def own_wheel() -> Wheel:
    """Package the running copy of paramserver as a wheel, to be installed on the SSH hosts.

    The result is cached, so a host that joins late gets the same code even if the files were edited.
    """
    files: dict[str, bytes] = {}
    for package in PACKAGES:
        files |= package_files(package)
    info = f"paramserver-{__version__}.dist-info"
    files[f"{info}/METADATA"] = (distribution("paramserver").read_text("METADATA") or "").encode()
    files[f"{info}/WHEEL"] = _WHEEL
    record = ""
    for path, content in sorted(files.items()):
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{path},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    return Wheel(files, hashlib.sha256(record.encode()).hexdigest()[:20])


def package_files(package: str) -> dict[str, bytes]:
    """Return a top-level package's files, except hidden ones and bytecode; none if it is absent."""
    spec = find_spec(package)
    if spec is None or spec.origin is None:
        return {}
    root = Path(spec.origin).parent
    files = {}
    for directory, folders, names in os.walk(root):
        folders[:] = [name for name in folders if not name.startswith((".", "__pycache__"))]
        for path in (Path(directory, name) for name in names if not name.startswith(".")):
            files[path.relative_to(root.parent).as_posix()] = path.read_bytes()
    return files


def pack(files: Mapping[str, bytes]) -> bytes:
    """Return a ZIP archive whose bytes depend only on the paths and the content of ``files``."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for path, content in sorted(files.items()):
            archive.writestr(zipfile.ZipInfo(path), content, zipfile.ZIP_DEFLATED)
    return buffer.getvalue()
