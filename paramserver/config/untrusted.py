"""Validates documents that other processes wrote; an invalid document raises a one-line error.

Configuration files use `paramserver.config.loading` instead, which tracks the source of each value.
"""

from __future__ import annotations

import copy
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from paramserver.config.documents import Key
from paramserver.config.error_messages import format_first_error
from paramserver.errors import InvalidDocument

Model = TypeVar("Model", bound=BaseModel)

MAX_ERROR_LENGTH = 300
"""Characters after which an error message is truncated; it may quote the document."""


def parse_strict(model: type[Model], document: object) -> Model:
    """Validate a document as ``model``; unknown keys are errors.

    Raises:
        InvalidDocument: The document is invalid; the message describes the first error.
    """
    try:
        return model.model_validate(document)
    except ValidationError as error:
        raise _unreadable(error, model) from None


def parse_lenient(model: type[Model], document: object) -> tuple[Model, dict[Key, object]]:
    """Validate a document as ``model``, setting aside unknown keys, as from a newer release.

    Returns:
        The model, and the values of the unknown keys by key path.

    Raises:
        InvalidDocument: A known key is invalid or missing.
    """
    unknown: dict[Key, object] = {}
    while True:
        try:
            return model.model_validate(document), unknown
        except ValidationError as error:
            details = error.errors(include_url=False, include_context=False, include_input=False)
            keys = [detail["loc"] for detail in details if detail["type"] == "extra_forbidden"]
            if not keys:
                raise _unreadable(error, model) from None
            if not unknown:
                document = _deep_copy(document)
            for key in keys:
                unknown[key] = _section(document, key).pop(key[-1])


def restore_unknown_keys(
    unknown: dict[Key, object], before: dict[str, object], after: dict[str, object]
) -> None:
    """Add the keys that `parse_lenient` set aside to ``after``, an updated version of ``before``.

    Top-level keys are always kept. Nested keys are kept only if their section is unchanged, because
    they may not be valid for the changed section.
    """

    def is_kept(key: Key) -> bool:
        try:
            return len(key) == 1 or _section(after, key) == _section(before, key)
        except (KeyError, IndexError, TypeError):
            return False

    for key in [key for key in unknown if is_kept(key)]:
        _section(after, key)[key[-1]] = unknown[key]


def _deep_copy(document: object) -> object:
    try:
        return copy.deepcopy(document)
    except RecursionError:
        raise InvalidDocument("the document is nested too deeply") from None


def _section(document: Any, key: Key) -> Any:
    for part in key[:-1]:
        document = document[part]
    return document


def _unreadable(error: ValidationError, model: type[BaseModel]) -> InvalidDocument:
    words = format_first_error(error, model).removeprefix(": ").split()
    line = " ".join(words).encode(errors="replace").decode()
    if len(line) > MAX_ERROR_LENGTH:
        line = f"{line[:MAX_ERROR_LENGTH]}..."
    others = error.error_count() - 1
    return InvalidDocument(f"{line} (and {others} more)" if others else line)
