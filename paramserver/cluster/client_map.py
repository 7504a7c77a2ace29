"""The cluster map as a client reads it, which a newer release may have written.

A peer refuses a map with an unknown key, because it would lose that key when it writes the next map. A
client never writes one, so it ignores unknown keys. The exception is a table's specification, which the
map stores without its defaults. An unknown key there means that the table really uses a newer feature.
For example, a client that ignored ``dtype = "bf16"`` would misread every weight. It therefore refuses
that table, and goes on using the others.
"""

from __future__ import annotations

import contextlib
from typing import Any

from pydantic import BaseModel

from paramserver.cluster.map import ClusterMap, parse_map
from paramserver.cluster.map_entries import (
    Member,
    QueuedRun,
    RunEntry,
    ScriptPlacement,
    TableEntry,
    TableStorage,
)
from paramserver.config import parse_strict
from paramserver.errors import InvalidDocument, VersionMismatch


class PartialMap(ClusterMap):
    """The part of a newer release's map that this release understands.

    Attributes:
        unreadable: The reason for each table that was left out, by name. Its run is left out too.
    """

    unreadable: dict[str, str]


def parse_client_map(document: object) -> ClusterMap:
    """Parse a client's cluster map. A map from a newer release may be returned as a `PartialMap`.

    Raises:
        VersionMismatch: Even the keys that this release knows are not a valid map.
    """
    try:
        return parse_map(document)
    except VersionMismatch:
        # These errors mean that the value is not shaped like a map.
        with contextlib.suppress(AttributeError, KeyError, TypeError):
            return _parse_known_part(document)
        raise


def _parse_known_part(document: Any) -> PartialMap:
    tables = {}
    unreadable = {}
    for name, entry in document["tables"].items():
        storage = entry.get("storage") and _known_keys(TableStorage, entry["storage"])
        try:
            tables[name] = parse_strict(
                TableEntry, _known_keys(TableEntry, entry) | {"storage": storage}
            )
        except InvalidDocument as error:
            unreadable[name] = str(error)
    known = _known_keys(ClusterMap, document) | {
        "tables": tables,
        "members": [_known_keys(Member, member) for member in document["members"]],
        "queue": [_known_keys(QueuedRun, run) for run in document["queue"]],
        "runs": {
            name: _known_keys(RunEntry, run)
            | {"script": run.get("script") and _known_keys(ScriptPlacement, run["script"])}
            for name, run in document["runs"].items()
            if unreadable.keys().isdisjoint(run["tables"])
        },
    }
    return PartialMap(**dict(parse_map(known)), unreadable=unreadable)


def _known_keys(model: type[BaseModel], values: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key in model.model_fields}
