"""Sparse tables: their specification, the keys of their ids, and blocks of rows.

A sparse table maps any 64-bit id to a vector. Clients, shards and files order rows by *key*, a
bijective hash of the id. Each slice owns an equal range of keys, so one sort removes duplicates,
groups the rows by slice, and fixes the order of sums. See `docs/concepts/sparse-tables.md`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
import numpy.typing as npt
from pydantic import Field, ValidationError, model_validator

from paramserver.base import Floats
from paramserver.config.spec.models import Fraction, FrozenModel, OptimizerModel, format_spec_error
from paramserver.config.spec.rates import MAX_SAFE_INTEGER, Rate
from paramserver.errors import BadMessage, UserError

Ids = npt.NDArray[np.int64]
Keys = npt.NDArray[np.uint64]
SparseOptimizerName = Literal["sgd", "adagrad", "rowwise_adagrad", "adam", "ftrl"]
SparseTableName = Annotated[str, Field(pattern=r"^[A-Za-z0-9_.-]{1,100}$")]

LIBRARY_ROWS = "rows"
"""The key in `TableSpec.rows` of a sparse table that `Client.create_sparse_table` creates."""
DEFAULT_ROW_SLICES = 16
MAX_SPARSE_TABLES = 64
MAX_DIM = 1 << 16
MAX_EXPIRY = 1 << 26
KEY_BYTES = 8
MAX_PUSH_BYTES = 64 << 20
"""The most bytes of ids and gradients in one push, or in one worker's part of a BSP step."""

_Factor = Annotated[float, Field(ge=0, le=1e30)]
_USED_BY = {
    "beta1": ("adam",),
    "beta2": ("adam",),
    "epsilon": ("adagrad", "rowwise_adagrad", "adam"),
    "initial_accumulator": ("adagrad", "rowwise_adagrad", "ftrl"),
    "l1": ("ftrl",),
    "l2": ("ftrl",),
    "beta": ("ftrl",),
}


class SparseOptimizer(OptimizerModel):
    """The optimizer of a sparse table. It updates only the rows that have a gradient.

    Schedules and Adam's bias correction count the table's updates, not those of a row.

    Attributes:
        name: "sgd"; "adagrad" (Duchi et al. 2011); "rowwise_adagrad", with one accumulator per row, as
            in FBGEMM; "adam", lazy like ``torch.optim.SparseAdam``; or "ftrl", FTRL-Proximal (McMahan
            et al. 2013). FTRL derives the weights from its sums of gradients, so it forgets a row's
            initial value: use it for linear weights.
        learning_rate: A constant, a list of ``[first_update, rate]`` pairs, or a decay schedule from
            `paramserver.config.spec.rates`. The default is 0.001 for "adam", and otherwise 0.1. In
            FTRL it is alpha, so a change of the rate also rescales a row's weights at its next update.
        warmup: The number of updates over which the learning rate ramps up linearly.
        beta1: Adam's decay rate for the first moment.
        beta2: Adam's decay rate for the second moment.
        epsilon: Added to the denominator of AdaGrad and Adam.
        initial_accumulator: The sum of squared gradients that a row starts with in AdaGrad and FTRL.
        weight_decay: Whenever a row has a gradient, the row's weights times this factor are added to
            that gradient.
        l1: FTRL's L1 penalty.
        l2: FTRL's L2 penalty.
        beta: Added to the root of FTRL's sum of squared gradients.

    Raises:
        UserError: A name or value is invalid, or is given to an optimizer that ignores it.

    Example:
        ```python
        SparseOptimizer(name="rowwise_adagrad", learning_rate=0.05)
        SparseOptimizer(name="ftrl", learning_rate=0.1, l1=1.0)
        ```
    """

    _default_rates: ClassVar = {"adam": 0.001}

    name: SparseOptimizerName = "adagrad"
    learning_rate: Rate = 0.1
    warmup: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0
    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    epsilon: Annotated[float, Field(ge=1e-20, le=1e30)] = 1e-8
    initial_accumulator: _Factor = 0.0
    weight_decay: _Factor = 0.0
    l1: _Factor = 0.0
    l2: _Factor = 0.0
    beta: _Factor = 1.0

    def __new__(cls, **values: Any) -> Self:
        """Validate a direct constructor call. (``model_validate`` passes no values here.)"""
        try:
            if values:
                cls.__pydantic_validator__.validate_python(values)
        except ValidationError as error:
            raise UserError(f"optimizer: {format_spec_error(error, cls)}") from None
        return super().__new__(cls)

    @model_validator(mode="after")
    def _check_unused(self) -> Self:
        for key, names in _USED_BY.items():
            if (
                self.name not in names
                and getattr(self, key) != type(self).model_fields[key].default
            ):
                raise ValueError(f"{self.name} does not use {key}; {' and '.join(names)} would")
        return self

    def state_columns(self, dim: int) -> int:
        """Return the number of float32 values of optimizer state in a row of ``dim`` weights."""
        return {"sgd": 0, "rowwise_adagrad": 1, "adagrad": dim}.get(self.name, 2 * dim)


