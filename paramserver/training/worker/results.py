"""Validates the loss weight, the unused ranges and the parameter groups that a `Compute` returns."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import Annotated

from pydantic import Field, TypeAdapter, ValidationError

from paramserver.config import (
    MAX_WEIGHT,
    BoundedGroups,
    BoundedRanges,
    Groups,
    ParameterGroup,
    Ranges,
    RunSpec,
    check_groups,
    check_unused,
)
from paramserver.errors import UserError
from paramserver.training.task import StepResult

_FIELDS = ("weight", "unused", "groups")


@cache
def _adapter() -> TypeAdapter[tuple[float | None, Ranges, Groups]]:
    weight = Annotated[float, Field(ge=0, le=MAX_WEIGHT)]
    return TypeAdapter(tuple[weight | None, BoundedRanges, BoundedGroups])


def is_plain(result: StepResult) -> bool:
    """Return True if a result sets none of the fields ``weight``, ``unused`` and ``groups``."""
    return result.weight is None and not result.unused and not result.groups


def checked(result: StepResult, spec: RunSpec, what: str) -> StepResult:
    """Return a result whose weight, ranges and groups are valid, and made of Python numbers.

    Args:
        result: What a `Compute` returned.
        spec: The run.
        what: Names the result in errors, such as "microbatch 0 of step 3".

    Raises:
        UserError: The result's weight, unused ranges or parameter groups are invalid.
    """
    if is_plain(result):
        return result
    size = spec.table.size - spec.table.state
    try:
        weight, unused, groups = _adapter().validate_python(
            (result.weight, result.unused, result.groups)
        )
        check_unused(unused, size)
        if groups:
            check_groups(groups, 0, size)
            if groups[-1].stop > size:
                raise ValueError(f"the parameter groups exceed the {size} trainable elements")
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        field, *inner = first["loc"]
        name = _FIELDS[int(field)] + "".join(f"[{index}]" for index in inner[:1])
        if name.startswith("groups") and len(inner) > 1:
            key = inner[1]
            name += f".{ParameterGroup._fields[key] if isinstance(key, int) else key}"
        raise UserError(f"{what}: {name} is {first['input']!r:.40}: {first['msg']}") from None
    except ValueError as error:
        raise UserError(f"{what}: {error}") from None
    return replace(result, weight=weight, unused=unused, groups=groups)
