"""JSON encoding of status documents."""

from __future__ import annotations

import json
import math


def encode_json(document: dict[str, object]) -> bytes:
    """Return `document` as one line of ASCII JSON, with null in place of NaN and infinity."""
    return json.dumps(_finite(document), allow_nan=False, separators=(",", ":")).encode("ascii")


def _finite(value: object) -> object:
    if isinstance(value, dict):
        return {key: _finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(inner) for inner in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value