class RowsSpec(FrozenModel):
    """The specification of a sparse table.

    Attributes:
        dim: The number of float32 weights in a row.
        optimizer: Applied to the rows that have a gradient.
        gradient_reduction: Whether the optimizer gets the "mean" or the "sum" of the gradients of a
            minibatch's examples. With "sum", an example counts the same in a minibatch of any size.
        init_scale: A new row's weights are drawn uniformly from ``[-init_scale, init_scale]``.
        seed: Together with a row's id, the seed determines a row's initial value.
        admit_after: An id gets a row once this many updates have contained it. An update is a push, or
            in BSP a step. Until then the id reads as zeros, and its gradients are dropped.
        max_candidates: The maximum number of ids without a row that are counted toward ``admit_after``.
            Beyond that, a slice forgets the half of its candidates that it has not seen for the longest
            time.
        expire_after: A row is deleted once this many updates have not contained its id; None means
            never. If the id appears again, it is treated as a new id.
        initial_step: The number of steps that the optimizer took in earlier runs, whose state this
            table continues. Adam's bias correction counts on from there.
    """

    dim: Annotated[int, Field(gt=0, le=MAX_DIM)]
    optimizer: SparseOptimizer = SparseOptimizer()
    gradient_reduction: Literal["mean", "sum"] = "mean"
    init_scale: _Factor = 0.01
    seed: Annotated[int, Field(ge=0, lt=1 << 63)] = 0
    admit_after: Annotated[int, Field(gt=0, le=1 << 24)] = 1
    max_candidates: Annotated[int, Field(gt=0, le=1 << 26)] = 1 << 22
    expire_after: Annotated[int, Field(gt=0, le=MAX_EXPIRY)] | None = None
    initial_step: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0

    @property
    def width(self) -> int:
        """The number of float32 values in a stored row.

        A row has its weights and its optimizer state. If rows expire, it also records its last update.
        """
        stamp_columns = 0 if self.expire_after is None else 1
        return self.dim + self.optimizer.state_columns(self.dim) + stamp_columns


# Keys

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_FACTORS = 0xBF58476D1CE4E5B9, 0x94D049BB133111EB
_FIRST, _SECOND = map(np.uint64, _FACTORS)
_FIRST_INVERSE, _SECOND_INVERSE = (np.uint64(pow(factor, -1, 1 << 64)) for factor in _FACTORS)


def _mix(values: Keys) -> Keys:
    """Apply SplitMix64's output function (Steele et al. 2014), in place."""
    values ^= values >> 30
    values *= _FIRST
    values ^= values >> 27
    values *= _SECOND
    values ^= values >> 31
    return values


def keys_of(ids: Ids) -> Keys:
    """Hash int64 row ids to the uint64 keys by which a sparse table orders and places its rows.

    Distinct ids have distinct keys.
    """
    return _mix(ids.view(np.uint64) + _GOLDEN)


