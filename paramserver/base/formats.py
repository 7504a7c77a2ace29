"""The names and versions of stored formats, and JSON documents that carry them. No I/O.

A reader must tell a file of a newer release from a damaged file. It may skip, replace or delete a
damaged file, but doing so to a newer one would destroy the user's work after a downgrade. A document
therefore has a checksum, whose rule never changes. For example, if a flipped bit turns the format
"paramserver-checkpoint/8" into "paramserver-checkpoint/9", the checksum fails, and the file is damaged.
If the checksum holds, a newer release has written the file, and the reader raises `UnsupportedFormat`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.base.files import content_hash
from paramserver.errors import UnsupportedFormat


@dataclass(frozen=True, slots=True)
class StoredFormat:
    """A kind of file that outlives the release that wrote it.

    Attributes:
        name: The format's name, such as "paramserver-model".
        version: The version that this release writes. Raise it with each change of the layout.
        oldest: The oldest version that can be read. It never rises.
        migrate: Converts the document of an older version in place; see `paramserver.migrations`.
    """

    name: str
    version: int
    oldest: int
    migrate: Callable[[dict[str, Any]], None] | None = None

    @property
    def tag(self) -> str:
        """The name and the version as a file stores them, such as "paramserver-model/14"."""
        return f"{self.name}/{self.version}"

    def check(self, tag: object, where: object) -> int:
        """Return the version in ``tag``, the format of file ``where``, if this release reads it.

        Raises:
            UnsupportedFormat: It does not.
        """
        known = [f"{self.name}/{version}" for version in range(self.version + 1)]
        if tag in known[self.oldest :]:
            return known.index(tag)
        problem = "is too old for this version of paramserver"
        if tag not in known:
            problem = f"this version of paramserver, which writes {self.tag!r}, cannot read"
        raise UnsupportedFormat(
            f"{where}: it has the format {tag!r:.50}, which {problem}: use the version that wrote it"
        )

    def encode(self, values: Mapping[str, object]) -> bytes:
        """Return ``values`` as a JSON object that also has the keys "format" and "checksum"."""
        document = {"format": self.tag, **values}
        return json.dumps({**document, "checksum": _checksum(document)}).encode()

    def decode(self, content: bytes, where: object) -> dict[str, Any]:
        """Return the values that `encode` was given, in today's layout. Validate them.

        Args:
            content: The content of the file.
            where: The file's location, for the error message.

        Raises:
            ValueError: The file is damaged.
            UnsupportedFormat: The file is intact, but this release does not read its format.
        """
        try:
            document: dict[str, Any] = json.loads(content)
            is_intact = document.pop("checksum") == _checksum(document)
            tag = document["format"]
        except ValueError, RecursionError, LookupError, TypeError, AttributeError:
            raise ValueError(
                f"it is not a {self.name} file" if content else "it is empty"
            ) from None
        if not is_intact:
            raise ValueError("checksum mismatch")
        if self.check(tag, where) < self.version and self.migrate is not None:
            migrated(document, self.migrate)
        del document["format"]
        return document


def migrated(document: Any, migrate: Callable[[dict[str, Any]], None]) -> Any:
    """Convert an untrusted document in place, and return it; raise ValueError if it is malformed."""
    try:
        migrate(document)
    except (LookupError, TypeError, AttributeError, ArithmeticError) as error:
        raise ValueError(f"it has no known layout ({error!r:.100})") from None
    return document


def _checksum(document: Mapping[str, object]) -> str:
    return content_hash(json.dumps(document, sort_keys=True).encode())
