"""The specification of a table of weights: its size, shapes, optimizer and consistency model."""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import fields
from functools import cached_property
from itertools import pairwise
from operator import attrgetter
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import BaseModel, BeforeValidator, Field, ValidationError, model_validator

from paramserver.base import Consistency
from paramserver.config.spec.dtypes import PackedArray, packed_layout, packed_size
from paramserver.config.spec.models import Fraction, FrozenModel, OptimizerModel, format_spec_error
from paramserver.config.spec.rates import (
    MAX_SAFE_INTEGER,
    Momentum,
    Rate,
    Updates,
    piecewise_value_at,
    rate_at,
)
from paramserver.config.spec.rows import (
    DEFAULT_ROW_SLICES,
    MAX_SPARSE_TABLES,
    RowsSpec,
    SparseTableName,
)
from paramserver.config.spec.shapes import Shape, check_shapes, shapes_by_path
from paramserver.config.spec.slicing import (
    ITEMSIZE,
    MAX_SLICE_BYTES,
    MAX_SLICES,
    MIN_SLICE_BYTES,
    even_bounds,
    slice_bounds,
)
from paramserver.errors import UserError
from paramserver_kernels.codec import CodecName as CodecName
from paramserver_kernels.optimizer import OptimizerName, OptimizerSpec

Combine = Literal["update", "solver", "publish"]
Limit = Annotated[float, Field(ge=1e-30, le=1e30)]

MAX_PHASES = 100
"""The maximum number of phases of an optimizer, which is stored in every cluster map."""
MAX_TABLE_MICROBATCHES = 65536
MAX_EMPTY_ROWS_BYTES = 256 << 20
"""The most memory that a table's sparse tables may take while they are still empty."""
EMPTY_STORE_BYTES = 2048
"""The fixed overhead of one sparse table in one slice, in addition to the space of one row."""
DEFAULT_DENSITY = 0.02
RUN_TABLE_SUFFIX = "/model"
"""Appended to a run's name to form the name of its table."""
FOLDER_PATTERN = r"^[A-Za-z0-9_-]{1,200}$"
"""The names of a durable table's folders in ``cluster.storage``."""
MOMENTUM_OPTIMIZERS: tuple[OptimizerName, ...] = ("momentum", "nesterov")
"""The optimizers that use ``momentum``; the others ignore it."""
_NAME = re.compile(r"[A-Za-z0-9._:/-]{1,200}")


class Schedule(BaseModel, defer_build=True):
    """The hyperparameters that can change from one update to the next.

    Attributes:
        learning_rate: A constant, a list of ``[first_update, rate]`` pairs, or a decay schedule from
            `paramserver.config.spec.rates`, such as ``{"kind": "cosine", "start": 0.1, "steps":
            1000}``.
        warmup: The number of updates over which the learning rate ramps up linearly.
        momentum: A constant in [0, 1), or a list of ``[first_update, momentum]`` pairs.
    """

    learning_rate: Rate = 0.1
    warmup: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0
    momentum: Momentum = OptimizerSpec.momentum


class Hyperparameters(Schedule):
    """An optimizer's hyperparameters and their valid ranges, shared by tables and recipes.

    See `Optimizer` for their meaning.
    """

    beta1: Fraction = OptimizerSpec.beta1
    beta2: Fraction = OptimizerSpec.beta2
    decay: Fraction = OptimizerSpec.decay
    epsilon: Annotated[float, Field(ge=1e-20, le=1e30)] = OptimizerSpec.epsilon
    weight_decay: Annotated[float, Field(ge=0, le=1e30)] = OptimizerSpec.weight_decay
    l1: Annotated[float, Field(ge=0, le=1e30)] = OptimizerSpec.l1
    reset_every: Updates | None = None


def _as_tuple(value: object) -> object:
    """Convert a JSON list to a tuple, which strict validation (of checkpoints) would not do."""
    return tuple(value) if isinstance(value, list) else value


Offset = Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)]
ElementRange = Annotated[tuple[Offset, Offset], BeforeValidator(_as_tuple)]
"""A half-open range ``(start, stop)`` of a table's elements."""


class OptimizerPhase(Schedule, FrozenModel):
    """A phase of training with its own schedule, such as the pretraining of one layer.

    Attributes:
        first: The server update at which the phase starts. The phase's schedule counts from there.
        trainable: The element ranges that are updated; all others are frozen. None means all elements.
    """

    first: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)]
    trainable: (
        Annotated[tuple[ElementRange, ...], Field(max_length=1000), BeforeValidator(_as_tuple)]
        | None
    ) = None


Phases = Annotated[
    tuple[OptimizerPhase, ...], Field(max_length=MAX_PHASES), BeforeValidator(_as_tuple)
]


