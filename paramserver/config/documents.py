"""Documents: TOML and JSON files as nested dicts, and the keys of their values."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path

from paramserver.base.files import open_file
from paramserver.errors import ConfigurationError

MAX_DOCUMENT_BYTES = 4 << 20
DEEPEST = 64

Key = tuple[str | int, ...]
"""The place of a value in a document; a number is the index of a list's element."""


def read_document(path: Path) -> dict[str, object]:
    """Read a file into a dict: JSON if its suffix is ``.json``, else TOML.

    Raises:
        ConfigurationError: the file is missing, over 4 MiB, unreadable or malformed.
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
            f"{path}: over {MAX_DOCUMENT_BYTES >> 20} MiB: is this a configuration?"
        )
    return parse_document(data, str(path), json_text=path.suffix.lower() == ".json")


def parse_document(data: bytes, name: str, *, json_text: bool = False) -> dict[str, object]:
    """Parse TOML, or JSON if ``json_text``.

    Raises:
        ConfigurationError: it is malformed; the text begins with ``name``.
    """
    kind = "JSON" if json_text else "TOML"
    try:
        text = data.decode()
        document = json.loads(text) if json_text else tomllib.loads(text)
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{name}: not UTF-8 text: {error.reason}") from None
    except RecursionError:
        raise ConfigurationError(f"{name}: nested too deeply") from None
    except ValueError as error:  # both parsers' own errors are ValueErrors
        raise ConfigurationError(f"{name}: not valid {kind}: {error}") from None
    if not isinstance(document, dict):
        raise ConfigurationError(f"{name}: not valid {kind}: the whole must be a table of keys")
    if _is_deeper(document, DEEPEST):
        raise ConfigurationError(f"{name}: nested too deeply")
    return document


def to_toml(document: Mapping[str, object]) -> str:
    """Return a document as TOML that `parse_document` reads again; what is None is left out."""
    return "\n".join(_toml_lines(document, ())).strip() + "\n"


def _toml_lines(table: Mapping[str, object], key: Key) -> Iterator[str]:
    there = {name: value for name, value in table.items() if value is not None}
    plain = {name: value for name, value in there.items() if not isinstance(value, Mapping)}
    if plain and key:
        yield f"\n[{dotted(key)}]"
    for name, value in plain.items():
        yield f"{name} = {_toml_value(value)}"
    for name, value in there.items():
        if isinstance(value, Mapping):
            yield from _toml_lines(value, (*key, name))


def _toml_value(value: object) -> str:
    if isinstance(value, Mapping):
        pairs = (f"{name} = {_toml_value(one)}" for name, one in value.items() if one is not None)
        return f"{{ {', '.join(pairs)} }}".replace("{  }", "{}")
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_toml_value, value))}]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def _is_deeper(value: object, most: int) -> bool:
    """Return True if tables and lists stand in each other more than ``most`` times."""
    level = [value]
    for _ in range(most + 1):
        tables = [one.values() for one in level if isinstance(one, dict)]
        lists = [one for one in level if isinstance(one, list)]
        level = [inner for one in (*tables, *lists) for inner in one]
    return bool(level)


def dotted(key: Key) -> str:
    """Return a key with dots, such as ``model.layers.2.units``."""
    return ".".join(str(part) for part in key)


def leaves(value: object, key: Key = ()) -> Iterator[tuple[Key, object]]:
    """Yield each (key, value) of a nested document; lists of plain values are one value."""
    if isinstance(value, Mapping) and value:
        for name, inner in value.items():
            yield from leaves(inner, (*key, str(name)))
    elif isinstance(value, list | tuple) and value and isinstance(value[0], Mapping):
        for index, inner in enumerate(value):
            yield from leaves(inner, (*key, index))
    else:
        yield key, value
