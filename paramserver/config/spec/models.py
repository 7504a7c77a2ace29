"""The base class of all specifications, and the wording of their validation errors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from paramserver.base import did_you_mean

Fraction = Annotated[float, Field(ge=0, lt=1)]


class FrozenModel(BaseModel):
    """An immutable pydantic model that rejects unknown keys, NaN and infinity.

    Its validator is built on first use, which takes milliseconds, because a process uses few models.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, defer_build=True)


class OptimizerModel(FrozenModel):
    """An optimizer whose constructor chooses the default learning rate by the algorithm's ``name``.

    Validation does not, because stored documents omit a rate that equals the field's own default.
    """

    _default_rates: ClassVar[Mapping[str, float]] = {}
    """The default learning rate of each algorithm for which it is not the field's default."""

    def __init__(self, /, **values: Any) -> None:
        super().__init__(**self.with_default_rate(values))
        if "learning_rate" not in values:
            self.model_fields_set.discard("learning_rate")

    __init__.__pydantic_base_init__ = True  # type: ignore[attr-defined]  # validation skips it

    @classmethod
    def with_default_rate(cls, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return a user's unvalidated settings, with the algorithm's rate wherever they give none."""
        rate = cls._default_rates.get(str(values.get("name")))
        default = {} if rate is None else {"learning_rate": rate}
        filled = {**default, **values}
        if isinstance(phases := values.get("phases"), list | tuple):
            filled["phases"] = [default | one if isinstance(one, dict) else one for one in phases]
        return filled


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