class Optimizer(Hyperparameters, OptimizerModel):
    """The optimizer that the shards apply to pushed gradients, and its hyperparameters.

    Schedules count the updates that a shard has applied to each slice, starting at 0.

    Attributes:
        name: The algorithm: "sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam" or "adamw".
        learning_rate: A constant, a list of ``[first_update, rate]`` pairs, or a decay schedule from
            `paramserver.config.spec.rates`. As in PyTorch, the default is 0.001 for "adam" and
            "adamw", and 0.01 for "adagrad" and "rmsprop". For the others, it is 0.1.
        warmup: The number of updates over which the learning rate ramps up linearly.
        momentum: For "momentum" and "nesterov": a constant in [0, 1), or a list of ``[first_update,
            momentum]`` pairs.
        beta1: Adam's decay rate for the first moment.
        beta2: Adam's decay rate for the second moment.
        decay: RMSProp's decay rate for the running average of squared gradients.
        epsilon: Added to the denominator of adaptive optimizers for numerical stability.
        weight_decay: The coefficient of the L2 penalty; in AdamW, of decoupled weight decay.
        l1: The coefficient of the L1 penalty.
        reset_every: Zero the optimizer state every this many updates; None means never.
        phases: Later phases with their own schedules. Each starts with zeroed optimizer state. The
            schedule above applies until the first phase starts.
        clip_value: BSP only. Clips each element of a step's mean gradient to this magnitude, before
            ``clip_norm``, like ``torch.nn.utils.clip_grad_value_``.
        clip_norm: BSP only. Scales a step's mean gradient down to this L2 norm over all trainable
            weights, like ``torch.nn.utils.clip_grad_norm_``. If the table is spread over several
            shards, this costs one more round trip per step.
        initial_step: The number of steps that the optimizer took in earlier runs. A warm start that
            keeps their state sets it, so that Adam's bias correction counts on. Schedules start at 0.

    Raises:
        UserError: A name or value is invalid, or ``momentum`` is given to an optimizer that ignores it.

    Example:
        ```python
        Optimizer(name="adam", learning_rate=1e-3)
        Optimizer(name="momentum", learning_rate={"kind": "cosine", "start": 0.1, "steps": 1000})
        ```
    """

    _default_rates: ClassVar = {"adagrad": 0.01, "rmsprop": 0.01, "adam": 0.001, "adamw": 0.001}

    name: OptimizerName = "sgd"
    phases: Phases = ()
    clip_value: Limit | None = None
    clip_norm: Limit | None = None
    initial_step: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0

    def __new__(cls, **values: Any) -> Self:
        """Validate a direct constructor call. (``model_validate`` passes no values here.)"""
        try:
            if values:
                cls.__pydantic_validator__.validate_python(values)
        except ValidationError as error:
            raise UserError(f"optimizer: {_format_first_error(error, cls)}") from None
        name = values.get("name", "sgd")
        if values.get("momentum") and name not in MOMENTUM_OPTIMIZERS:
            raise UserError(
                f'optimizer: {name} does not use momentum: set name="momentum" or "nesterov"'
            )
        return super().__new__(cls)

    @model_validator(mode="after")
    def _check_phase_order(self) -> Self:
        if any(later.first <= earlier.first for earlier, later in pairwise(self.phases)):
            raise ValueError("the first updates of phases must increase")
        return self

    @property
    def clips(self) -> bool:
        """True if the shards clip the gradient of each step."""
        return self.clip_value is not None or self.clip_norm is not None

    def phase_at(self, update: int) -> OptimizerPhase | None:
        """Return the `OptimizerPhase` that contains update ``update``, or None if none has begun."""
        started = bisect_right(self.phases, update, key=attrgetter("first"))
        return self.phases[started - 1] if started else None

    def rate_at(self, update: int, fixed_rate: float | None = None) -> float:
        """Return the learning rate of a server update (counted from 0), or ``fixed_rate`` if given."""
        return self.hyperparameters_at(update, fixed_rate)[0]

    def hyperparameters_at(
        self, update: int, fixed_rate: float | None = None, *, warms_up: bool = True
    ) -> tuple[float, float, int]:
        """Return the learning rate, momentum and optimizer step of a server update (counted from 0).

        The optimizer step counts from 1 since the state was last zeroed, as Adam's bias correction
        needs. A ``fixed_rate`` replaces the scheduled rate and its warm-up. If ``warms_up`` is
        False, the warm-up is left to the caller.
        """
        phase = self.phase_at(update) if self.phases else None
        schedule = self if phase is None else phase
        since = update if phase is None else update - phase.first
        rate = fixed_rate
        if rate is None:
            rate = rate_at(schedule.learning_rate, since, schedule.warmup if warms_up else 0)
        taken = since + (self.initial_step if phase is None else 0)
        step = 1 + (taken if self.reset_every is None else taken % self.reset_every)
        return rate, piecewise_value_at(schedule.momentum, since), step


