"""The layers of a configuration: merges them, and knows the source of each value."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from pydantic import BaseModel

from paramserver.config.documents import Key, dotted, leaves
from paramserver.config.fields import annotation_at, is_near, parse_text

PREFIX = "PARAMSERVER_"
NESTING = "__"
COMMAND_LINE = "command line"
DEFAULT = "default"


class Source(NamedTuple):
    """The source of a value: its name for ``list_values``, and the opening of an error's line."""

    shown: str
    blamed: str


class ConfigLayers:
    """The layers of one configuration, merged: a later layer wins.

    ``merged`` is the document. ``faults`` has a line for each text that could not be merged.
    """

    def __init__(self, model: type[BaseModel]) -> None:
        self._model = model
        self.merged: dict[str, object] = {}
        self._sources: dict[Key, Source] = {}
        self.faults: list[str] = []

    def add_document(self, document: Mapping[str, object], name: str) -> None:
        """Take the content of the file ``name``, as the lowest layer."""
        self.merged = json.loads(json.dumps(document, default=str))
        for key, _ in leaves(self.merged):
            self._sources[key] = Source(name, f"{name}: {dotted(key)}")

    def add_environment(self, environ: Mapping[str, str], aliases: Mapping[str, str]) -> None:
        """Take the variables that set a key; see `paramserver.config.loading.load`."""
        for variable, text in sorted(environ.items()):
            if variable in aliases:
                parts = tuple(aliases[variable].split("."))
            elif variable.startswith(PREFIX):
                parts = tuple(variable[len(PREFIX) :].lower().split(NESTING))
                if not is_near(self._model, parts[0]):
                    continue
            else:
                continue
            if not text:
                continue
            source = Source(f"environment {variable}", variable)
            self._put_text(parts, text, source)

    def add_text(self, text: str) -> None:
        """Take one ``key=value`` of the command line."""
        key, equals, value = text.partition("=")
        if not equals or not key.strip():
            self.faults.append(f"--set {text}: write it as key=value, such as train.epochs=3")
            return
        key = key.strip()
        self._put_text(tuple(key.split(".")), value.strip(), Source(COMMAND_LINE, f"--set {key}"))

    def _put_text(self, parts: tuple[str, ...], text: str, source: Source) -> None:
        key: Key = tuple(int(part) if part.isdecimal() else part for part in parts)
        self.put(key, parse_text(text, annotation_at(self._model, key)), source)

    def put(self, key: Key, value: object, source: Source) -> None:
        """Set one value and make the tables above it; an element of a list must exist already."""
        target: Any = self.merged
        for depth, part in enumerate(key[:-1]):
            if isinstance(target, list):
                target = self._element(target, key, depth, source)
                if target is None:
                    return
                continue
            following = target.get(part) if isinstance(target, dict) else None
            if not isinstance(following, dict | list):
                following = {}
                target[part] = following
                self._sources.pop(key[: depth + 1], None)
            target = following
        if isinstance(target, list):
            if self._element(target, key, len(key) - 1, source) is None:
                return
            target[int(key[-1])] = value
        else:
            target[key[-1]] = value
        for other in [known for known in self._sources if known[: len(key)] == key]:
            del self._sources[other]
        for inner, _ in leaves(value, key):
            below = "".join(f".{part}" for part in inner[len(key) :])
            self._sources[inner] = source._replace(blamed=f"{source.blamed}{below}")

    def _element(self, target: list[Any], key: Key, depth: int, source: Source) -> Any:
        part = key[depth]
        if isinstance(part, int) and part < len(target):
            return target[part]
        line = (
            f"{source.blamed}: {dotted(key[:depth])} has only the elements 0 to {len(target) - 1}"
        )
        self.faults.append(line)
        return None

    def blame(self, key: Key, name: str) -> str:
        """Return the source and key of a fault, which open its line.

        A section has the source of a value in it, or else ``name``, the file. What validation made of
        a value, as a list of one, has the value's key.
        """
        if key and isinstance(key[-1], int) and key[:-1] in self._sources:
            key = key[:-1]
        source = self._sources.get(key)
        if source is None:
            for length in range(len(key), 0, -1):
                below = [s for known, s in self._sources.items() if known[:length] == key[:length]]
                if below:
                    source = below[-1]
                    break
        shown = source.shown if source is not None else name
        if source is not None and self._sources.get(key) is source and source.blamed != shown:
            return source.blamed
        return f"{shown}: {dotted(key)}" if key else shown

    def provenance(self, values: Mapping[str, object]) -> dict[str, str]:
        """Return the source of every value that was given or is in ``values``, by dotted key."""
        found = {dotted(key): source.shown for key, source in self._sources.items()}
        for key, _ in leaves(values):
            # A value that validation made, as from an alias, has the source of the key above it.
            given = next(
                (
                    self._sources[key[:n]]
                    for n in range(len(key), 0, -1)
                    if key[:n] in self._sources
                ),
                None,
            )
            found[dotted(key)] = given.shown if given is not None else DEFAULT
        return found
