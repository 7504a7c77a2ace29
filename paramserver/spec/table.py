"""The specification of a table of weights: its name, size, optimizer and consistency."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Mapping
from functools import cached_property
from itertools import pairwise
from operator import attrgetter
from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator

from paramserver.base.identity import Consistency
from paramserver.base.wording import did_you_mean
from paramserver.errors import UserError
from paramserver.spec.rates import (
    MAX_SAFE_INTEGER,
    Momentum,
    Rate,
    Updates,
    piecewise_value_at,
    rate_at,
)
from paramserver.spec.shapes import Shape, arrays_of, check_shapes
from paramserver_kernels.optimizer import OptimizerName, OptimizerSpec

Combine = Literal["update", "mean", "solver"]
Fraction = Annotated[float, Field(ge=0, lt=1)]

MAX_PHASES = 100
"""The most phases of an optimizer, which every map of the cluster holds."""
RUN_TABLE_SUFFIX = "/model"
"""What follows the run's name in the name of its table."""
MOMENTUM_OPTIMIZERS: tuple[OptimizerName, ...] = ("momentum", "nesterov")
"""The optimizers that use the momentum; the others ignore it."""
_NAME = re.compile(r"[A-Za-z0-9._:/-]{1,200}")


class FrozenModel(BaseModel):
    """A frozen model that refuses unknown keys, NaN and infinity."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)


class Schedule(BaseModel):
    """The numbers of an optimizer that may change from update to update.

    ``learning_rate`` is a number, pairs of (first update, rate) or a kind of `paramserver.spec.rates`,
    and grows to what it says over the first ``warmup`` updates. ``momentum`` is a number or pairs.
    """

    learning_rate: Rate = 0.1
    warmup: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0
    momentum: Momentum = OptimizerSpec.momentum


class Hyperparameters(Schedule):
    """The numbers of an optimizer and their ranges, for tables and recipes alike.

    Its state is set to zero again after every ``reset_every`` updates; None: never.
    """

    beta1: Fraction = OptimizerSpec.beta1
    beta2: Fraction = OptimizerSpec.beta2
    decay: Fraction = OptimizerSpec.decay
    epsilon: Annotated[float, Field(ge=1e-20, le=1e30)] = OptimizerSpec.epsilon
    weight_decay: Annotated[float, Field(ge=0, le=1e30)] = OptimizerSpec.weight_decay
    l1: Annotated[float, Field(ge=0, le=1e30)] = OptimizerSpec.l1
    reset_every: Updates | None = None


def _as_tuple(value: object) -> object:
    """Take a list of JSON for a tuple, also where a checkpoint's values are read strictly."""
    return tuple(value) if isinstance(value, list) else value


Edge = Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)]
Edges = Annotated[tuple[Edge, Edge], BeforeValidator(_as_tuple)]
"""A span of a table's elements: the first, and the one after the last."""


class OptimizerPhase(Schedule, FrozenModel):
    """A phase of training with a schedule of its own, whose updates count from its ``first``.

    Only the elements of its spans ``trainable`` change; None: all.
    """

    first: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)]
    trainable: (
        Annotated[tuple[Edges, ...], Field(max_length=1000), BeforeValidator(_as_tuple)] | None
    ) = None


Phases = Annotated[
    tuple[OptimizerPhase, ...], Field(max_length=MAX_PHASES), BeforeValidator(_as_tuple)
]


class Optimizer(Hyperparameters, FrozenModel):
    """An optimizer and its schedule; updates are a slice's on the server, counted from 0.

    Each of ``phases`` begins at its ``first`` update with the optimizer's state at zero. Until one has
    begun, the optimizer's own schedule holds.

    Raises:
        UserError: a program gives a name or a number that is none of an optimizer's, or a momentum
            that this one ignores.
    """

    name: OptimizerName = "sgd"
    phases: Phases = ()

    def __new__(cls, **values: Any) -> Self:
        """Check what a program writes. (Pydantic, which reads documents, gives no values here.)"""
        try:
            if values:
                cls.__pydantic_validator__.validate_python(values)
        except ValidationError as error:
            raise UserError(f"optimizer: {_first_fault(error, cls)}") from None
        name = values.get("name", "sgd")
        if values.get("momentum") and name not in MOMENTUM_OPTIMIZERS:
            raise UserError(
                f'optimizer: momentum: {name} has none: use the name "momentum" or "nesterov"'
            )
        return super().__new__(cls)

    @model_validator(mode="after")
    def _in_order(self) -> Self:
        if any(later.first <= earlier.first for earlier, later in pairwise(self.phases)):
            raise ValueError("the first updates of phases must increase")
        return self

    def phase_at(self, update: int) -> OptimizerPhase | None:
        """Return the phase of a server update (counted from 0); None: the first has yet to begin."""
        begun = bisect_right(self.phases, update, key=attrgetter("first"))
        return self.phases[begun - 1] if begun else None

    def _schedule_at(self, update: int) -> tuple[Schedule, int]:
        """Return the schedule of a server update, and the number of the update in it."""
        phase = self.phase_at(update) if self.phases else None
        return (self, update) if phase is None else (phase, update - phase.first)

    def rate_at(self, update: int) -> float:
        """Return the learning rate of a server update (counted from 0)."""
        schedule, since = self._schedule_at(update)
        return rate_at(schedule.learning_rate, since, schedule.warmup)

    def hyperparameters_at(self, update: int) -> tuple[float, float, int]:
        """Return learning rate, momentum and step of a server update (counted from 0).

        The step counts updates from 1 since the optimizer's state was zero: step 1 begins with zeros.
        """
        schedule, since = self._schedule_at(update)
        return (
            rate_at(schedule.learning_rate, since, schedule.warmup),
            piecewise_value_at(schedule.momentum, since),
            1 + (since if self.reset_every is None else since % self.reset_every),
        )


