"""Executes `CombineVectors` requests: linear combinations and dot products of solver vectors."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base import Floats
from paramserver.errors import (
    BadMessage,
    NonFinite,
    NotReady,
    OutOfMemory,
    ParamserverError,
    Rejected,
)
from paramserver.shard.jobs import Job, Op, combine_op, dot_op
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable, Work, record_vectors
from paramserver.shard.vectors.messages import MAX_SUMMANDS, CombineVectors
from paramserver.shard.vectors.store import (
    GRADIENT,
    MAX_SLICE_BYTES,
    MAX_VECTORS,
    RESERVED_ARRAYS,
    WEIGHTS,
)
from paramserver_kernels.errors import NotFinite


class ComputeWork(Work):
    """Work that executes one `CombineVectors` request atomically on a shard's slices.

    A retried request does not create its vectors again, but still returns its dot products and
    output.

    Attributes:
        dots: Each slice's partial result of each dot product.
        output: Each slice's range of the requested vector.
    """

    def __init__(
        self, table: ShardTable, slices: Sequence[Slice], message: CombineVectors, body: Floats
    ) -> None:
        """Validate a request; ``body`` holds the slices' concatenated ranges of the uploaded vector.

        Raises:
            BadMessage: The request has too many summands, or uploads or downloads the weights.
            Rejected: The table is stopped, or the request overwrites the weights of a BSP table
                without a solver.
        """
        super().__init__(table, slices)
        table.raise_if_versioned()
        if sum(len(combination.summands) for combination in message.combinations) > MAX_SUMMANDS:
            raise BadMessage(f"a request may have at most {MAX_SUMMANDS} summands")
        if WEIGHTS in (message.put, message.get):
            raise BadMessage("use push and pull for the weights, not the vector put and get")
        has_solver = table.spec.combine == "solver"
        if (
            table.has_steps
            and not has_solver
            and any(combination.vector == WEIGHTS for combination in message.combinations)
        ):
            raise Rejected(f"the weights of BSP table {table.name!r} can change only by steps")
        self._message = message
        self._slices = slices
        self._body = body
        self._created: list[tuple[Slice, dict[int, Floats]]] = []
        self.dots: list[list[float]] = []
        self.output: list[Floats] = []

    def prepare(self) -> Job:
        """Return the job that computes the new vectors and the dot products.

        Raises:
            NotReady: The request needs the gradient of a step that is still open.
            OutOfMemory: An allocation failed.
            Rejected: A newer client owns the vectors, a vector does not exist, or there are too many.
            StaleSequence: The client has already sent later requests.
        """
        ops: list[Op] = []
        self._created = []
        self.dots = []
        self.output = []
        start = 0
        slices = self._slices if self._message.request else ()  # request 0 only asks for the owner
        for slice_ in slices:
            created: dict[int, Floats] = {}
            slice_.vectors.open(self._message.owner)
            if slice_.vectors.is_new(self._message.request):
                created = self._create(slice_, self._body[start : start + slice_.size], ops)
                self._created.append((slice_, created))
            start += slice_.size
            results: list[float] = []
            ops += [
                dot_op(
                    self._lookup(slice_, created, left),
                    self._lookup(slice_, created, right),
                    results,
                )
                for left, right in self._message.dots
            ]
            self.dots.append(results)
            if self._message.get is not None:
                self.output.append(self._lookup(slice_, created, self._message.get))
        self.wakes_waiters = bool(self._created)
        return Job(ops)

    def _lookup(self, slice_: Slice, created: dict[int, Floats], number: int) -> Floats:
        """Return the part of the solver vector with ID ``number`` that lies in one slice.

        The ID may also name the weights, the gradient, or a vector in ``created``, which holds the
        vectors that the current request has defined.
        """
        if number in created:
            return created[number]
        if number == GRADIENT:
            self._require_gradient(slice_)
        return slice_.weights.array if number == WEIGHTS else slice_.vectors[number]

    def _require_gradient(self, slice_: Slice) -> None:
        """Check that a solver can read the slice's summed gradient of the current BSP step.

        Raises `Rejected` if the table is not optimized by a solver, because only such tables store
        their gradient. Raises `NotReady` if the step's gradient is not complete yet.
        """
        if self.table.spec.combine != "solver":
            raise Rejected(f"table {self.table.name!r} stores no gradient: it has no solver")
        if slice_.vectors.closed_steps <= slice_.step:
            raise NotReady(f"step {slice_.step} of slice {slice_.name} is still open: retry")

    def _create(self, slice_: Slice, body: Floats, ops: list[Op]) -> dict[int, Floats]:
        """Allocate a slice's new vectors, and append the operations that fill them to ``ops``."""
        message = self._message
        created = dict[int, Floats]()

        def add(number: int, summands: Sequence[tuple[float, Floats, Floats | None]]) -> None:
            if number != WEIGHTS and (
                number in created or number in slice_.vectors or number == GRADIENT
            ):
                raise Rejected(f"vector {number} already exists, and vectors are immutable")
            out = self.table.buffers.empty(slice_.size)
            ops.append(combine_op(summands, out))
            created[number] = out

        if message.put is not None:
            add(message.put, [(1.0, body, None)])
        for number, summands in message.combinations:
            if number == WEIGHTS and self.table.has_steps:
                self._require_gradient(slice_)
            resolved = [
                (
                    summand.coefficient,
                    self._lookup(slice_, created, summand.vector),
                    self._lookup(slice_, created, summand.factor)
                    if summand.factor is not None
                    else None,
                )
                for summand in summands
            ]
            add(number, resolved)
        kept = len(slice_.vectors) - sum(number in slice_.vectors for number in message.drop)
        limit = min(MAX_VECTORS, MAX_SLICE_BYTES // (4 * slice_.size) - RESERVED_ARRAYS)
        if kept + len(created) > limit:
            raise Rejected(f"table {self.table.name!r} allows at most {limit} vectors: drop some")
        return created

    def finish(self, job: Job) -> None:
        """Store the new vectors, and publish the weights if the request replaced them."""
        for slice_, created in self._created:
            weights = created.pop(WEIGHTS, None)
            slice_.vectors.apply(self._message.request, self._message.drop, created)
            record_vectors(self.table, slice_)
            if weights is not None:
                slice_.publish(weights, bounded=False)
                if self.table.replication is not None:
                    self.table.replication.record([slice_], None)

    def fail(self, error: Exception) -> ParamserverError:
        """Return the error to report. A failed request has changed nothing."""
        if isinstance(error, Rejected | NotReady):
            return error.copy()
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"vector operation on table {self.table.name!r} failed: {error}")
