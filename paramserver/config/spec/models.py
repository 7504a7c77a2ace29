"""The base class of all specifications, and the wording of their validation errors."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from paramserver.base import did_you_mean

Fraction = Annotated[float, Field(ge=0, lt=1)]


class FrozenModel(BaseModel):
    """An immutable pydantic model that rejects unknown keys, NaN and infinity.

    Its validator is built on first use, which takes milliseconds, because a process uses few models.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, defer_build=True)


def format_spec_error(error: ValidationError, model: type[BaseModel], depth: int = 1) -> str:
    """Format the first validation error as one line: the key and the problem.

    For an unknown key at ``depth``, the line suggests the fields of ``model``.
    """
    first = error.errors(include_url=False)[0]
    key = ".".join(map(str, first["loc"]))
    if first["type"] == "extra_forbidden" and len(first["loc"]) == depth:
        hint = did_you_mean(str(first["loc"][-1]), list(model.model_fields))
        return f"{key}: unknown key" + (hint or f" (known: {', '.join(model.model_fields)})")
    problem = first["msg"].removeprefix("Value error, ")
    return f"{key}: {problem}" if key else problem
