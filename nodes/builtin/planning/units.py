"""Bandwidths and durations, as people write them."""

from __future__ import annotations

import re

from paramserver.errors import UserError

_NUMBER = r"(\d+\.?\d*|\.\d+) ?"
_PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
_SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "µs": 1e-6}
MIN_BANDWIDTH, MAX_BANDWIDTH, MAX_LATENCY = 1e3, 1e14, 60.0


def parse_bandwidth(text: str) -> float:
    """Return the bits per second of ``--bandwidth``, such as "100Mbit", "1Gbps" or "12MB/s".

    Raises:
        UserError: It has no unit, or is out of range.
    """
    if match := re.fullmatch(rf"{_NUMBER}([kKmMgGtT]?)(bit|bit/s|b/s|bps|B/s)", text.strip()):
        prefix = match[2].upper().replace("K", "k")
        bits = float(match[1]) * _PREFIXES[prefix] * (8 if match[3] == "B/s" else 1)
        if MIN_BANDWIDTH <= bits <= MAX_BANDWIDTH:
            return bits
    raise UserError(f"--bandwidth {text!r}: expected 1kbit to 100Tbit, such as 100Mbit or 12MB/s")


def parse_latency(text: str) -> float:
    """Return the seconds of ``--latency``, such as "50ms".

    Raises:
        UserError: It has no unit, or is out of range.
    """
    match = re.fullmatch(rf"{_NUMBER}({'|'.join(_SECONDS)})", text.strip())
    if match and (seconds := float(match[1]) * _SECONDS[match[2]]) <= MAX_LATENCY:
        return seconds
    raise UserError(f"--latency {text!r}: expected a round trip up to 60s, such as 50ms or 200us")


def format_bandwidth(bits: float) -> str:
    """Return bits per second as text, such as "100 Mbit/s"."""
    prefix = next((p for p, size in reversed(_PREFIXES.items()) if bits >= 0.9995 * size), "")
    return f"{bits / _PREFIXES[prefix]:.3g} {prefix}bit/s"


def format_seconds(seconds: float) -> str:
    """Return a duration with two or three digits, such as "0.25 ms", "45 s" or "3.5 h"."""
    units = ("d", 86400, 2), ("h", 3600, 2), ("min", 60, 2), ("s", 1, 1)
    unit, size = next(((u, size) for u, size, n in units if seconds >= n * size), ("ms", 1e-3))
    value = seconds / size
    return f"{value:,.0f} {unit}" if value >= 10 else f"{value:.2g} {unit}"
