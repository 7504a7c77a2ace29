"""Lets an object store URL, such as ``s3://bucket/key``, be used where a file path is expected."""

from __future__ import annotations

import re
from pathlib import Path, PosixPath
from typing import Self

from paramserver.config import reject_credentials

SCHEMES = ("s3", "s3a", "gs", "az", "abfs", "abfss")
_URL = re.compile(rf"({'|'.join(SCHEMES)}):/+(.*)", re.DOTALL)  # `Path` merges the two slashes


class ObjectUrl(PosixPath):
    """An object store URL that subclasses `Path`, so that ``name``, ``suffix`` and ``parent`` work.

    It cannot be opened as a file.
    """

    def __str__(self) -> str:
        return super().__str__().replace(":/", "://", 1)

    def absolute(self) -> Self:
        """Return the URL itself."""
        return self

    @property
    def bucket(self) -> str:
        """The URL of the bucket, such as ``s3://bucket``."""
        return "//".join(self.parts[:2])

    @property
    def key(self) -> str:
        """The key, prefix or pattern within the bucket, without a leading or trailing slash."""
        return "/".join(self.parts[2:])


def parse_location(location: str | Path) -> Path:
    """Return an `ObjectUrl` if ``location`` is the URL of an object store, otherwise a path.

    Raises:
        ValueError: The URL has no bucket, or contains credentials, which the message omits.
    """
    match = _URL.fullmatch(reject_credentials(str(location)))
    if match is None:
        return Path(location)
    scheme, rest = match.groups()
    if not rest or ".." in rest.split("/"):
        raise ValueError(f"{scheme}://{rest}: the URL must be {scheme}://BUCKET/KEY")
    return ObjectUrl(f"{scheme}:/{rest}")
