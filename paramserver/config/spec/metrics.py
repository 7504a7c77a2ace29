"""The names of metrics, and the limits that keep a run's reports and status within one message."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field

MAX_METRIC_NAME_CHARS = 1000
VALUE_BYTES = 12
"""What a metric takes in a message besides its name: a float64, and msgpack's two headers."""
_VALID_NAME = re.compile(f"[^\ud800-\udfff]{{1,{MAX_METRIC_NAME_CHARS}}}")

MetricName = Annotated[str, Field(min_length=1, max_length=MAX_METRIC_NAME_CHARS)]
"""Any text. A name is never shortened or rewritten, because two names could then become one."""


class MetricLimit(NamedTuple):
    """How many metrics a collection may have, and how many bytes their names may take in UTF-8."""

    metrics: int
    name_bytes: int

    def select(self, names: Iterable[str]) -> list[str]:
        """Return the valid ones of ``names`` that fit. Earlier names take precedence."""
        selected: list[str] = []
        room = self.name_bytes
        for name in filter(_VALID_NAME.fullmatch, names):
            if len(selected) == self.metrics:
                break
            size = len(name.encode())
            if size <= room:
                selected.append(name)
                room -= size
        return selected


METRIC_LIMIT = MetricLimit(metrics=1024, name_bytes=48 << 10)
"""The limit for the metrics of one step, epoch or validation."""
MAX_TASK_METRICS = 16
"""The most metrics of a `Task`'s result. It is lower because a worker reports every microbatch."""


def encoded_size(names: Iterable[str]) -> int:
    """Return the most bytes that the metrics with these ``names`` take in a message."""
    return sum(len(name.encode()) + VALUE_BYTES for name in names)


def _require_loss(sums: Mapping[str, float]) -> Mapping[str, float]:
    if "loss" not in sums:
        raise ValueError('the metrics must include "loss"')
    return sums


Sums = Annotated[
    dict[MetricName, float], Field(max_length=MAX_TASK_METRICS), AfterValidator(_require_loss)
]
"""Metrics summed over examples, by name. There is always "loss", and there may be 15 others."""
