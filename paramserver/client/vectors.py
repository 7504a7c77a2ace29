"""Linear algebra on table-sized vectors that stay on the shards, for solvers such as L-BFGS."""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import sys
from collections.abc import Awaitable, Collection, Mapping, Sequence
from typing import Any

from paramserver.base import Floats, aligned
from paramserver.client.routing import GroupCall, Router
from paramserver.client.values import check_number, flatten, unflatten
from paramserver.errors import ParamserverError, Rejected, UserError
from paramserver.shard.vectors.messages import (
    MAX_DOTS,
    MAX_SUMMANDS,
    CombineVectors,
    ComputeReply,
    DotPair,
    LinearCombination,
    Summand,
)

WEIGHTS = "weights"
"""The name of the predefined vector that holds the table's weights."""
GRADIENT = "gradient"
"""The name of the predefined vector that holds the last step's summed gradient in a solver's run."""

CLOSE_TIMEOUT = 2.0
"""Seconds that `TableVectors.close` waits for the shards to free the vectors."""

PRODUCT = "*"
Summands = Mapping[str, float]
"""A linear combination, which maps the name of each vector to its coefficient.

A name of the form "a*b" stands for the elementwise product of the vectors "a" and "b".
"""


class TableVectors:
    """Named vectors of a table's size, sharded and replicated together with its weights.

    Get one from `TableClient.vectors`. Vectors are immutable, except "weights", which can be
    reassigned. Only one client at a time can use a table's vectors: a workspace's first call takes
    them over from all others. Calls must not overlap, and after a failed request the vectors must be
    reopened.

    Example:
        ```python
        async with table.vectors() as vectors:
            await vectors.put("g", gradient)
            await vectors.compute({"weights": {"weights": 1.0, "g": -0.1}})
            (squared_norm,) = await vectors.compute(dots=[("g", "g")])
        ```
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self._table = router.table
        self._owner = 0
        self._ids = {WEIGHTS: 0, GRADIENT: 1}
        self._last_id = 1
        self._request = 0
        self._dropped: list[int] = []
        self._busy = False

    def __repr__(self) -> str:
        return f"<TableVectors of {self._table!r}: {', '.join(self._ids)}>"

    @property
    def names(self) -> list[str]:
        """The names of the existing vectors, without `WEIGHTS` and `GRADIENT`."""
        return [name for name, number in self._ids.items() if number > 1]

    async def compute(
        self,
        create: Mapping[str, Summands] | None = None,
        dots: Sequence[tuple[str, str]] = (),
        drop: Collection[str] = (),
    ) -> list[float]:
        """Create vectors, compute dot products, and drop vectors, in this order.

        Linear combinations are summed in float64 and rounded to float32 once. Dot products are summed
        in float64, in an order that depends only on the table's size. Results are therefore
        bit-identical for any number of shards and any device. Each call sends each shard one small
        request.

        Args:
            create: The new vectors by name, each a linear combination of existing vectors and of
                earlier entries of ``create``.
            dots: The pairs of vectors whose dot products to compute.
            drop: The vectors to free, which cannot be the two predefined ones.

        Returns:
            One dot product for each pair in ``dots``.

        Raises:
            UserError: A vector does not exist, a new name is invalid or already in use, or a
                coefficient is not finite. Nothing was sent.
            NonFinite: A new vector would overflow on a shard. The other shards may have executed
                the call, so assign "weights" only a vector that an earlier call has computed.
            Rejected: Another client has opened the vectors, or there are too many vectors.
            RequestFailed: A shard did not respond within the timeout.
        """
        drop = list(dict.fromkeys(drop))
        if WEIGHTS in drop or GRADIENT in drop:
            raise UserError(f"the vectors {WEIGHTS!r} and {GRADIENT!r} cannot be dropped")
        before = dict(self._ids)
        try:
            combinations = []
            for name, coefficients in (create or {}).items():
                summands = [self._summand(*summand) for summand in coefficients.items()]
                combinations.append(LinearCombination(self._register(name), summands))
            pairs = [DotPair(self._id_of(a), self._id_of(b)) for a, b in dots]
            dropped_ids = [self._id_of(name) for name in drop]
            if (
                sum(len(one.summands) for one in combinations) > MAX_SUMMANDS
                or len(pairs) > MAX_DOTS
            ):
                raise UserError(
                    f"a call may have at most {MAX_SUMMANDS} summands and {MAX_DOTS} dot products"
                )
        except UserError:
            self._ids = before
            raise
        parts = await self._send(combinations, pairs)
        for name in drop:
            del self._ids[name]
        # The shards free these vectors with the next request, because a retry of this request may
        # still need them for its dot products.
        self._dropped = dropped_ids
        return [math.fsum(of_slices) for of_slices in zip(*parts, strict=True)]

    async def put(self, name: str, value: object) -> None:
        """Upload a new vector.

        Args:
            name: The vector's name.
            value: Arrays with the table's structure and shapes; cast to float32.

        Raises:
            UserError: The value does not match the table's shapes, or the name is invalid or in use.
            NonFinite: The value contains NaN or infinity.
            Rejected, RequestFailed: See `compute`.
        """
        if name == WEIGHTS:
            raise UserError("put the new weights under another name, and assign them in compute()")
        values = flatten(self._table, value, self._router.entry.spec)
        await self._send((), (), put=(self._register(name), values))

    async def get(self, name: str) -> Any:
        """Download a vector.

        Args:
            name: The vector's name. For the weights, use `TableClient.pull` instead.

        Returns:
            float32 arrays with the table's structure and shapes.

        Raises:
            UserError, Rejected, RequestFailed: See `compute`.
        """
        spec = self._router.entry.spec
        if name == WEIGHTS:
            raise UserError("use pull() to read the weights of a table")
        into = aligned(spec.size)
        await self._send((), (), get=(self._id_of(name), into))
        return unflatten(spec, into)

    async def close(self) -> None:
        """Free all vectors. A shard that does not respond frees them when vectors are next opened."""
        if not self._owner:
            return
        self._dropped += [number for number in self._ids.values() if number > 1]
        with contextlib.suppress(ParamserverError, TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self._send((), ())

    def _summand(self, name: str, coefficient: float) -> Summand:
        vector, _, other = name.partition(PRODUCT)
        factor = self._id_of(other) if other else None
        limit = sys.float_info.max
        coefficient = check_number(f"the coefficient of {name!r}", coefficient, -limit, limit)
        return Summand(coefficient, self._id_of(vector), factor)

    def _register(self, name: str) -> int:
        """Register a new vector's name, and return its ID."""
        if name == WEIGHTS:
            return 0
        if name in self._ids:
            raise UserError(f"invalid vector name {name!r}: it is in use")
        if not name or PRODUCT in name:
            raise UserError(f"invalid vector name {name!r}: it must not be empty or have {PRODUCT}")
        self._last_id += 1
        self._ids[name] = self._last_id
        return self._last_id

    def _id_of(self, name: str) -> int:
        if name not in self._ids:
            raise UserError(
                f"table {self._table!r} has no vector {name!r}; existing: {', '.join(self._ids)}"
            )
        return self._ids[name]

    async def _new_owner(self) -> int:
        """Return a fencing token that is higher than those of the workspaces that were used before."""

        def ask(call: GroupCall) -> Awaitable[ComputeReply]:
            return call.request(
                CombineVectors(self._table, 0, 0, call.group.refs, [], None, [], [], None)
            )

        highest = max(reply.owner for reply in await self._router.send_to_all(ask))
        return highest + 1 + secrets.randbits(32)  # another client may have got the same replies

    async def _send(
        self,
        combinations: Sequence[LinearCombination],
        dots: Sequence[DotPair],
        *,
        put: tuple[int, Floats] | None = None,
        get: tuple[int, Floats] | None = None,
    ) -> list[list[float]]:
        """Send one `CombineVectors` request to all slices; return each slice's partial dot products."""
        if self._busy:
            raise Rejected(
                f"the vectors of table {self._table!r} are busy or have failed: reopen them"
            )
        self._busy = True
        self._owner = self._owner or await self._new_owner()
        self._request += 1

        def send(call: GroupCall) -> Awaitable[ComputeReply]:
            message = CombineVectors(
                table=self._table,
                owner=self._owner,
                request=self._request,
                slices=call.group.refs,
                drop=self._dropped,
                put=put[0] if put is not None else None,
                combinations=[*combinations],
                dots=[*dots],
                get=get[0] if get is not None else None,
            )
            body = [call.part(put[1])] if put is not None else ()
            return call.request(message, body, into=None if get is None else [call.part(get[1])])

        replies = await self._router.send_to_all(send)
        self._busy = False
        return [of_slice for reply in replies for of_slice in reply.dots]
