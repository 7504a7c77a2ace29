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
from paramserver.shard.jobs import Combine, Dot, Job, Step
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable, Work, record_vectors
from paramserver.shard.vectors import GRADIENT, LARGEST_COPY, MOST, RESERVED, WEIGHTS
from paramserver.wire.messages.vectors import MAX_TERMS, Compute
from paramserver_kernels.errors import NotFinite


class ComputeWork(Work):
    """Makes vectors of all slices of a request, or of none, and computes dot products.

    A request that is repeated makes nothing again. ``dots`` has each slice's part of each product, and
    ``wanted`` each slice's range of the vector that was asked for.
    """

    def __init__(
        self, table: ShardTable, slices: Sequence[Slice], message: Compute, given: Floats
    ) -> None:
        """Take a request; ``given`` has the ranges of the vector in its body, one after another.

        Raises:
            BadMessage: it has too many terms, or weights come or go by it as vectors do.
            Refused: the table takes no more work; or its weights are to be changed, which its optimizer
                alone does.
        """
        super().__init__(table, slices)
        if sum(len(one.terms) for one in message.made) > MAX_TERMS:
            raise BadMessage(f"a request makes vectors of {MAX_TERMS} terms at most")
        if WEIGHTS in (message.given, message.wanted):
            raise BadMessage("weights are pushed and pulled, not put and got as vectors")
        solves = table.spec.combine == "solver"
        if table.has_steps and not solves and any(one.vector == WEIGHTS for one in message.made):
            raise Rejected(f"the weights of table {table.name!r} change with its steps alone (bsp)")
        self._message = message
        self._slices = slices
        self._given = given
        self._made: list[tuple[Slice, dict[int, Floats]]] = []
        self.dots: list[list[float]] = []
        self.wanted: list[Floats] = []

    def __repr__(self) -> str:
        ask = self._message
        return f"<ComputeWork {ask.request} of {ask.owner}: {len(ask.made)} vectors>"

    def begin(self) -> Job:
        """Return the job that makes the vectors that are new, and the dot products.

        Raises:
            NotReady: a step that the request needs has not closed.
            OutOfMemory
            Refused: another program has the vectors; one does not exist, or there are too many.
            StaleSequence: the program has made later requests.
        """
        steps: list[Step] = []
        self._made, self.dots, self.wanted = [], [], []
        start = 0
        for held in self._slices:
            made: dict[int, Floats] = {}
            held.vectors.open(self._message.owner)
            if held.vectors.is_new(self._message.request):
                made = self._make(held, self._given[start : start + held.size], steps)
                self._made.append((held, made))
            start += held.size
            results: list[float] = []
            steps += [
                Dot(self._find(held, made, one), self._find(held, made, other), results)
                for one, other in self._message.dots
            ]
            self.dots.append(results)
            if self._message.wanted is not None:
                self.wanted.append(self._find(held, made, self._message.wanted))
        self.notable = bool(self._made)
        return Job(steps)

    def _find(self, held: Slice, made: dict[int, Floats], number: int) -> Floats:
        """Return a vector's range, or the weights, as the request has them by now."""
        if number in made:
            return made[number]
        if number == GRADIENT:
            self._until_closed(held)
        return held.weights.array if number == WEIGHTS else held.vectors[number]

    def _until_closed(self, held: Slice) -> None:
        """Raise NotReady while the step at which a slice is has no gradient, Refused if none will."""
        if self.table.spec.combine != "solver":
            raise Rejected(
                f"table {self.table.name!r} has no gradient: only a run with a solver has"
            )
        if held.vectors.closed <= held.step:
            raise NotReady(f"step {held.step} of slice {held.name} has yet to close: ask again")

    def _make(self, held: Slice, given: Floats, steps: list[Step]) -> dict[int, Floats]:
        """Return the arrays of the vectors to make; ``steps`` are to fill them."""
        message, made = self._message, dict[int, Floats]()

        def add(number: int, terms: Sequence[tuple[float, Floats, Floats | None]]) -> None:
            if number != WEIGHTS and (
                number in made or number in held.vectors or number == GRADIENT
            ):
                raise Rejected(f"vector {number} was made before: a vector never changes")
            (out,) = self.table.spares.take([held.size])
            steps.append(Combine(terms, out))
            made[number] = out

        if message.given is not None:
            add(message.given, [(1.0, given, None)])
        for number, terms in message.made:
            if number == WEIGHTS and self.table.has_steps:
                self._until_closed(held)
            found = [
                (
                    one.coefficient,
                    self._find(held, made, one.vector),
                    self._find(held, made, one.factor) if one.factor is not None else None,
                )
                for one in terms
            ]
            add(number, found)
        kept = len(held.vectors) - sum(number in held.vectors for number in message.dropped)
        most = min(MOST, LARGEST_COPY // (4 * held.size) - RESERVED)
        if kept + len(made) > most:
            raise Rejected(f"table {self.table.name!r} has {most} vectors at most: drop some")
        return made

    def finish(self, job: Job) -> None:
        """Keep the vectors, and publish the weights if they were made."""
        for held, made in self._made:
            weights = made.pop(WEIGHTS, None)
            held.vectors.take(self._message.request, self._message.dropped, made)
            record_vectors(self.table, held)
            if weights is not None:
                held.publish(weights, bounded=False)
                if self.table.chains is not None:
                    self.table.chains.record([held], None)

    def fail(self, error: Exception) -> ParamserverError:
        """Return what is told of a failure, which has changed nothing."""
        if isinstance(error, Rejected | NotReady):
            return error.copy()
        kind = NonFinite if isinstance(error, NotFinite) else OutOfMemory
        return kind(f"vectors of table {self.table.name!r}: {error}")
