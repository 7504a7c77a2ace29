"""Documents that other processes wrote, read as models: what is wrong with one is an error of one line.

A configuration is read by `paramserver.config.loading`, which knows where each of its values is from.
"""

from __future__ import annotations

import copy
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from paramserver.config.documents import Key
from paramserver.config.error_messages import format_first_error
from paramserver.errors import InvalidDocument

Model = TypeVar("Model", bound=BaseModel)

MAX_FAULT = 300
"""The most characters of a fault, which may hold keys and values of the document."""


def parse_strict(model: type[Model], document: object) -> Model:
    """Return a document as a model; a key that the model does not know is a fault.

    Raises:
        Unreadable: the text is the first fault, and the number of the others.
    """
    try:
        return model.model_validate(document)
    except ValidationError as error:
        raise _unreadable(error, model) from None


def parse_lenient(model: type[Model], document: object) -> tuple[Model, dict[Key, object]]:
    """Return a document as a model, and by their places the values that the model does not know.

    Raises:
        Unreadable: a value that the model knows is wrong or missing; see `parse_strict`.
    """
    unknown: dict[Key, object] = {}
    while True:
        try:
            return model.model_validate(document), unknown
        except ValidationError as error:
            faults = error.errors(include_url=False, include_context=False, include_input=False)
            places = [one["loc"] for one in faults if one["type"] == "extra_forbidden"]
            if not places:
                raise _unreadable(error, model) from None
            if not unknown:
                document = _copied(document)
            for place in places:
                unknown[place] = _section(document, place).pop(place[-1])


def restore_unknown_keys(
    unknown: dict[Key, object], before: dict[str, object], now: dict[str, object]
) -> None:
    """Put what `parse_lenient` set aside into ``now``, a later state of the document ``before``.

    The keys at the top stay. Others stay with their section if it has not changed, for they may not fit
    another one.
    """

    def stays(place: Key) -> bool:
        try:
            return len(place) == 1 or _section(now, place) == _section(before, place)
        except (KeyError, IndexError, TypeError):
            return False

    for place in [place for place in unknown if stays(place)]:
        _section(now, place)[place[-1]] = unknown[place]


def _copied(document: object) -> object:
    try:
        return copy.deepcopy(document)
    except RecursionError:
        raise InvalidDocument("it is nested too deeply") from None


def _section(document: Any, place: Key) -> Any:
    for part in place[:-1]:
        document = document[part]
    return document


def _unreadable(error: ValidationError, model: type[BaseModel]) -> InvalidDocument:
    words = format_first_error(error, model).removeprefix(": ").split()
    line = " ".join(words).encode(errors="replace").decode()
    if len(line) > MAX_FAULT:
        line = f"{line[:MAX_FAULT]}..."
    others = error.error_count() - 1
    return InvalidDocument(f"{line} (and {others} more)" if others else line)
