"""The status document as bytes of JSON."""

from __future__ import annotations

import json
import math


def encode_json(document: dict[str, object]) -> bytes:
    """Return a document as one line of ASCII JSON; NaN and infinity become null."""
    return json.dumps(_finite(document), allow_nan=False, separators=(",", ":")).encode("ascii")


def _finite(value: object) -> object:
    if isinstance(value, dict):
        return {key: _finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(inner) for inner in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value
