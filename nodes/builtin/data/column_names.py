"""Compares text in one form, and finds the column that a user's or a model's name means."""

from __future__ import annotations

import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable


def normal_form(text: str) -> str:
    """Return ``text`` in NFC, in which é is one character, and with spaces for no-break spaces."""
    return unicodedata.normalize("NFC", text).replace("\xa0", " ")


def fold(name: str) -> str:
    """Return a form of ``name`` that is the same in any case and in any Unicode form."""
    return normal_form(name).casefold()


def match_names(wanted: Iterable[str], names: Collection[str]) -> dict[str, str]:
    """Return which of ``names`` each of the names ``wanted`` means, if it means one.

    An exact name wins. Otherwise the match in any case must be unique on both sides, so that the
    wanted names "a" and "A" never get the same column.
    """
    wanted = dict.fromkeys(wanted)
    present = set(names)
    found = {name: name for name in wanted if name in present}
    if len(found) < len(wanted):
        free = {fold(name): name for name in present.difference(found)}
        counts = Counter(map(fold, present.symmetric_difference(wanted)))
        absent = Counter(fold(name) for name in wanted if name not in found)
        for name in wanted:
            key = fold(name)
            if name not in found and absent[key] == 1 and counts[key] == 2:
                found[name] = free[key]
    return found


def match_name(name: str, names: Collection[str]) -> str | None:
    """Return which of ``names`` is meant by ``name``, or None; see `match_names`."""
    return name if name in names else match_names([name], names).get(name)
