"""The description of what a script trains: its model's tensors, its optimizer and its data.

The driver never imports the script, so this description is all that it knows about the script. A worker
can join a run only if its own description matches the run's.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import Annotated, Literal, NamedTuple, Self

from pydantic import Field, model_validator
from xxhash import xxh32_intdigest

from paramserver.checkpoint import ROWS_PREFIX
from paramserver.config import (
    MAX_EPOCHS,
    MAX_EXAMPLES,
    MAX_MICROBATCHES,
    MAX_SLICES,
    MAX_SPARSE_TABLES,
    Count,
    EarlyStoppingSpec,
    FrozenModel,
    Optimizer,
    RowsSpec,
    SparseTableName,
)

ALIGNMENT = 16
"""The alignment of parameters in the table, in elements.

It amounts to 64 bytes, which is also the alignment of PyTorch's own allocations.
"""
MAX_TENSORS = 4096
ROW_SLICES = 8
MAX_TABLE_SIZE = 1 << 40
TOLERANCE = 0.02
"""The relative difference up to which two machines' floating-point examples count as equal."""
USE_DILOCO = "let the workers run it, with `paramserver run --set mode=diloco`"
"""The advice that error messages give if the shards do not implement a script's optimizer."""

Name = Annotated[str, Field(max_length=500)]
Role = Literal["parameter", "buffer", "counter", "constant"]


class TensorInfo(FrozenModel):
    """One tensor of a model.

    Attributes:
        names: The tensor's names in the model. Tied weights have several names.
        shape: Its shape.
        dtype: The name of its element type in the script. The table stores float32.
        role: A "parameter" is trained. A "buffer" and an integer "counter" are updated by the
            forward pass. A "constant", such as a frozen parameter, is neither stored nor sent.
        checksum: The hash of a constant's content.
    """

    names: Annotated[tuple[Name, ...], Field(min_length=1, max_length=MAX_TENSORS)]
    shape: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(max_length=32)]
    dtype: Name = "float32"
    role: Role = "parameter"
    checksum: Name = ""

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    def __str__(self) -> str:
        return f"{self.role} {' = '.join(self.names)} ({self.dtype}{list(self.shape)})"


class Probe(FrozenModel):
    """A summary of one example, by which workers check that they have the same dataset.

    The example's floats are summarized by two numbers instead of a hash, because different processors
    may round them differently.

    Attributes:
        index: The example's index in the dataset.
        checksum: The hash of the example's structure and of all its values that are not floats.
        norm: The Euclidean norm of the example's floats.
        projection: The dot product of those floats with a fixed random vector of signs.
    """

    index: int
    checksum: Name
    norm: float
    projection: float

    def matches(self, other: Probe) -> bool:
        """Return True if this summary of a dataset's example equals ``other``, up to rounding."""
        error = max(abs(self.norm - other.norm), abs(self.projection - other.projection))
        return self.checksum == other.checksum and error <= TOLERANCE * self.norm


