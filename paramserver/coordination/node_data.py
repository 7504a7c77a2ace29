"""Encoding and validation of znode data: versioned JSON objects, treated as untrusted input.

During a rolling upgrade, peers of two releases share the store. A release may add keys (and then
increments `VERSION`) but never changes the meaning of a key. An older peer ignores unknown keys,
logs the newer version once, and preserves those keys when it writes the cluster map as leader. If a
key that it needs is missing, it keeps the last cluster map that it could parse and, as leader,
writes none until it is upgraded or stopped.

Run configurations are the exception. Ignoring a key would train something other than what was
requested, so the leader rejects a run with unknown keys.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from itertools import islice
from typing import Any

from paramserver.coordination.store.interface import MAX_ZNODE_BYTES
from paramserver.errors import InvalidDocument

log = logging.getLogger(__name__)

VERSION = 1
"""Document format version that this release writes. A missing version means 1."""

MAX_DEPTH = 64
"""Maximum nesting depth of lists and objects in a document."""

MAX_REPORTED_FAULTS = 20
"""Maximum errors kept per source; one extra entry counts the rest."""


def encode(content: Mapping[str, object]) -> bytes:
    """Serialize ``content`` as JSON znode data, adding the format version."""
    return json.dumps({"version": VERSION, **content}).encode()


class NodeReader:
    """Decodes znode data and tracks invalid znodes for the log and the status page."""

    def __init__(self) -> None:
        self._by_source: dict[str, dict[str, str]] = {}
        self._newest = VERSION

    def __repr__(self) -> str:
        return f"<NodeReader, faults at {', '.join(self.faults) or 'no node'}>"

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
        _check_depth(content)
        version = content.get("version", VERSION)
        if isinstance(version, int) and version > self._newest:
            self._newest = version
            log.warning(
                "a newer release writes this cluster's documents (version %d; supported: %d): "
                "ignoring unknown keys",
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


def _check_depth(content: dict[str, object]) -> None:
    level: list[Any] = [content]
    for _ in range(MAX_DEPTH):
        level = [
            inner
            for one in level
            if isinstance(one, dict | list)
            for inner in (one.values() if isinstance(one, dict) else one)
        ]
        if not level:
            return
    raise InvalidDocument(f"JSON is nested deeper than {MAX_DEPTH} levels")


def _printable(text: str) -> str:
    """Replace unprintable characters, so that untrusted text logs as a single line."""
    return "".join(one if one.isprintable() else " " for one in text)