class Compression(FrozenModel):
    """How workers compress their pushes and pulls.

    Attributes:
        codec: "top_k" sends only the largest elements, and the others round each element.
        density: The fraction of the elements that "top_k" sends.
    """

    codec: CodecName
    density: Annotated[float, Field(ge=1e-4, le=0.5)] = DEFAULT_DENSITY


class TableSpec(FrozenModel):
    """The specification of a table: a flat float32 vector, any sparse tables, and how they are updated.

    Attributes:
        size: The number of dense elements; 0 only if the table has ``rows``.
        optimizer: Applied to pushed gradients if ``combine`` is "update".
        consistency: The consistency model: "bsp", "ssp" or "asp".
        microbatches: The number of microbatches per BSP step; 1 in SSP and ASP.
        combine: How pushes become the next version of the weights. "update": the optimizer applies
            them. "solver" (BSP only): their sum is stored as a vector, from which a solver computes
            the next version (see `paramserver.shard.vectors.store`). "publish" (BSP only): the table
            takes no pushes, and each step is a version that a client has published.
        state: The number of trailing elements that are non-trainable state, such as running means.
            The optimizer skips them; the pushed values, times the push's scale, are subtracted
            instead. A delta in SSP and ASP averages them.
        shapes: The shapes of the arrays that clients see; see `paramserver.config.spec.shapes`.
        dtypes: In a versioned table, the dtype of each array in table order; by default float32.
            ``size`` then counts words of four bytes; see `paramserver.config.spec.dtypes`.
        min_slice_bytes: The minimum size of a slice, from 4 KiB to 4 MiB; None means 500 kB or more.
            Smaller slices spread a small table over more shards.
        slice_multiple: The number of slices is a multiple of this, which a run chooses for its hosts.
        rows: The sparse tables, by name. Each slice holds a range of their keys beside its dense
            elements, and updates both together. Clipping applies only to the dense elements.
        row_slices: With ``rows``, the number of slices, unless the dense elements need more.
        compression: If set, workers push the dense elements encoded, and train on approximate weights.
    """

    size: Annotated[int, Field(ge=0, le=1 << 40)]
    optimizer: Optimizer = Optimizer()
    consistency: Consistency = "asp"
    microbatches: Annotated[int, Field(gt=0, le=MAX_TABLE_MICROBATCHES)] = 1
    combine: Combine = "update"
    state: Annotated[int, Field(ge=0)] = 0
    shapes: Any = None
    dtypes: tuple[str, ...] = ()
    min_slice_bytes: Annotated[int, Field(ge=MIN_SLICE_BYTES, le=MAX_SLICE_BYTES)] | None = None
    slice_multiple: Annotated[int, Field(gt=0, le=MAX_SLICES)] = 1
    rows: dict[SparseTableName, RowsSpec] = Field(
        default_factory=dict, max_length=MAX_SPARSE_TABLES
    )
    row_slices: Annotated[int, Field(gt=0, le=MAX_SLICES)] = DEFAULT_ROW_SLICES
    compression: Compression | None = None

    @property
    def bounds(self) -> tuple[int, ...]:
        """The slice boundaries in elements: slice ``i`` is ``[bounds[i], bounds[i + 1])``."""
        if self.rows:
            return even_bounds(self.size, self.row_slices)
        return slice_bounds(self.size, self.min_slice_bytes, self.slice_multiple)

    @property
    def has_dense_steps(self) -> bool:
        """True for a BSP table that has no sparse tables and is updated by the shards' optimizer.

        Only such tables use staging, bursts and the replay of steps.
        """
        return self.consistency == "bsp" and self.combine == "update" and not self.rows

    @property
    def has_compressed_deltas(self) -> bool:
        """True if the table may be pushed compressed deltas, which its backups can then replay."""
        is_stateless = self.optimizer.name == "sgd" and not self.rows
        return self.compression is not None and self.consistency != "bsp" and is_stateless

    @property
    def is_versioned(self) -> bool:
        """True if clients publish the table's weights; see `paramserver.shard.dense.versions`."""
        return self.combine == "publish"

    @property
    def sparse_tables(self) -> list[tuple[str, RowsSpec]]:
        """The sparse tables with their names, in the order in which messages and shards list them."""
        return sorted(self.rows.items())

    @property
    def slices(self) -> int:
        """The number of slices."""
        return len(self.bounds) - 1

    @cached_property
    def arrays(self) -> dict[str, Shape]:
        """The shape of each array by its path, in table order."""
        return shapes_by_path(self.shapes, self.size)

    @property
    def elements(self) -> int:
        """The number of elements in the arrays that clients see."""
        return sum(map(math.prod, self.arrays.values())) if self.dtypes else self.size

    @cached_property
    def layout(self) -> list[PackedArray]:
        """The dtype and the place of each array, in table order."""
        return packed_layout(self.arrays, self.dtypes or ["float32"] * len(self.arrays))

    @model_validator(mode="after")
    def _check(self) -> TableSpec:
        if not self.size and not self.rows:
            raise ValueError("size: a table needs at least one element")
        if self.rows and self.combine != "update":
            raise ValueError(f"combine={self.combine!r} cannot update sparse tables")
        empty = sum([EMPTY_STORE_BYTES + 4 * rows.width for rows in self.rows.values()])
        if self.rows and empty * self.slices > MAX_EMPTY_ROWS_BYTES:
            raise ValueError(
                f"row_slices: {self.slices:,} are too many for rows this wide or in this many "
                f"tables: use at most {MAX_EMPTY_ROWS_BYTES // empty:,}"
            )
        if self.compression is not None and self.combine != "update":
            raise ValueError(f"combine={self.combine!r} cannot use compression")
        check_shapes(self.shapes, None if self.dtypes else self.size)
        if self.dtypes and not (self.is_versioned and packed_size(self.layout) == self.size):
            raise ValueError("dtypes require a versioned table whose size is that of its arrays")
        if self.state > self.size:
            raise ValueError(f"state ({self.state}) must not exceed size ({self.size})")
        if self.combine != "update" and self.consistency != "bsp":
            raise ValueError(f"combine={self.combine!r} requires BSP, not {self.consistency!r}")
        if self.combine != "update" and self.optimizer.name != "sgd":
            raise ValueError(
                f"combine={self.combine!r} uses no optimizer: remove {self.optimizer.name}"
            )
        if self.optimizer.clips and self.consistency != "bsp":
            raise ValueError(
                f"clip_value and clip_norm require BSP, not {self.consistency!r}: set microbatches, "
                "or clip each gradient before pushing it"
            )
        if self.optimizer.clips and self.combine != "update":
            raise ValueError(f"combine={self.combine!r} applies no gradient that could be clipped")
        if self.microbatches != 1 and self.consistency != "bsp":
            raise ValueError(f"microbatches require BSP, not {self.consistency!r}")
        return self