class DataInfo(FrozenModel):
    """A map-style dataset, and how it is batched.

    Attributes:
        length: The number of examples.
        batch_size: Examples per step for training, and per call for validation.
        shuffle: True if each epoch has its own random order.
        drop_last: True if an epoch's incomplete last batch is left out.
        probes: Summaries of some evenly spaced examples.
    """

    length: Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]
    batch_size: Count
    shuffle: bool = False
    drop_last: bool = False
    probes: Annotated[tuple[Probe, ...], Field(max_length=256)] = ()

    @property
    def examples(self) -> int:
        """The number of examples in an epoch."""
        return self.length - (self.length % self.batch_size if self.drop_last else 0)

    @property
    def steps(self) -> int:
        """The number of batches in an epoch."""
        return -(-self.examples // self.batch_size)


class Slot(NamedTuple):
    """The range of table elements that holds one tensor.

    The tensor's values begin at ``start``, and are followed by zeros for padding up to ``stop``.
    """

    tensor: TensorInfo
    start: int
    stop: int

    @property
    def elements(self) -> slice:
        """The tensor's elements, without the padding."""
        return slice(self.start, self.start + self.tensor.size)


def overlapping(slots: Sequence[Slot], span: slice) -> list[int]:
    """Return the indices of the slots that have elements in a span of the table."""
    return [i for i, slot in enumerate(slots) if slot.start < span.stop and span.start < slot.stop]


class Description(FrozenModel):
    """A script's model, optimizer and data, from which the layout of the run's table follows.

    The table holds the parameters first, and then the buffers and counters. If ``counts_steps`` is set,
    it ends with two more elements per parameter, which `nodes.frameworks.step_counts` explains.

    Attributes:
        framework: "torch" or "jax".
        tensors: The model's tensors.
        optimizer: The optimizer that the shards run. The parameter groups that a worker pushes override
            its hyperparameters. It is None in DiLoCo, where the script's own optimizer takes the local
            steps.
        rows: The sparse tables by name. `sparse_tables` adds their seeds.
        row_slices: The number of slices into which the table is split if it has sparse tables.
        counts_steps: True if the table records how many steps each parameter has skipped.
        settings: Further settings on which the workers must agree, such as parameter groups.
        data: The training set.
        validation: The validation set, if any.
        epochs: The number of epochs.
        max_steps: The number of steps after which training ends early, if any.
        microbatches: The number of microbatches per step. None means one per worker or, in DiLoCo, one
            per local step.
        uses_batch_statistics: True if a step's result depends on how the step is split into
            microbatches, as with batch normalization.
        early_stopping: When to stop before the last epoch.
        seed: Seeds the shuffling and each microbatch's random numbers. The first worker decides it.
    """

    framework: Name
    tensors: Annotated[tuple[TensorInfo, ...], Field(max_length=MAX_TENSORS)]
    optimizer: Optimizer | None
    rows: dict[SparseTableName, RowsSpec] = Field(
        default_factory=dict, max_length=MAX_SPARSE_TABLES
    )
    row_slices: Annotated[int, Field(gt=0, le=MAX_SLICES)] = ROW_SLICES
    counts_steps: bool = False
    settings: dict[Name, Name] = Field(default_factory=dict, max_length=MAX_TENSORS)
    data: DataInfo
    validation: DataInfo | None = None
    epochs: Annotated[int, Field(gt=0, le=MAX_EPOCHS)]
    max_steps: Count | None = None
    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    uses_batch_statistics: bool = False
    early_stopping: EarlyStoppingSpec = EarlyStoppingSpec()
    seed: Annotated[int, Field(ge=0, lt=1 << 63)] = 0

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not self.trainable_size:
            raise ValueError("the model has no trainable parameters")
        if self.size > MAX_TABLE_SIZE:
            raise ValueError(f"the model has {self.size:,} weights: the limit is 2^40")
        for name in (name for tensor in self.tensors for name in tensor.names if self.rows):
            if name.startswith(ROWS_PREFIX) and name.endswith((".keys", ".weights", ".checksums")):
                raise ValueError(
                    f"model files reserve the name {name} for a sparse table: rename it"
                )
        if self.rows and self.optimizer is None:
            raise ValueError(
                f"the mode diloco cannot train the sparse table {min(self.rows)}, because a worker "
                "does not hold it: use torch.nn.Embedding, or train.compression alone"
            )
        if not self.data.examples:
            raise ValueError("drop_last leaves no batch, because the dataset is smaller than one")
        if (self.microbatches or 1) > self.data.batch_size:
            raise ValueError(
                f"a batch of {self.data.batch_size} cannot be split into {self.microbatches} "
                "microbatches: the batch size is that of a whole step, over all workers"
            )
        if self.early_stopping.patience is not None and self.validation is None:
            raise ValueError("early stopping with patience needs validation data")
        return self

    @cached_property
    def parameters(self) -> tuple[Slot, ...]:
        """The slots of the trainable parameters."""
        slots = self._slots(("parameter",), 0, ALIGNMENT)
        if self.rows and slots and not slots[-1].stop:  # a run's table cannot be empty
            return (*slots[:-1], slots[-1]._replace(stop=ALIGNMENT))
        return slots

    @cached_property
    def buffers(self) -> tuple[Slot, ...]:
        """The slots of the buffers and counters."""
        return self._slots(("buffer", "counter"), self.trainable_size, 1)

    def _slots(self, roles: tuple[Role, ...], start: int, alignment: int) -> tuple[Slot, ...]:
        slots = []
        for tensor in self.tensors:
            if tensor.role in roles:
                slots.append(Slot(tensor, start, start + tensor.size + -tensor.size % alignment))
                start = slots[-1].stop
        return tuple(slots)

    @property
    def trainable_size(self) -> int:
        """The number of table elements that the optimizer updates."""
        return self.parameters[-1].stop if self.parameters else 0

    @property
    def step_counts(self) -> slice:
        """The slice of the table that records in how many steps each parameter had no gradient.

        The slice is empty unless ``counts_steps`` is set. See `nodes.frameworks.step_counts`.
        """
        start = self.buffers[-1].stop if self.buffers else self.trainable_size
        return slice(start, start + 2 * len(self.parameters) * self.counts_steps)

    @property
    def size(self) -> int:
        """The number of table elements."""
        return int(self.step_counts.stop)

    def sparse_tables(self) -> dict[str, RowsSpec]:
        """Return the specifications of the sparse tables, each with a seed of its own.

        With a shared seed, two tables would start with equal rows, and training might never separate
        them.
        """
        return {
            name: rows.model_copy(update={"seed": xxh32_intdigest(f"{self.seed} {name}".encode())})
            for name, rows in self.rows.items()
        }

    def first_difference(self, other: Description, resuming: bool = False) -> str | None:
        """Describe the first difference between this description and the run's, or return None.

        Args:
            other: The run's description.
            resuming: True if ``other`` is from a checkpoint. The duration of training and the
                optimizers' hyperparameters may then differ, except for ``max_steps`` in DiLoCo.
        """
        return next(self._differences(other, resuming), None)

    def _differences(self, other: Description, resuming: bool) -> Iterator[str]:
        yield from _compare({"framework": self.framework}, {"framework": other.framework})
        for mine, theirs in zip_longest(self.tensors, other.tensors):
            if mine is None or theirs is None or str(mine) != str(theirs):
                found, expected = mine or "no further tensor", theirs or "no further tensor"
                yield f"the model has {found} where the run has {expected}"
            elif mine.checksum != theirs.checksum:
                yield (
                    f"the frozen tensor {mine.names[0]} has other values than in the run; if they are "
                    "random, set a seed before creating the model"
                )
        yield from _compare(self._plain_settings(resuming), other._plain_settings(resuming))
        yield from _data_differences("training", self.data, other.data)
        yield from _data_differences("validation", self.validation, other.validation)

    def _plain_settings(self, resuming: bool) -> dict[str, object]:
        optimizer = self.optimizer
        fixed: dict[str, object] = {
            "optimizer": optimizer.name if optimizer else "the script's own"
        }
        fixed["the list of sparse tables"] = sorted(self.rows)
        fixed["row_slices"] = self.row_slices if self.rows else None
        for name, rows in self.rows.items():
            own: dict[str, object] = {"the width": rows.dim, "the optimizer": rows.optimizer.name}
            own |= {"admission": rows.admit_after > 1, "expiry": rows.expire_after is not None}
            if not resuming:
                own |= rows.model_dump(exclude={"optimizer"}) | rows.optimizer.model_dump()
            fixed |= {f"{key} of {name}": value for key, value in own.items()}
        if resuming:
            if optimizer is None:  # the epoch that it cuts short would count as complete
                fixed["max_steps"] = self.max_steps
            return fixed | {"step counting": self.counts_steps}
        keys = {"counts_steps", "epochs", "max_steps", "microbatches", "early_stopping"}
        hyperparameters = optimizer.model_dump() if optimizer else {}
        return fixed | self.settings | hyperparameters | self.model_dump(include=keys)


def _compare(mine: Mapping[str, object], theirs: Mapping[str, object]) -> Iterator[str]:
    for key in {**mine, **theirs}:
        if mine.get(key) != theirs.get(key):
            yield f"{key} is {mine.get(key)}, but {theirs.get(key)} in the run"


def _data_differences(split: str, mine: DataInfo | None, theirs: DataInfo | None) -> Iterator[str]:
    if mine is None or theirs is None:
        if mine is not theirs:
            yield f"only {'this script' if mine else 'the run'} has a {split} set"
        return
    plain = [info.model_dump(exclude={"probes"}) for info in (mine, theirs)]
    yield from (f"the {split} set's {difference}" for difference in _compare(*plain))
    for probe, expected in zip(mine.probes, theirs.probes, strict=False):
        if not probe.matches(expected):
            yield (
                f"example {probe.index} of the {split} set differs from the run's; if the data is "
                "generated or split at random, set a seed before that"
            )
