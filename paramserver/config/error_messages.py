"""Validation errors of pydantic in the words of a configuration."""

from __future__ import annotations

from collections.abc import Mapping

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from paramserver.base.wording import did_you_mean
from paramserver.config.documents import Key, dotted
from paramserver.config.fields import annotation_at, choices_of, list_keys, section_at


def faults_of(error: ValidationError) -> list[ErrorDetails]:
    """Return what is wrong; a list that is too short only without its faulty elements is not."""
    faults = error.errors()
    above = {one["loc"][:length] for one in faults for length in range(len(one["loc"]))}
    return [one for one in faults if one["type"] != "too_short" or one["loc"] not in above]


def key_of(fault: ErrorDetails) -> Key:
    """Return the key of a validation error; a `key_fault` names one below its section."""
    key: Key = tuple(fault["loc"])
    return (*key, *fault["ctx"]["key"].split(".")) if fault["type"] == "key_fault" else key


def format_first_error(error: ValidationError, model: type[BaseModel]) -> str:
    """Return the first of a model's faults in one line: its key and what is wrong."""
    fault = error.errors()[0]
    return f"{dotted(key_of(fault))}: {explain(fault, model)}"


def explain(fault: ErrorDetails, model: type[BaseModel]) -> str:
    """Return what is wrong by a validation error of ``model``, for the end of a line."""
    key, context = key_of(fault), fault.get("ctx", {})
    given = fault.get("input")
    kind = fault["type"]
    if kind == "extra_forbidden" and not context:
        return _unknown(key, model)
    if kind == "literal_error":
        choices = [str(choice) for choice in choices_of(annotation_at(model, key))]
        listed = ", ".join(choices) or context.get("expected", "")
        return f"must be one of {listed}, not {_short(given)}{did_you_mean(str(given), choices)}"
    if kind in ("value_error", "key_fault"):
        return str(context.get("error") or context.get("text"))
    if kind == "missing":
        return "missing"
    if kind in _LIMITS:
        return _limit(kind, context) + f", not {_short(given)}"
    wanted = _WANTED.get(kind)
    return f"must be {wanted}, not {_short(given)}" if wanted else str(fault["msg"])


_WANTED = {
    "int_type": "a whole number",
    "int_from_float": "a whole number",
    "float_type": "a number",
    "finite_number": "a finite number",
    "bool_type": "true or false",
    "string_type": "text",
    "path_type": "a path",
    "model_type": "a table of keys",
    "dict_type": "a table of keys",
    "list_type": "a list",
    "tuple_type": "a list",
    "string_too_short": "text that is not empty",
    "too_short": "a longer list",
    "too_long": "a shorter list",
    "string_pattern_mismatch": "made of letters, digits, dots, dashes and underlines",
}

_LIMITS = ("greater_than", "greater_than_equal", "less_than", "less_than_equal")


def _limit(kind: str, context: Mapping[str, object]) -> str:
    if kind == "greater_than":
        return "must be positive" if context["gt"] == 0 else f"must be over {context['gt']}"
    if kind == "greater_than_equal":
        return "must not be negative" if context["ge"] == 0 else f"must be at least {context['ge']}"
    if kind == "less_than":
        return f"must be below {context['lt']}"
    return f"must be at most {context['le']}"


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _unknown(key: Key, model: type[BaseModel]) -> str:
    """Return what is wrong with a key that ``model`` does not have, and the whole key that was meant.

    That is the one of this name in another section, or else one whose name is near.
    """
    section, word = section_at(model, key[:-1]), str(key[-1])
    here = {name: dotted((*key[:-1], name)) for name in (section.model_fields if section else ())}
    elsewhere = {one.rpartition(".")[2]: one for one in reversed(list_keys(model))}
    near = [elsewhere] if word in elsewhere else [here, elsewhere]
    listed = f" (known: {', '.join(here)})" if 0 < len(here) <= 20 else ""
    return "unknown key" + next(filter(None, (did_you_mean(word, one) for one in near)), listed)
