"""Vectors beside a table's weights: a program computes with them, and they never leave the shards."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from paramserver.base.arrays import Floats, aligned
from paramserver.client.retry import send_to_all
from paramserver.client.routing import Router, SliceGroup, slice_refs
from paramserver.client.values import flatten, put_together
from paramserver.cluster.map import TableEntry
from paramserver.errors import ParamserverError, Rejected, UserError
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.vectors import Compute, DotPair, LinearCombination, Term

WEIGHTS, GRADIENT = "weights", "gradient"
"""The names of the table's weights among its vectors; and, if a solver makes its weights, of the sum of
the last step's parts."""

CLOSING = 2.0
"""Seconds that shards may take to drop a program's vectors when it closes them."""

PRODUCT = "*"
Terms = Mapping[str, float]
"""A linear combination: the coefficient of each vector. "a*b" is the product of two, by elements."""


class TableVectors:
    """Named vectors of a table's size, which lie where its slices lie, and are copied with them.

        async with table.vectors() as vectors:
            await vectors.put("gradient 1", gradient)
            await vectors.compute({"weights": {"weights": 1.0, "gradient 1": -0.1}})
            (square,) = await vectors.compute(dots=[("gradient 1", "gradient 1")])

    A vector is made once and never changes. `WEIGHTS` is the exception: it can be made again and again.
    One program at a time has vectors beside a table: the one that opened them last.

    Calls come one after another. After one that fails, the vectors have to be opened anew.
    """

    def __init__(
        self, pool: ConnectionPool, router: Router, table: str, owner: int, *, timeout: float
    ) -> None:
        self._pool = pool
        self._router = router
        self._table = table
        self._owner = owner
        self._timeout = timeout
        self._numbers = {WEIGHTS: 0, GRADIENT: 1}
        self._made = 1
        self._request = 0
        self._dropped: list[int] = []
        self._busy = False

    def __repr__(self) -> str:
        return f"<TableVectors of {self._table!r}: {', '.join(self._numbers)}>"

    @property
    def names(self) -> list[str]:
        """The vectors that there are, without `WEIGHTS` and `GRADIENT`."""
        return [name for name, number in self._numbers.items() if number > 1]

    async def compute(
        self,
        create: Mapping[str, Terms] | None = None,
        dots: Sequence[tuple[str, str]] = (),
        drop: Collection[str] = (),
    ) -> list[float]:
        """Make vectors, return the dot products of pairs, and drop vectors, in this order.

        Each new vector is a linear combination of others, also of those made before it in ``made``. It
        is summed in float64 and rounded to float32 once. Dot products are summed in float64, in an
        order that depends on the table's size alone. So results depend neither on the number of shards
        nor on their devices.

        Each call sends one request to each shard, with some bytes for each vector and product.

        Raises:
            UserError: there is no such vector, or there is one of that name already.
            NonFinite: a vector would hold NaN or infinity.
            Refused: another program has opened the vectors, or there are too many.
            RequestFailed: a shard did not answer within the timeout.
        """
        before = dict(self._numbers)
        try:
            listed = [
                LinearCombination(
                    self._name(name), [self._term(one, factor) for one, factor in terms.items()]
                )
                for name, terms in (create or {}).items()
            ]
            pairs = [DotPair(self._number(one), self._number(other)) for one, other in dots]
            leaving = [self._number(name) for name in drop]
        except UserError:
            self._numbers = before
            raise
        parts = await self._send(listed, pairs)
        for name in drop:
            del self._numbers[name]
        self._dropped = leaving
        return [math.fsum(of_slices) for of_slices in zip(*parts, strict=True)]

    async def put(self, name: str, value: object) -> None:
        """Make a vector of a value that has the shapes of the table's.

        Raises:
            UserError, NonFinite: see `TableClient.push`.
            Refused, RequestFailed: see `compute`.
        """
        values = flatten(self._table, value, self._router.route()[0].spec)
        await self._send((), (), given=(self._name(name), values))

    async def get(self, name: str) -> Any:
        """Return a vector with the shapes of the table's value; see `compute` for errors."""
        spec = self._router.route()[0].spec
        if name == WEIGHTS:
            raise UserError("the weights of a table are read by pull()")
        into = aligned(spec.size)
        await self._send((), (), wanted=(self._number(name), into))
        return put_together(spec, into)

    async def close(self) -> None:
        """Drop all vectors, if the shards answer. Otherwise they go when others are opened."""
        self._dropped += [number for number in self._numbers.values() if number > 1]
        with contextlib.suppress(ParamserverError, TimeoutError):
            async with asyncio.timeout(CLOSING):
                await self._send((), ())

    def _term(self, name: str, coefficient: float) -> Term:
        one, _, other = name.partition(PRODUCT)
        factor = self._number(other) if other else None
        return Term(float(coefficient), self._number(one), factor)

    def _name(self, name: str) -> int:
        """Return the number of a new vector."""
        if name == WEIGHTS:
            return 0
        if name in self._numbers or not name or PRODUCT in name:
            fault = (
                "there is one already" if name in self._numbers else f"{PRODUCT} means a product"
            )
            raise UserError(f"no vector can be called {name!r}: {fault}; choose another name")
        self._made += 1
        self._numbers[name] = self._made
        return self._made

    def _number(self, name: str) -> int:
        if name not in self._numbers:
            raise UserError(
                f"table {self._table!r} has no vector {name!r}; there are {', '.join(self._numbers)}"
            )
        return self._numbers[name]

    async def _send(
        self,
        made: Sequence[LinearCombination],
        dots: Sequence[DotPair],
        *,
        given: tuple[int, Floats] | None = None,
        wanted: tuple[int, Floats] | None = None,
    ) -> list[list[float]]:
        """Send a request to all slices; return the parts of the dot products, slice by slice."""
        if self._busy:
            raise Rejected(f"the vectors of table {self._table!r} have to be opened anew")
        self._busy = True
        self._request += 1
        request, dropped = self._request, self._dropped
        parts: dict[int, list[float]] = {}

        async def one(entry: TableEntry, group: SliceGroup, left: float) -> None:
            span = slice(group.start, group.stop)
            message = Compute(
                table=self._table,
                owner=self._owner,
                request=request,
                slices=slice_refs(entry, group),
                drop=dropped,
                put=given[0] if given is not None else None,
                combinations=[*made],
                dots=[*dots],
                get=wanted[0] if wanted is not None else None,
            )
            answer = await self._pool.request(
                group.member.address,
                message,
                [given[1][span].data.cast("B")] if given is not None else (),
                timeout=left,
                into=[wanted[1][span].data.cast("B")] if wanted is not None else None,
                attempt=entry.attempt,
            )
            parts.update(zip(group.indices, answer.dots, strict=True))

        until = asyncio.get_running_loop().time() + self._timeout
        await send_to_all(self._router, one, until)
        self._busy = False
        return [parts[index] for index in sorted(parts)]
