"""The vectors of one slice: arrays beside its weights, for optimizers that work on the shards.

A vector has a number, is written once, and never changes. So a request that is repeated finds what it
made, and copies on other members need no comparison: they have a vector or lack it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from paramserver.base.arrays import Floats
from paramserver.errors import Rejected, StaleSequence
from paramserver.wire.frames import Limits
from paramserver.wire.messages.replication import VectorInfo, VectorsState

WEIGHTS, GRADIENT = 0, 1
"""The numbers that stand for the slice's weights, and for the gradient of its last step."""
MAX_VECTORS = 64
"""Vectors of a slice."""
MAX_SLICE_BYTES, RESERVED_ARRAYS = Limits().body - (32 << 20), 4
"""Bytes of a slice with all that it has, which another member gets in one frame, perhaps behind 32 MiB
of others; and the arrays of that size which are no vectors."""


class Vector(NamedTuple):
    """The range of a vector that lies on a slice, and the number of the change that made it."""

    array: Floats
    revision: int


class Vectors:
    """The vectors of one slice by number, of the program that opened them last: its ``owner``.

    Its requests are counted from 1, and ``last_request`` up to now. ``closed_steps`` counts the steps of bsp whose
    gradient has come. ``revision`` counts all changes.
    """

    def __init__(self) -> None:
        self.owner = self.last_request = self.closed_steps = self.revision = 0
        self._vectors: dict[int, Vector] = {}

    def __repr__(self) -> str:
        return (
            f"<Vectors {sorted(self._vectors)} of {self.owner} after {self.last_request} requests>"
        )

    def __len__(self) -> int:
        return len(self._vectors)

    def __contains__(self, number: int) -> bool:
        return number in self._vectors

    def __getitem__(self, number: int) -> Floats:
        """Return a vector's range.

        Raises:
            Refused: there is no such vector.
        """
        if number not in self._vectors:
            raise Rejected(f"there is no vector {number}: it was dropped, or never made")
        return self._vectors[number].array

    def open(self, owner: int) -> None:
        """Give the vectors to a program. If it is a later one, those of the one before go.

        Raises:
            Refused: it is an earlier one.
        """
        if owner < self.owner:
            raise Rejected("another program has opened the vectors of this table: one can use them")
        if owner > self.owner:
            self.owner, self.last_request = owner, 0
            self._vectors = {
                number: vector for number, vector in self._vectors.items() if number == GRADIENT
            }

    def is_new(self, request: int) -> bool:
        """Return True for the owner's next request, False for its last one.

        Raises:
            Refused: earlier requests have not come here.
            StaleSequence: the owner has made later requests.
        """
        if request < self.last_request:
            raise StaleSequence(
                f"request {request} for vectors comes again after request {self.last_request}"
            )
        if request > self.last_request + 1:
            raise Rejected(f"request {request} for vectors came after request {self.last_request}")
        return request > self.last_request

    def apply(self, request: int, drop: Iterable[int], created: Mapping[int, Floats]) -> None:
        """Note a request that was done."""
        for number in drop:
            self._vectors.pop(number, None)
        self.last_request = request
        self._add(created)

    def set_gradient(self, step: int, gradient: Floats) -> None:
        """Note the gradient of a step."""
        self.closed_steps = step + 1
        self._add({GRADIENT: gradient})

    def _add(self, created: Mapping[int, Floats]) -> None:
        self.revision += 1
        self._vectors |= {number: Vector(array, self.revision) for number, array in created.items()}

    # Copies

    def export(self, since: int) -> tuple[VectorsState, list[Floats]]:
        """Return all vectors, with the ranges of those made by change ``since`` or a later one."""
        infos = [
            VectorInfo(number, vector.revision, included=vector.revision >= since)
            for number, vector in self._vectors.items()
        ]
        ranges = [vector.array for vector in self._vectors.values() if vector.revision >= since]
        return VectorsState(
            self.owner, self.last_request, self.closed_steps, self.revision, infos
        ), ranges

    def check(self, state: VectorsState) -> None:
        """Raise Refused if a copy has vectors that neither are here nor come with it."""
        missing = [
            vector.vector
            for vector in state.vectors
            if not vector.included and vector.vector not in self
        ]
        if missing:
            raise Rejected(f"a copy lacks the vectors {missing}, which are not here")

    def load(self, state: VectorsState, ranges: Sequence[Floats]) -> None:
        """Hold the vectors of a copy, and no others; the ``ranges`` of new ones came with it."""
        previous, received = self._vectors, iter(ranges)
        self._vectors = {
            number: Vector(next(received) if included else previous[number].array, revision)
            for number, revision, included in state.vectors
        }
        self.owner, self.last_request, self.closed_steps, self.revision = state[:4]
