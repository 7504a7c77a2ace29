"""Calendar parts of dates."""

from __future__ import annotations

from typing import Annotated, Literal, override

import numpy as np
from pydantic import Field

from nodes.builtin.data.pipeline.config import DatePart
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.values import Ints, Kind, Value, ValueCounts
from paramserver.base import Doubles

DAY = 86400


class DateParts(ColumnOperation):
    """Extracts numbers from dates. `elapsed` is days since 1970, and `weekday` is 0 on Mondays."""

    accepts = ("date",)
    type: Literal["date_parts"] = "date_parts"
    parts: Annotated[tuple[DatePart, ...], Field(min_length=1, max_length=8)]

    @override
    def outputs(self, kind: Kind) -> dict[str, Kind]:
        return {f"{self.output}:{part}": "number" for part in self.parts}

    @override
    def apply(self, value: Doubles, report: ValueCounts) -> list[Value]:
        missing = np.isnan(value)
        seconds = np.where(missing, 0, value).astype(np.int64)
        parts = dict.fromkeys(self.parts)
        return [np.where(missing, np.nan, _extract(seconds, part)) for part in parts]


def _extract(seconds: Ints, part: DatePart) -> Ints | Doubles:
    days = seconds // DAY
    match part:
        case "elapsed":
            return seconds / DAY
        case "minute":
            return seconds // 60 % 60
        case "hour":
            return (seconds - days * DAY) // 3600
        case "weekday":
            return (days + 3) % 7
        case "year":
            return days.astype("datetime64[D]").astype("datetime64[Y]").astype(np.int64) + 1970
        case "month":
            return days.astype("datetime64[D]").astype("datetime64[M]").astype(np.int64) % 12 + 1
        case "day" | "day_of_year":
            period = days.astype("datetime64[D]").astype(
                f"datetime64[{'M' if part == 'day' else 'Y'}]"
            )
            first: Ints = period.astype("datetime64[D]").astype(np.int64)
            return days - first + 1