def ids_of(keys: Keys) -> Ids:
    """Convert the hashed keys of a sparse table's rows back to their ids; the inverse of `keys_of`."""
    values = (keys ^ keys >> 31 ^ keys >> 62) * _SECOND_INVERSE
    values = (values ^ values >> 27 ^ values >> 54) * _FIRST_INVERSE
    ids: Ids = ((values ^ values >> 30 ^ values >> 60) - _GOLDEN).view(np.int64)
    return ids


@cache
def _first_keys(slices: int) -> Keys:
    return np.array([-(-index << 64) // slices for index in range(slices)], np.uint64)


def slice_offsets(keys: Keys, slices: int) -> list[int]:
    """Divide ascending keys among slices: slice ``i`` owns ``keys[offsets[i]:offsets[i + 1]]``."""
    return [*keys.searchsorted(_first_keys(slices)).tolist(), len(keys)]


def initial_rows(spec: RowsSpec, keys: Keys) -> Floats:
    """Return the initial weights of rows, float32 [len(keys), dim]; bit-identical on every machine."""
    if not spec.init_scale:
        return np.zeros((len(keys), spec.dim), np.float32)
    seed = _mix(np.array([spec.seed], np.uint64) + _GOLDEN)
    counters = np.arange(1, (spec.dim + 3) // 2, dtype=np.uint64) * _GOLDEN
    bits = _mix(_mix(keys ^ seed)[:, np.newaxis] + counters).view(np.int32)[:, : spec.dim]
    return (bits >> 8).astype(np.float32) * np.float32(spec.init_scale / (1 << 23))


# Blocks


class RowBlock(NamedTuple):
    """A set of rows, with their keys and their values.

    ``keys`` is uint64 [n], ascending and distinct, and ``values`` is float32 [n, columns]. The arrays
    are never modified.
    """

    keys: Keys
    values: Floats

    @classmethod
    def empty(cls, columns: int) -> RowBlock:
        """Return a block without rows."""
        return cls(np.empty(0, np.uint64), np.empty((0, columns), np.float32))

    @property
    def nbytes(self) -> int:
        """The bytes of the keys and values."""
        return self.keys.nbytes + self.values.nbytes

    def part(self, start: int, stop: int) -> RowBlock:
        """Return a view of the rows at positions ``[start, stop)``."""
        return RowBlock(self.keys[start:stop], self.values[start:stop])

    def buffers(self) -> list[memoryview]:
        """Return the block as it is sent: the bytes of the keys, then those of the values."""
        return [np.ascontiguousarray(array).reshape(-1).data.cast("B") for array in self]


Rows = tuple[RowBlock, ...]
"""One block for each sparse table of a table, in the order of `TableSpec.sparse_tables`."""


def read_blocks(body: memoryview, shapes: Iterable[tuple[int, int]]) -> list[RowBlock]:
    """Copy blocks out of a message's body.

    Args:
        body: The `RowBlock.buffers` of each block in turn.
        shapes: The rows and columns of each block.

    Raises:
        BadMessage: The body has another size, or a block's keys do not ascend.
    """
    blocks = []
    start = 0
    for rows, columns in shapes:
        middle = start + rows * KEY_BYTES
        stop = middle + rows * columns * 4
        if stop > len(body):
            raise BadMessage(f"the body has {len(body)} bytes of rows, expected {stop} or more")
        keys = np.frombuffer(body[start:middle], np.uint64).copy()
        if (keys[1:] <= keys[:-1]).any():
            raise BadMessage("the keys of a block of rows are not ascending and distinct")
        values = np.frombuffer(body[middle:stop], np.float32).reshape(rows, columns).copy()
        blocks.append(RowBlock(keys, values))
        start = stop
    if start != len(body):
        raise BadMessage(f"the body has {len(body)} bytes of rows, expected {start}")
    return blocks


def put_rows(array: Floats, positions: npt.NDArray[np.intp], rows: Floats) -> None:
    """Do ``array[positions] = rows`` on a C-contiguous matrix, several times faster than indexing."""
    item = np.dtype((np.void, array.itemsize * array.shape[1]))
    array.view(item).put(positions, np.ascontiguousarray(rows, array.dtype).view(item))


def _starts(ascending: Keys) -> npt.NDArray[np.bool_]:
    """Return a mask that is True for the first occurrence of each key in an ascending array."""
    starts = np.ones(len(ascending), np.bool_)
    np.not_equal(ascending[1:], ascending[:-1], out=starts[1:])
    return starts


def _stable_sort(keys: Keys) -> tuple[Keys, npt.NDArray[np.intp]]:
    """Return the keys in ascending order and their positions, as a stable ``argsort`` would.

    Sorting values is several times faster than ``argsort``, so the positions replace the keys' low
    bits. Keys are hashes, and the other bits almost always decide their order.
    """
    low = np.uint64((1 << len(keys).bit_length()) - 1)
    packed = keys & ~low
    packed |= np.arange(len(keys), dtype=np.uint64)
    packed.sort()
    packed &= low
    order = packed.view(np.int64)
    keys = keys.take(order)
    if (keys[1:] < keys[:-1]).any():
        repair = keys.argsort(kind="stable")  # in linear time, as nearly all are in place
        return keys.take(repair), order.take(repair)
    return keys, order


def distinct_keys(ids: Ids) -> tuple[Keys, npt.NDArray[np.intp]]:
    """Return the ascending distinct keys of ids, int64 [n], and each id's position among them."""
    keys, order = _stable_sort(keys_of(ids))
    starts = _starts(keys)
    positions = np.empty(len(keys), np.intp)
    if starts.all():
        positions[order] = np.arange(len(keys))
        return keys, positions
    positions[order] = starts.cumsum() - 1
    return keys[starts], positions


def coalesce(ids: Ids, values: Floats) -> RowBlock:
    """Return a block with one row for each distinct id.

    ``ids`` is int64 [n], and ``values`` is float32 [n, columns]. The values of a repeated id are
    summed, in an order that depends only on their order in ``values``.
    """
    ascending, order = _stable_sort(keys_of(ids))
    starts = _starts(ascending)
    if starts.all():
        return RowBlock(ascending, values.take(order, axis=0))
    with np.errstate(all="ignore"):  # callers check the result
        sums = np.add.reduceat(values.take(order, axis=0), np.flatnonzero(starts), axis=0)
    return RowBlock(ascending[starts], sums)


def _concatenate(blocks: Sequence[RowBlock]) -> tuple[Keys, Floats]:
    return np.concatenate([b.keys for b in blocks]), np.concatenate([b.values for b in blocks])


def add_blocks(left: RowBlock, right: RowBlock) -> RowBlock:
    """Add two blocks of rows, such as two sparse gradients. The order of the two does not matter.

    The result has the keys of both blocks. A key that is in both gets the sum of its two rows.
    """
    if not len(left.keys) or not len(right.keys):
        return left if len(left.keys) else right
    keys, values = _concatenate((left, right))
    order = keys.argsort(kind="stable")  # merges the two runs in linear time
    keys = keys.take(order)
    starts = _starts(keys)
    firsts = np.flatnonzero(starts)
    repeats = np.flatnonzero(~starts)
    sums = values.take(order.take(firsts), axis=0)
    both = repeats - np.arange(1, len(repeats) + 1)
    with np.errstate(all="ignore"):  # callers check the result
        put_rows(sums, both, sums.take(both, axis=0) + values.take(order.take(repeats), axis=0))
    return RowBlock(keys.take(firsts), sums)


def merge_blocks(blocks: Sequence[RowBlock]) -> RowBlock:
    """Return the union of one or more blocks.

    A key that is in several blocks gets its values from the first of those blocks.
    """
    if len(blocks) == 1:
        return blocks[0]
    keys, values = _concatenate(blocks)
    order = keys.argsort(kind="stable")
    keys = keys.take(order)
    starts = _starts(keys)
    return RowBlock(keys[starts], values.take(order[starts], axis=0))
