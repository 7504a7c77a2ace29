"""The names and versions of stored formats, and JSON documents that carry them. No I/O.

A reader must tell a file of a newer release from a damaged file. It may skip, replace or delete a
damaged file, but doing so to a newer one would destroy the user's work after a downgrade. A document
therefore has a checksum, whose rule never changes. For example, if a flipped bit turns the format
"paramserver-checkpoint/8" into "paramserver-checkpoint/9", the checksum fails, and the file is damaged.
If the checksum holds, a newer release has written the file, and the reader raises `UnsupportedFormat`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.base.files import content_hash
from paramserver.errors import UnsupportedFormat


@dataclass(frozen=True, slots=True)
class StoredFormat:
    """A kind of file that outlives the release that wrote it.

    Attributes:
        name: The format's name, such as "paramserver-model".
        version: The version that this release writes. Raise it when the file gains a key or a value.
        oldest: The version of the first release, which every later release must still read.
    """

    name: str
    version: int
    oldest: int

    @property
    def tag(self) -> str:
        """The name and the version as a file stores them, such as "paramserver-model/14"."""
        return f"{self.name}/{self.version}"

    def check(self, tag: object, where: object) -> None:
        """Raise `UnsupportedFormat` unless this release reads ``tag``, the format of file ``where``."""
        readable = [f"{self.name}/{version}" for version in range(self.oldest, self.version + 1)]
        if tag not in readable:
            raise UnsupportedFormat(
                f"{where}: it has the format {tag!r:.50}, but this version of paramserver writes "
                f"{self.tag!r}, and cannot read it: use the version that wrote it"
            )

    def encode(self, values: Mapping[str, object]) -> bytes:
        """Return ``values`` as a JSON object that also has the keys "format" and "checksum"."""
        document = {"format": self.tag, **values}
        return json.dumps({**document, "checksum": _checksum(document)}).encode()

    def decode(self, content: bytes, where: object) -> dict[str, Any]:
        """Return the values that `encode` was given. They are untrusted, so validate them.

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
            tag = document.pop("format")
        except (ValueError, RecursionError, LookupError, TypeError, AttributeError):
            raise ValueError(
                f"it is not a {self.name} file" if content else "it is empty"
            ) from None
        if not is_intact:
            raise ValueError("checksum mismatch")
        self.check(tag, where)
        return document


def _checksum(document: Mapping[str, object]) -> str:
    return content_hash(json.dumps(document, sort_keys=True).encode())