def parse_table_spec(name: str, spec: Mapping[str, object]) -> TableSpec:
    """Validate the name and specification of a table that a client wants to create.

    Raises:
        UserError: The name or a value is invalid; the message names the key.
    """
    check_table_name(name)
    try:
        return TableSpec.model_validate(spec)
    except ValidationError as error:
        raise UserError(f"table {name!r}: {_format_first_error(error, TableSpec)}") from error


def _format_first_error(error: ValidationError, model: type[BaseModel]) -> str:
    """Format the first validation error as one line: the key and the problem."""
    location = error.errors(include_url=False)[0]["loc"]
    if location[-3:-2] == ("phases",):
        return format_spec_error(error, OptimizerPhase, len(location))
    return format_spec_error(error, model)


def check_table_name(name: object) -> None:
    """Validate the name of a table that a client wants to create.

    Raises:
        UserError: The name is invalid, or reserved for the tables of runs.
    """
    if not isinstance(name, str):
        raise UserError(f"a table name must be a string, not {name!r:.50}")
    if not _NAME.fullmatch(name):
        raise UserError(
            f"invalid table name {name[:50]!r} ({len(name)} characters): use 1 to 200 letters, "
            "digits and . _ - : /"
        )
    if name.endswith(RUN_TABLE_SUFFIX):
        raise UserError(
            f"invalid table name {name!r}: the suffix {RUN_TABLE_SUFFIX} is reserved for runs"
        )


def optimizer_spec(optimizer: Optimizer) -> OptimizerSpec:
    """Convert an `Optimizer` to the `OptimizerSpec` that the kernels take.

    That type has no schedules, so it gets the momentum of the first update.
    """
    values = {field.name: getattr(optimizer, field.name) for field in fields(OptimizerSpec)}
    values["momentum"] = optimizer.hyperparameters_at(0)[1]
    return OptimizerSpec(**values)


RESERVED_COPIES = 3
"""The number of copies of a slice that a primary reserves memory for if the table is compressed. BSP
needs the shadows of two steps, and the difference between them.
"""


def shadow_bytes(spec: TableSpec) -> int:
    """Return the bytes that the primaries of a run's table reserve for compression; 0 if it is off.

    With compression, a primary tracks the copy of each slice that a worker holds (its shadow). A
    client's table may never get a compressed pull, so its shadows use only memory that is free.
    """
    return 0 if spec.compression is None else RESERVED_COPIES * ITEMSIZE * spec.size
