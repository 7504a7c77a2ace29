"""Tells the folders that describe a file's rows, such as country=FR, from those that only order files.

The answer depends only on the file's name, so it is the same after every restart.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

_ORDERING_KEY = re.compile(
    r"(?i:(^|[\W_])(year|quarter|month|week|day|hour|minute|date|time|datetime|timestamp"
    r"|dt|ds|ts|hr|yyyy|mm|dd|hh|ym|ymd|yyyymm|yearmonth|at)(_?(utc|key|id))?$"
    r"|^([ymdh]|min|partition)$)"
    r"|[a-z](Year|Month|Week|Day|Hour|Minute|Date|Time)$"
)
"""Matches the names of dates and their parts, and of the counter of Kafka Connect."""
_BATCH_KEY = re.compile(r"(?i)(batch|epoch|run)(_?id)?|load_?id")
"""Matches the names of a writer's batches, whose values may be anything, such as UUIDs."""
_ORDINAL = re.compile(r"[QW]?\d|__HIVE_DEFAULT_PARTITION__$")
_DATE = re.compile(
    r"20\d\d([-/_.]?)(0[1-9]|1[0-2])\1(0[1-9]|[12]\d|3[01])(\d\d){0,3}(\D|$)"
    r"|20\d\d-(0[1-9]|1[0-2]|W\d\d|Q[1-4])$"
)


def partition_of(name: str) -> str:
    """Return the folders of the file ``name``, without those that only order the files.

    For example, "dt=2026-03-01/country=FR/part-0" gives "country=FR", and "2026/03/01/part-0" gives "".
    """
    return "/".join(folder for folder in name.split("/")[:-1] if not _only_orders(folder))


def folder_columns(name: str) -> tuple[set[str], set[str]]:
    """Return the columns that a file's folders add: those of its partition, and those that order it."""
    folders = [folder for folder in name.split("/")[:-1] if "=" in folder]
    columns = {unquote(folder.partition("=")[0]): folder for folder in folders}
    ordering = {column for column, folder in columns.items() if _only_orders(folder)}
    return columns.keys() - ordering, ordering


def _only_orders(folder: str) -> bool:
    key, is_column, value = unquote(folder).partition("=")
    if not is_column:
        return any(map(str.isdigit, folder))
    if _BATCH_KEY.fullmatch(key):
        return True
    if _ORDERING_KEY.search(key):
        return bool(_ORDINAL.match(value))
    return bool(_DATE.match(value)) and not key.lower().endswith("id")
