"""Serializes the tables of a large cluster map as compressed pages. No I/O.

A thousand entries would not fit in a znode as JSON, and each peer would validate all of them again
after every change. A page is a string that holds `PAGE_TABLES` entries. A new table changes only the
last page, so the others are neither compressed nor parsed again. An entry that has not changed stays
the same object, by which `paramserver.cluster.map.changed_tables` recognizes it.
"""

from __future__ import annotations

import base64
import json
import weakref
import zlib
from collections.abc import Mapping
from functools import lru_cache
from itertools import batched

from paramserver.cluster.map_entries import TableEntry
from paramserver.config import parse_strict
from paramserver.errors import InvalidDocument

MAX_PLAIN_TABLES = 8
"""A map with at most this many tables lists them as plain JSON, which an operator can read."""
PAGE_TABLES = 32
MAX_UNPACKED_BYTES = 32 << 20
"""The most JSON that the pages of a map may expand to."""
CACHED_PAGES = 96

_entries = weakref.WeakValueDictionary[str, TableEntry]()
"""The parsed entries that are in use, by their JSON."""


def pack_tables(tables: Mapping[str, TableEntry]) -> list[str]:
    """Return the pages that hold these tables."""
    names = batched(tables, PAGE_TABLES, strict=False)
    texts = batched([entry.as_json for entry in tables.values()], PAGE_TABLES, strict=False)
    return [_pack(*page) for page in zip(names, texts, strict=True)]


def unpack_tables(pages: object) -> dict[str, TableEntry]:
    """Return the tables in untrusted ``pages``, or raise `InvalidDocument`."""
    if not isinstance(pages, list) or not all(isinstance(page, str) for page in pages):
        raise InvalidDocument("pages: must be a list of strings")
    tables: dict[str, TableEntry] = {}
    total = 0
    try:
        for page in pages:
            texts, size = _unpack(page)
            total += size
            if total > MAX_UNPACKED_BYTES:
                raise ValueError(f"they expand to more than {MAX_UNPACKED_BYTES} bytes")
            tables |= {name: _entries.get(text) or _parse(text) for name, text in texts.items()}
    except (ValueError, TypeError, RecursionError, zlib.error) as error:
        raise InvalidDocument(f"pages: {error!s:.200}") from None
    return tables


@lru_cache(CACHED_PAGES)
def _pack(names: tuple[str, ...], texts: tuple[str, ...]) -> str:
    """Return a page. Its first line is a JSON list of the names, and each further line is an entry."""
    content = "\n".join((json.dumps(names), *texts))
    return base64.b64encode(zlib.compress(content.encode())).decode()


@lru_cache(CACHED_PAGES)
def _unpack(page: str) -> tuple[dict[str, str], int]:
    """Return the JSON of a page's entries by name, and its size."""
    decompressor = zlib.decompressobj()
    content = decompressor.decompress(base64.b64decode(page), MAX_UNPACKED_BYTES)
    if not decompressor.eof:
        raise ValueError("a page is truncated, or too large")
    names, *texts = content.decode().split("\n")
    return dict(zip(json.loads(names), texts, strict=True)), len(content)


def _parse(text: str) -> TableEntry:
    entry = _entries[text] = parse_strict(TableEntry, json.loads(text))
    return entry
