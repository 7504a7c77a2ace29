"""Formats pydantic validation errors as one-line configuration errors."""

from __future__ import annotations

from difflib import get_close_matches

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from paramserver.base import did_you_mean
from paramserver.config.documents import Key, dotted
from paramserver.config.fields import annotation_at, list_keys, literal_choices, section_at


def relevant_errors(error: ValidationError) -> list[ErrorDetails]:
    """Return the validation errors that are worth showing to the user.

    pydantic drops the invalid elements of a list, and may then also report that the list is too short.
    That second error is left out.
    """
    details = error.errors()
    above = {item["loc"][:length] for item in details for length in range(len(item["loc"]))}
    return [item for item in details if item["type"] != "too_short" or item["loc"] not in above]


def error_key(detail: ErrorDetails) -> Key:
    """Return the key path of a validation error, including the key that a `field_error` names."""
    key: Key = tuple(detail["loc"])
    return (*key, *detail["ctx"]["key"].split(".")) if detail["type"] == "field_error" else key


def format_first_error(error: ValidationError, model: type[BaseModel]) -> str:
    """Format the first validation error of ``model`` as one line: the key and the problem."""
    detail = error.errors()[0]
    return f"{dotted(error_key(detail))}: {format_error(detail, model)}"


def format_error(detail: ErrorDetails, model: type[BaseModel]) -> str:
    """Describe a validation error of ``model`` without its key, such as "must be positive, not 0"."""
    key = error_key(detail)
    context = detail.get("ctx", {})
    given = detail.get("input")
    kind = detail["type"]
    if kind == "extra_forbidden" and not context:
        return _format_unknown_key(key, model)
    if kind == "literal_error":
        choices = [str(choice) for choice in literal_choices(annotation_at(model, key))]
        listed = ", ".join(choices) or context.get("expected", "")
        return (
            f"must be one of {listed}, not {_short_repr(given)}{did_you_mean(str(given), choices)}"
        )
    if kind in ("value_error", "field_error"):
        return str(context.get("error") or context.get("text"))
    if kind == "missing":
        return "missing"
    if kind in _LIMITS:
        bound, words = _LIMITS[kind]
        rule = _ZERO_LIMITS.get((bound, context[bound]), f"must be {words} {context[bound]}")
        return f"{rule}, not {_short_repr(given)}"
    expected = _EXPECTED.get(kind)
    return f"must be {expected}, not {_short_repr(given)}" if expected else str(detail["msg"])


_EXPECTED = {
    "int_type": "an integer",
    "int_from_float": "an integer",
    "float_type": "a number",
    "finite_number": "a finite number",
    "bool_type": "true or false",
    "string_type": "a string",
    "path_type": "a path",
    "model_type": "a table of keys",
    "dict_type": "a table of keys",
    "list_type": "a list",
    "tuple_type": "a list",
    "string_too_short": "a non-empty string",
    "too_short": "a longer list",
    "too_long": "a shorter list",
    "string_pattern_mismatch": "made of letters, digits, dots, dashes and underscores",
}

_LIMITS = {
    "greater_than": ("gt", "greater than"),
    "greater_than_equal": ("ge", "at least"),
    "less_than": ("lt", "less than"),
    "less_than_equal": ("le", "at most"),
}
"""For each error about a bound, the bound's key in the error's context, and its wording."""
_ZERO_LIMITS = {("gt", 0): "must be positive", ("ge", 0): "must not be negative"}


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _format_unknown_key(key: Key, model: type[BaseModel]) -> str:
    """Describe an unknown key, with a suggestion or else the valid keys.

    A key of the same name in another section is suggested first, then the closest spelling.
    """
    section = section_at(model, key[:-1])
    word = str(key[-1])
    here = {name: dotted((*key[:-1], name)) for name in (section.model_fields if section else ())}
    elsewhere = {item.rpartition(".")[2]: item for item in reversed(list_keys(model))}
    if key[:-1]:  # in another section, a loose match such as "parts" for "port" only misleads
        elsewhere = {name: elsewhere[name] for name in get_close_matches(word, elsewhere, 1, 0.8)}
    near = [elsewhere] if word in elsewhere else [here, elsewhere]
    listed = f" (known: {', '.join(here)})" if here else ""
    return "unknown key" + next(filter(None, (did_you_mean(word, item) for item in near)), listed)
