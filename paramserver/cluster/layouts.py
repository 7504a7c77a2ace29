"""Keeps a table's *layout*, the names, shapes and dtypes of its arrays, out of the cluster map.

The layouts of all tables would not fit in a znode, and every change of the map would send them to every
peer. So the map has only a `LayoutRef`, with the layout's hash, unless the layout is about as small. A
layout never changes, so any copy with the right hash will do.

The copies are on the table's replicas, and the invariant is that a shard has a table's layout before it
has any of the table's weights. The layout therefore survives whatever the weights survive:

- The leader sends it to a new table's replicas before it writes the map that names them.
- A replica that joins later fetches it from the others before it accepts a snapshot.
- A checkpoint's manifest has the whole specification, from which a restore takes the layout.

This module does no I/O. `paramserver.shard.layouts` holds a shard's copies, and
`paramserver.cluster.map_view.fetch_layout` fetches one.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple

from paramserver.base import content_hash
from paramserver.cluster.messages import LayoutRef
from paramserver.config import MAX_LAYOUT_BYTES, TableSpec, parse_table_spec
from paramserver.errors import BadMessage

MAX_INLINE_BYTES = 128
"""The size of the largest layout that a new table keeps in the cluster map."""


class SplitSpec(NamedTuple):
    """A table's specification in two parts.

    Attributes:
        spec: The part for the cluster map. If there is a ``ref``, it has no ``shapes`` or ``dtypes``.
        ref: Identifies the layout; None if ``spec`` is whole.
        layout: The layout as JSON; empty if ``spec`` is whole.
    """

    spec: TableSpec
    ref: LayoutRef | None = None
    layout: bytes = b""


def digest_of(layout: bytes) -> str:
    """Return the hash by which a `LayoutRef` identifies a layout."""
    return content_hash(layout)[:32]


def split_spec(spec: TableSpec) -> SplitSpec:
    """Separate a large layout from the rest of a table's whole specification."""
    layout = json.dumps([spec.shapes, spec.dtypes], separators=(",", ":")).encode()
    if len(layout) <= MAX_INLINE_BYTES:
        return SplitSpec(spec)
    rest = TableSpec.model_validate(spec.model_dump(exclude={"shapes", "dtypes"}))
    return SplitSpec(rest, LayoutRef(digest_of(layout), len(layout), spec.elements), layout)


def join_spec(name: str, rest: Mapping[str, object], layout: bytes) -> TableSpec:
    """Validate the two parts of a table's specification, and return the whole. See `SplitSpec`.

    Raises:
        BadMessage: The layout is too large, or is no pair in JSON.
        UserError: The name or a value is invalid.
    """
    if not layout:
        return parse_table_spec(name, rest)
    try:
        if len(layout) > MAX_LAYOUT_BYTES:
            raise ValueError(f"it has {len(layout)} bytes")
        shapes, dtypes = json.loads(layout)
    except (ValueError, TypeError, RecursionError) as error:
        raise BadMessage(f"the layout of table {name!r:.80} is invalid: {error}") from None
    return parse_table_spec(name, {**rest, "shapes": shapes, "dtypes": dtypes})
