"""Computing with vectors: what one request does to the slices of a table."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base.arrays import Floats
from paramserver.errors import (
    BadMessage,
    NonFinite,
    NotReady,
    OutOfMemory,
    ParamserverError,
    Rejected,
)
from paramserver.shard.jobs import Combine, Dot, Job, Op
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable, Work, record_vectors
from paramserver.shard.vectors import (
    GRADIENT,
    MAX_SLICE_BYTES,
    MAX_VECTORS,
    RESERVED_ARRAYS,
    WEIGHTS,
)
from paramserver.wire.messages.vectors import MAX_TERMS, Compute
from paramserver_kernels.errors import NotFinite


class ComputeWork(Work):
    """Makes vectors of all slices of a request, or of none, and computes dot products.

    A request that is repeated makes nothing again. ``dots`` has each slice's part of each product, and
    ``wanted`` each slice's range of the vector that was asked for.
    """

    def __init__(
        self, table: ShardTable, slices: Sequence[Slice], message: Compute, body: Floats
    ) -> None:
        """Take a request; ``body`` has the ranges of the vector in its body, one after another.

        Raises:
            BadMessage: it has too many terms, or weights come or go by it as vectors do.
            Refused: the table takes no more work; or its weights are to be changed, which its optimizer
                alone does.
        """
        super().__init__(table, slices)
        if sum(len(combination.terms) for combination in message.combinations) > MAX_TERMS:
            raise BadMessage(f"a request makes vectors of {MAX_TERMS} terms at most")
        if WEIGHTS in (message.put, message.get):
            raise BadMessage("weights are pushed and pulled, not put and got as vectors")
        has_solver = table.spec.combine == "solver"
        if (
            table.has_steps
            and not has_solver
            and any(combination.vector == WEIGHTS for combination in message.combinations)
        ):
            raise Rejected(f"the weights of table {table.name!r} change with its steps alone (bsp)")
        self._message = message
        self._slices = slices
        self._body = body
        self._created: list[tuple[Slice, dict[int, Floats]]] = []
        self.dots: list[list[float]] = []
        self.get: list[Floats] = []

    def __repr__(self) -> str:
        message = self._message
        return f"<ComputeWork {message.request} of {message.owner}: {len(message.combinations)} vectors>"

    def prepare(self) -> Job:
        """Return the job that makes the vectors that are new, and the dot products.

        Raises:
            NotReady: a step that the request needs has not closed.
            OutOfMemory
            Refused: another program has the vectors; one does not exist, or there are too many.
            StaleSequence: the program has made later requests.
        """
        ops: list[Op] = []
        self._created, self.dots, self.get = [], [], []
        start = 0
        for slice_ in self._slices:
            created: dict[int, Floats] = {}
            slice_.vectors.open(self._message.owner)
            if slice_.vectors.is_new(self._message.request):
                created = self._create(slice_, self._body[start : start + slice_.size], ops)
                self._created.append((slice_, created))
            start += slice_.size
            results: list[float] = []
            ops += [
                Dot(
                    self._lookup(slice_, created, left),
                    self._lookup(slice_, created, right),
                    results,
                )
                for left, right in self._message.dots
            ]
            self.dots.append(results)
            if self._message.get is not None:
                self.get.append(self._lookup(slice_, created, self._message.get))
        self.wakes_waiters = bool(self._created)
        return Job(ops)

    def _lookup(self, slice_: Slice, created: dict[int, Floats], number: int) -> Floats:
        """Return a vector's range, or the weights, as the request has them by now."""
        if number in created:
            return created[number]
        if number == GRADIENT:
            self._require_gradient(slice_)
        return slice_.weights.array if number == WEIGHTS else slice_.vectors[number]

    def _require_gradient(self, slice_: Slice) -> None:
        """Raise NotReady while the step at which a slice is has no gradient, Refused if none will."""
        if self.table.spec.combine != "solver":
            raise Rejected(
                f"table {self.table.name!r} has no gradient: only a run with a solver has"
            )
        if slice_.vectors.closed_steps <= slice_.step:
            raise NotReady(f"step {slice_.step} of slice {slice_.name} has yet to close: ask again")

    def _create(self, slice_: Slice, body: Floats, ops: list[Op]) -> dict[int, Floats]:
        """Return the arrays of the vectors to make; ``ops`` are to fill them."""
        message, created = self._message, dict[int, Floats]()

        def add(number: int, terms: Sequence[tuple[float, Floats, Floats | None]]) -> None:
            if number != WEIGHTS and (
                number in created or number in slice_.vectors or number == GRADIENT
            ):
                raise Rejected(f"vector {number} was made before: a vector never changes")
            (out,) = self.table.pool.acquire([slice_.size])
            ops.append(Combine(terms, out))
            created[number] = out

        if message.put is not None:
            add(message.put, [(1.0, body, None)])
        for number, terms in message.combinations:
            if number == WEIGHTS and self.table.has_steps:
                self._require_gradient(slice_)
            resolved = [
                (
                    term.coefficient,
                    self._lookup(slice_, created, term.vector),
                    self._lookup(slice_, created, term.factor) if term.factor is not None else None,
                )
                for term in terms
            ]
            add(number, resolved)
        kept = len(slice_.vectors) - sum(number in slice_.vectors for number in message.drop)
        limit = min(MAX_VECTORS, MAX_SLICE_BYTES // (4 * slice_.size) - RESERVED_ARRAYS)
        if kept + len(created) > limit:
            raise Rejected(f"table {self.table.name!r} has {limit} vectors at most: drop some")
        return created

    def finish(self, job: Job) -> None:
        """Keep the vectors, and publish the weights if they were made."""
        for slice_, created in self._created:
            weights = created.pop(WEIGHTS, None)
            slice_.vectors.apply(self._message.request, self._message.drop, created)
            record_vectors(self.table, slice_)
            if weights is not None:
                slice_.publish(weights, bounded=False)
                if self.table.replication is not None:
                    self.table.replication.record([slice_], None)

    def fail(self, error: Exception) -> ParamserverError:
        """Return what is told of a failure, which has changed nothing."""
        if isinstance(error, Rejected | NotReady):
            return error.copy()
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"vectors of table {self.table.name!r}: {error}")
