"""Reads TOML and JSON files as nested dicts, writes TOML, and addresses values by key path."""

from __future__ import annotations

import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tomli_w

from paramserver.base import decode_text, open_file
from paramserver.errors import ConfigurationError

MAX_DOCUMENT_BYTES = 4 << 20
MAX_DEPTH = 64
BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
"""Matches the keys that TOML allows without quotes."""
_STRING_OR_COMMENT = re.compile(
    r"""#.*|'''(?s:.*?)(?:'{3,5}|\Z)|'[^'\n]*'?"""
    r'''|"""(?s:\\.|[^"\\]|"(?!""))*+"{,5}|"(?:\\.|[^"\\\n])*+"?'''
)
"""Matches a string or a comment of TOML. Unclosed strings match too, so that a search is linear."""
_DEEP_KEY = re.compile(rf"(?:\.[ \t]*+[\w-]++[ \t]*+){{{MAX_DEPTH}}}")

Key = tuple[str | int, ...]
"""The path of a value in a nested document; integers are list indices."""


def read_document(path: Path) -> dict[str, object]:
    """Read a file into a dict: as JSON if its suffix is ``.json``, else as TOML.

    Raises:
        ConfigurationError: The file is missing, over 4 MiB, unreadable or malformed.
    """
    try:
        with open_file(path) as file:
            data = file.read(MAX_DOCUMENT_BYTES + 1)
    except FileNotFoundError:
        raise ConfigurationError(f"{path}: no such file") from None
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be read: {error.strerror}") from None
    if len(data) > MAX_DOCUMENT_BYTES:
        raise ConfigurationError(
            f"{path}: over {MAX_DOCUMENT_BYTES >> 20} MiB: too large for a config file"
        )
    return parse_document(data, str(path), json_text=path.suffix.lower() == ".json")


def parse_document(data: bytes, name: str, *, json_text: bool = False) -> dict[str, object]:
    """Parse ``data`` into a dict: as JSON if ``json_text``, else as TOML.

    Raises:
        ConfigurationError: The data is malformed; the message starts with ``name``.
    """
    kind = "JSON" if json_text else "TOML"
    try:
        text = decode_text(data)
        document = json.loads(text, object_pairs_hook=_unique) if json_text else parse_toml(text)
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{name}: not UTF-8 text: {error.reason}") from None
    except RecursionError:
        raise ConfigurationError(f"{name}: nested too deeply") from None
    except ValueError as error:  # both parsers' own errors are ValueErrors
        raise ConfigurationError(f"{name}: not valid {kind}: {error}") from None
    if not isinstance(document, dict):
        raise ConfigurationError(f"{name}: not valid {kind}: the top level must be an object")
    if is_deeper(document, MAX_DEPTH):
        raise ConfigurationError(f"{name}: nested too deeply")
    return document


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML like `tomllib.loads`, whose memory grows with the square of a key's dots.

    Raises:
        RecursionError: A key has over `MAX_DEPTH` parts, or a value is nested too deeply to parse.
        ValueError: The text is malformed.
    """
    if _DEEP_KEY.search(_STRING_OR_COMMENT.sub("s", text)):
        raise RecursionError("nested too deeply")
    return tomllib.loads(text)


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object. Like TOML, refuse a repeated key instead of keeping its last value."""
    found = dict(pairs)
    if len(found) < len(pairs):
        name, _ = Counter(name for name, _ in pairs).most_common(1)[0]
        raise ValueError(f"the key {name!r:.80} is given twice")
    return found


def to_toml(document: Mapping[str, object]) -> str:
    """Serialize a document as TOML that `parse_document` can read; None values are omitted."""
    return tomli_w.dumps(_without_none(document))


def toml_value(value: object) -> str:
    """Format a JSON value as a single line of TOML, which is the form that ``--set`` accepts.

    The library tomli-w cannot write this form.
    """
    if isinstance(value, Mapping):
        pairs = [
            f"{name if BARE_KEY.fullmatch(name) else toml_value(name)} = {toml_value(item)}"
            for name, item in _without_none(value).items()
        ]
        return f"{{ {', '.join(pairs)} }}" if pairs else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def _without_none(value: Any) -> Any:
    """Return a document without the keys whose value is None, because TOML has no null."""
    if isinstance(value, Mapping):
        return {str(name): _without_none(item) for name, item in value.items() if item is not None}
    return [*map(_without_none, value)] if isinstance(value, list | tuple) else value


def is_deeper(value: object, max_depth: int) -> bool:
    """Return True if dicts and lists are nested more than ``max_depth`` levels deep."""
    level = [value]
    for _ in range(max_depth + 1):
        tables = [item.values() for item in level if isinstance(item, dict)]
        lists = [item for item in level if isinstance(item, list)]
        level = [inner for item in (*tables, *lists) for inner in item]
        if not level:
            return False
    return True


def dotted(key: Key) -> str:
    """Format a key path with dots, such as ``model.layers.2.units``."""
    return ".".join(str(part) for part in key)


def split_key(key: str) -> Key:
    """Parse a dotted key such as ``model.layers.2.units`` into a key path; the inverse of `dotted`."""
    return tuple(int(part) if part.isdecimal() else part for part in key.split("."))


def leaves(value: object, key: Key = ()) -> Iterator[tuple[Key, object]]:
    """Yield the (key path, value) of each leaf of a document; a list of scalars is one leaf."""
    if isinstance(value, Mapping) and value:
        for name, inner in value.items():
            yield from leaves(inner, (*key, str(name)))
    elif isinstance(value, list | tuple) and value and isinstance(value[0], Mapping):
        for index, inner in enumerate(value):
            yield from leaves(inner, (*key, index))
    else:
        yield key, value