class TableSpec(FrozenModel):
    """A dense table: a flat float32 vector of ``size`` elements, and how it is updated.

    ``shapes`` are those of the arrays that a program sees in it: see `paramserver.spec.shapes`.
    ``microbatches`` is the number of microbatches of a bsp step and 1 otherwise. With ``combine`` "update" the
    optimizer applies what is pushed. With "mean", in bsp only, a step's microbatches are weights, and their
    mean weighted by examples is the next version. With "solver", in bsp only, their sum becomes a
    vector beside the weights, and a solver makes the next version (`paramserver.shard.vectors`).

    The last ``state`` elements are no weights, but travel with them, as running means do. What is
    pushed for them is subtracted, times the push's scale. A mean takes them like the others.
    """

    size: Annotated[int, Field(gt=0, le=1 << 40)]
    optimizer: Optimizer = Optimizer()
    consistency: Consistency = "asp"
    microbatches: Annotated[int, Field(gt=0, le=65536)] = 1
    combine: Combine = "update"
    state: Annotated[int, Field(ge=0)] = 0
    shapes: Any = None

    @cached_property
    def arrays(self) -> dict[str, Shape]:
        """The shape of each array by its path, in the order in which they lie in the table."""
        return arrays_of(self.shapes, self.size)

    @model_validator(mode="after")
    def _check(self) -> TableSpec:
        check_shapes(self.shapes, self.size)
        if self.state > self.size:
            raise ValueError(f"{self.state} elements of state are more than its size ({self.size})")
        if self.combine != "update" and self.consistency != "bsp":
            raise ValueError(f"a {self.combine} needs bsp, not {self.consistency}")
        if self.combine != "update" and self.optimizer.name != "sgd":
            raise ValueError(
                f"a {self.combine} is not updated by {self.optimizer.name}: leave it out"
            )
        if self.microbatches != 1 and self.consistency != "bsp":
            raise ValueError(f"only a step of bsp has microbatches, not {self.consistency}")
        return self


def parse_table_spec(name: str, spec: Mapping[str, object]) -> TableSpec:
    """Return the specification of a table that a client asks for.

    Raises:
        UserError: the name or a value is out of range; the text says which.
    """
    check_table_name(name)
    try:
        return TableSpec.model_validate(spec)
    except ValidationError as error:
        raise UserError(f"table {name!r}: {_first_fault(error, TableSpec)}") from error


def _first_fault(error: ValidationError, model: type[BaseModel]) -> str:
    """Return the first fault of a specification in one line: its key and what is wrong."""
    first = error.errors(include_url=False)[0]
    key = ".".join(map(str, first["loc"]))
    if first["loc"][-3:-2] == ("phases",):
        model = OptimizerPhase
    if first["type"] == "extra_forbidden" and (len(first["loc"]) == 1 or model is OptimizerPhase):
        hint = did_you_mean(str(first["loc"][-1]), list(model.model_fields))
        return f"{key}: unknown key" + (hint or f" (known: {', '.join(model.model_fields)})")
    fault = first["msg"].removeprefix("Value error, ")
    return f"{key}: {fault}" if key else fault


def check_table_name(name: object) -> None:
    """Refuse a name that no client may give a table.

    Raises:
        UserError: the text says what a name may be.
    """
    if not isinstance(name, str):
        raise UserError(f"a table's name is text, not {name!r:.50}")
    if not _NAME.fullmatch(name):
        raise UserError(
            f"no table can be called {name[:50]!r} ({len(name)} characters): use 1 to 200 letters, "
            "digits and . _ - : /"
        )
    if name.endswith(RUN_TABLE_SUFFIX):
        raise UserError(
            f"no table can be called {name!r}: runs name theirs so; choose another name"
        )


def optimizer_spec(optimizer: Optimizer) -> OptimizerSpec:
    """Return the kernels' form of an optimizer, without its schedule; its momentum is the first."""
    return OptimizerSpec(
        name=optimizer.name,
        momentum=optimizer.hyperparameters_at(0)[1],
        beta1=optimizer.beta1,
        beta2=optimizer.beta2,
        decay=optimizer.decay,
        epsilon=optimizer.epsilon,
        weight_decay=optimizer.weight_decay,
        l1=optimizer.l1,
    )
