"""The data of a cluster's nodes: JSON objects with a version. Any process may have written them.

While a cluster is upgraded, its peers are of two releases. So a release adds keys to documents, and
raises `VERSION` then; it never changes what a key means, but gives the new meaning a new key. An older
peer passes over the keys that it does not know, and logs once that there is a newer release; as the
leader it keeps these keys in the map that it writes. If a newer release leaves a key out that an
older peer needs, the older one cannot read the document. It stays with the last map that it could read,
and as the leader it writes none until it is upgraded or stopped.

The configuration of a run is the exception: a peer that does not know one of its keys would train
something else than what was asked for. So the leader refuses that run.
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
"""The version of the documents that this release writes; documents without a version are of 1."""

MAX_DEPTH = 64
"""The most levels of lists and objects in a document."""

MAX_REPORTED_FAULTS = 20
"""The most faults that are kept of one source; a last one counts the others."""


def encode(content: Mapping[str, object]) -> bytes:
    """Return the data of a node."""
    return json.dumps({"version": VERSION, **content}).encode()


class NodeReader:
    """Reads the data of nodes, and keeps what is wrong with them, for the log and the status page.

    ``faults`` is by path.
    """

    def __init__(self) -> None:
        self._by_source: dict[str, dict[str, str]] = {}
        self._newest = VERSION

    def __repr__(self) -> str:
        return f"<NodeReader, faults at {', '.join(self.faults) or 'no node'}>"

    def decode(self, data: bytes, max_bytes: int = MAX_ZNODE_BYTES) -> dict[str, object]:
        """Return the JSON object that a node holds in ``max_bytes`` bytes at most.

        Raises:
            Unreadable: it holds none, or one that is too large or nested too deeply.
        """
        if len(data) > max_bytes:
            raise InvalidDocument(f"it has {len(data)} bytes; the limit is {max_bytes}")
        try:
            content = json.loads(data, parse_constant=_reject_constant)
        except RecursionError:
            raise InvalidDocument("it is nested too deeply") from None
        except ValueError as error:  # also for bytes that are no text
            raise InvalidDocument(f"it is no JSON: {error}") from None
        if not isinstance(content, dict):
            raise InvalidDocument("it is no JSON object")
        _check_depth(content)
        version = content.get("version", VERSION)
        if isinstance(version, int) and version > self._newest:
            self._newest = version
            log.warning(
                "a newer release writes this cluster's documents (version %d; this one knows %d): "
                "its unknown keys are passed over",
                version,
                VERSION,
            )
        return content

    def report(self, source: str, faults: Mapping[str, str]) -> None:
        """Replace the faults that a ``source`` found before; log those of nodes that had none."""
        before = self._by_source.pop(source, {})
        if not faults:
            return
        kept = {
            _printable(path): _printable(text)
            for path, text in islice(faults.items(), MAX_REPORTED_FAULTS)
        }
        if len(faults) > MAX_REPORTED_FAULTS:
            kept[source] = f"{len(faults) - MAX_REPORTED_FAULTS} more nodes cannot be read"
        self._by_source[source] = kept
        for path in kept.keys() - before.keys():
            log.warning("%s: %s", path, kept[path])

    @property
    def faults(self) -> dict[str, str]:
        """What is wrong with which node."""
        return {path: text for found in self._by_source.values() for path, text in found.items()}


def _reject_constant(constant: str) -> None:
    raise ValueError(f"{constant} is no number of JSON")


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
    raise InvalidDocument(f"it is nested deeper than {MAX_DEPTH} levels")


def _printable(text: str) -> str:
    """Return a text of any origin as one line of a log."""
    return "".join(one if one.isprintable() else " " for one in text)
