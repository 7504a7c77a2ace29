"""Validates documents that other processes wrote; an invalid document raises a one-line error.

Configuration files use `paramserver.config.loading` instead, which tracks the source of each value.
"""

from __future__ import annotations

from pydantic import BaseModel, ValidationError

from paramserver.config.error_messages import format_first_error
from paramserver.errors import InvalidDocument

MAX_ERROR_LENGTH = 300
"""Characters after which an error message is truncated; it may quote the document."""


def parse_strict[Model: BaseModel](model: type[Model], document: object) -> Model:
    """Validate a document as ``model``; unknown keys are errors.

    Raises:
        InvalidDocument: The document is invalid; the message describes the first error.
    """
    try:
        return model.model_validate(document)
    except ValidationError as error:
        words = format_first_error(error, model).removeprefix(": ").split()
        line = " ".join(words).encode(errors="replace").decode()
        if len(line) > MAX_ERROR_LENGTH:
            line = f"{line[:MAX_ERROR_LENGTH]}..."
        others = error.error_count() - 1
        raise InvalidDocument(f"{line} (and {others} more)" if others else line) from None
