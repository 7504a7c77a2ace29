"""Merges the layers of a configuration, and tracks the source of each value."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from pydantic import BaseModel

from paramserver.base import to_builtin
from paramserver.config.documents import (
    MAX_DEPTH,
    Key,
    dotted,
    leaves,
    read_document,
    split_key,
    toml_value,
)
from paramserver.config.fields import annotation_at, parse_text, resembles_field
from paramserver.config.sections import PeerConfig
from paramserver.errors import ConfigurationError

PREFIX = "PARAMSERVER_"
NESTING = "__"
COMMAND_LINE = "command line"
DEFAULT = "default"
PORT_KEYS = ("cluster.port", "status.port")


class ValueSource(NamedTuple):
    """Where a configuration value came from.

    Attributes:
        origin: The file, environment variable or "command line", as `list_values` shows it.
        error_prefix: The start of an error message about the value.
    """

    origin: str
    error_prefix: str


class ConfigLayers:
    """Merges the layers of one configuration; later layers override earlier ones.

    Attributes:
        merged: The merged document.
        errors: One message for each override that could not be applied.
    """

    def __init__(self, model: type[BaseModel]) -> None:
        self._model = model
        self.merged: dict[str, object] = {}
        self._sources: dict[Key, ValueSource] = {}
        self._options: list[tuple[Key, object]] = []
        self.errors: list[str] = []

    def add_document(self, document: Mapping[str, object], name: str) -> None:
        """Start from the values in the configuration file ``name``, which all later layers override."""
        self.merged = json.loads(json.dumps(to_builtin(document), default=str))
        for key, _ in leaves(self.merged):
            self._sources[key] = ValueSource(name, f"{name}: {dotted(key)}")

    def add_peer_file(self, path: Path) -> None:
        """Add the peers' configuration file to the settings of a run.

        The file's ports are left out, because a peer on the same machine may be listening on them.
        """
        for key, value in leaves(read_document(path)):
            if value == {} or dotted(key) in PORT_KEYS:
                continue
            source = ValueSource(str(path), f"{path}: {dotted(key)}")
            if key[0] not in PeerConfig.model_fields:
                sections = ", ".join(PeerConfig.model_fields)
                raise ConfigurationError(f"{source.error_prefix}: --config takes only {sections}")
            self.put(key, value, source)

    def add_environment(self, environ: Mapping[str, str], aliases: Mapping[str, str]) -> None:
        """Add the environment variables that set a key; see `paramserver.config.loading.load`."""
        for variable, text in sorted(environ.items()):
            if variable in aliases:
                parts = aliases[variable].split(".")
            else:
                parts = variable.removeprefix(PREFIX).lower().split(NESTING)
                if not variable.startswith(PREFIX) or not resembles_field(self._model, parts[0]):
                    continue
            if text:
                self._put_text(parts, text, ValueSource(f"environment {variable}", variable))

    def add_text(self, text: str) -> None:
        """Add one ``key=value`` override from the command line."""
        key, equals, value = text.partition("=")
        if not equals or not key.strip():
            self.errors.append(f"--set {text}: write it as key=value, such as train.epochs=3")
            return
        key = key.strip()
        self._put_text(key.split("."), value.strip(), ValueSource(COMMAND_LINE, f"--set {key}"))

    def _put_text(self, parts: list[str], text: str, source: ValueSource) -> None:
        key = split_key(".".join(parts))
        self.put(key, parse_text(text, annotation_at(self._model, key)), source)

    def put(self, key: Key, value: object, source: ValueSource) -> None:
        """Set one value, creating its parent sections as needed. List elements must already exist."""
        if len(key) > MAX_DEPTH:
            self.errors.append(f"{source.error_prefix:.60}…: nested too deeply")
            return
        value = to_builtin(value)
        if source.origin == COMMAND_LINE:
            self._options += leaves(to_builtin(value), key)  # a copy: later keys change `value`
        target: Any = self.merged
        for depth, part in enumerate(key):
            if isinstance(target, list) and part not in range(len(target)):
                problem = f"{dotted(key[:depth])} only has indices 0 to {len(target) - 1}"
                self.errors.append(f"{source.error_prefix}: {problem}")
                return
            child = target.get(part) if isinstance(target, dict) else target[part]
            if depth == len(key) - 1:
                target[part] = value
            elif not isinstance(child, dict | list):
                target[part] = {}
                self._sources.pop(key[: depth + 1], None)
            target = target[part]
        for other in [known for known in self._sources if known[: len(key)] == key]:
            del self._sources[other]
        for inner, _ in leaves(value, key):
            below = "".join(f".{part}" for part in inner[len(key) :])
            self._sources[inner] = source._replace(error_prefix=f"{source.error_prefix}{below}")

    def replaced_options(self) -> Iterator[tuple[Key, object, object]]:
        """Yield (key, ignored value, used value) for each option that another option overrode.

        An option that only adds to a section, as ``train.learning_rate.steps=9`` does to
        ``train.learning_rate={kind="cosine"}``, replaces nothing.
        """
        for key, value in self._options:
            kept: Any = self.merged
            for part in key:
                try:
                    kept = kept[part]
                except LookupError, TypeError:
                    break
            if not _is_same(value, kept) and not (value == {} and isinstance(kept, dict)):
                yield key, value, kept

    def locate(self, key: Key, name: str) -> str:
        """Return the start of an error message about ``key``, which names the value's source and key.

        An error about a whole section names the source of one of the section's values, or else the file
        ``name``. If validation wrapped a single value in a list, the message names the key without the
        index.
        """
        if key and isinstance(key[-1], int) and key[:-1] in self._sources:
            key = key[:-1]
        source = self._sources.get(key)
        if source is not None and source.error_prefix != source.origin:
            return source.error_prefix
        for length in range(len(key), 0, -1):
            below = [s for known, s in self._sources.items() if known[:length] == key[:length]]
            if below:
                return f"{below[-1].origin}: {dotted(key)}"
        return f"{name}: {dotted(key)}" if key else name

    def provenance(self, values: Mapping[str, object]) -> dict[str, str]:
        """Return, by dotted key, the source of every value that was set or appears in ``values``."""
        origins = {dotted(key): source.origin for key, source in self._sources.items()}
        for key, _ in leaves(values):
            # A value derived by validation, as from an alias, inherits its parent key's source.
            prefixes = (key[:length] for length in range(len(key), 0, -1))
            given = (self._sources[prefix].origin for prefix in prefixes if prefix in self._sources)
            origins[dotted(key)] = next(given, DEFAULT)
        return origins


def given_twice(name: str, first: object, second: object) -> ConfigurationError:
    """Return the error for an option or a key that the user gave two different values."""
    return ConfigurationError(
        f"{name}: given twice, as {first!r:.80} and as {second!r:.80}: give it once"
    )


def _is_same(one: object, other: object) -> bool:
    """Return True if two values of a key are equal. A path is equal to the string that spells it."""
    if isinstance(one, PurePath) or isinstance(other, PurePath):
        return PurePath(str(one)) == PurePath(str(other))
    return one is other or one == other


def merge_flags(flags: Iterable[tuple[str, object]]) -> dict[str, object]:
    """Collect the values of keyword arguments by their keys. None means that a value is not given.

    Raises:
        ConfigurationError: Two arguments give one key different values.
    """
    merged: dict[str, object] = {}
    for key, given in flags:
        value = to_builtin(given)
        earlier = merged.get(key)
        if earlier is None:
            merged[key] = value
        elif value is not None and not _is_same(earlier, value):
            raise given_twice(key, earlier, value)
    return merged


def without_sets(words: Sequence[str], keys: Collection[str]) -> list[str]:
    """Return the command-line arguments ``words`` without any ``--set KEY=VALUE`` for ``keys``.

    Call this before appending new values for those keys, so that no key is given twice.
    """
    found = {
        index
        for index, word in enumerate(words[1:])
        if words[index] == "--set" and word.partition("=")[0].strip() in keys
    }
    return [word for index, word in enumerate(words) if not {index, index - 1} & found]


def to_options(values: Mapping[str, object]) -> list[str]:
    """Convert option values and configuration keys to a list of command-line arguments.

    Args:
        values: The values by option name, such as "--join", or by configuration key, such as
            "cluster.name". A key is passed with ``--set``. A value of None is omitted. An option is a
            flag if its value is a Boolean, and is repeated if it is a list.
    """
    words = []
    for key, value in values.items():
        if value is None:
            continue
        text = toml_value(value) if isinstance(value, bool | list | dict) else str(value)
        if not key.startswith("--"):
            words += ["--set", f"{key}={text}"]
        elif isinstance(value, list):
            words += [word for item in value for word in (key, str(item))]
        elif value is not False:
            words += [key] if value is True else [key, text]
    return words
