"""Encoding and validation of znode data: versioned JSON objects, treated as untrusted input.

A peer logs a newer format version once. If it cannot parse the cluster map, it keeps the last one
that it could parse and, as leader, writes none until it is upgraded or stopped. The leader rejects
a run configuration with unknown keys.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Mapping
from itertools import islice

from paramserver.base import migrated
from paramserver.config import is_deeper
from paramserver.coordination.store.interface import MAX_ZNODE_BYTES
from paramserver.errors import InvalidDocument
from paramserver.migrations import migrate_znode

log = logging.getLogger(__name__)

VERSION = 5
"""Document format version that this release writes. A missing version means 1."""

MAX_DEPTH = 64
"""Maximum nesting depth of lists and objects in a document."""

MAX_REPORTED_FAULTS = 20
"""Maximum errors kept per source; one extra entry counts the rest."""


def encode(content: Mapping[str, object]) -> bytes:
    """Serialize ``content`` as JSON znode data, adding the format version."""
    return json.dumps({"version": VERSION, **content}).encode()


def check_version(content: Mapping[str, object]) -> None:
    """Raise `InvalidDocument` if a newer release has written ``content``, even if it would parse."""
    version = content.get("version")
    if isinstance(version, int) and version > VERSION:
        raise InvalidDocument(
            f"a newer release wrote it in format {version!s:.20}, and this one reads up to {VERSION}"
        )


class NodeReader:
    """Decodes znode data and tracks invalid znodes for the log and the status page."""

    def __init__(self) -> None:
        self._by_source: dict[str, dict[str, str]] = {}
        self._newest = VERSION

    def decode(self, data: bytes, max_bytes: int = MAX_ZNODE_BYTES) -> dict[str, object]:
        """Parse znode data as a JSON object.

        Raises:
            InvalidDocument: The data is not a JSON object, exceeds ``max_bytes``, or is too deep.
        """
        if len(data) > max_bytes:
            raise InvalidDocument(f"data is {len(data)} bytes; the limit is {max_bytes}")
        try:
            content = json.loads(data, parse_constant=_reject_constant)
        except RecursionError:
            raise InvalidDocument("JSON is nested too deeply") from None
        except ValueError as error:  # also for invalid UTF-8
            raise InvalidDocument(f"invalid JSON: {error}") from None
        if not isinstance(content, dict):
            raise InvalidDocument("not a JSON object")
        if is_deeper(content, MAX_DEPTH - 1):
            raise InvalidDocument(f"JSON is nested deeper than {MAX_DEPTH} levels")
        version = content.get("version", VERSION)
        if isinstance(version, int) and version < VERSION:
            with contextlib.suppress(ValueError):  # validation names the fault
                migrated(content, migrate_znode)
        if isinstance(version, int) and version > self._newest:
            self._newest = version
            log.warning(
                "a newer release writes this cluster's documents (version %d; supported: %d): "
                "upgrade this peer",
                version,
                VERSION,
            )
        return content

    def report(self, source: str, faults: Mapping[str, str]) -> None:
        """Replace the errors (by path) reported by ``source``, and log the newly invalid znodes."""
        before = self._by_source.pop(source, {})
        if not faults:
            return
        kept = {
            _printable(path): _printable(text)
            for path, text in islice(faults.items(), MAX_REPORTED_FAULTS)
        }
        if len(faults) > MAX_REPORTED_FAULTS:
            kept[source] = f"{len(faults) - MAX_REPORTED_FAULTS} more invalid znodes"
        self._by_source[source] = kept
        for path in kept.keys() - before.keys():
            log.warning("%s: %s", path, kept[path])

    @property
    def faults(self) -> dict[str, str]:
        """Current error messages by znode path."""
        return {path: text for found in self._by_source.values() for path, text in found.items()}


def _reject_constant(constant: str) -> None:
    raise ValueError(f"{constant} is not a valid JSON number")


def _printable(text: str) -> str:
    """Replace unprintable characters, so that untrusted text logs as a single line."""
    return "".join(one if one.isprintable() else " " for one in text)
