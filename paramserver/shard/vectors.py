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
from paramserver.wire.messages.replication import VectorCopy, VectorsCopy

WEIGHTS, GRADIENT = 0, 1
"""The numbers that stand for the slice's weights, and for the gradient of its last step."""
MOST = 64
"""Vectors of a slice."""
LARGEST_COPY, RESERVED = Limits().body - (32 << 20), 4
"""Bytes of a slice with all that it has, which another member gets in one frame, perhaps behind 32 MiB
of others; and the arrays of that size which are no vectors."""


class Vector(NamedTuple):
    """The range of a vector that lies on a slice, and the number of the change that made it."""

    array: Floats
    change: int


class Vectors:
    """The vectors of one slice by number, of the program that opened them last: its ``owner``.

    Its requests are counted from 1, and ``done`` up to now. ``closed`` counts the steps of bsp whose
    gradient has come. ``change`` counts all changes.
    """

    def __init__(self) -> None:
        self.owner = self.done = self.closed = self.change = 0
        self._held: dict[int, Vector] = {}

    def __repr__(self) -> str:
        return f"<Vectors {sorted(self._held)} of {self.owner} after {self.done} requests>"

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, number: int) -> bool:
        return number in self._held

    def __getitem__(self, number: int) -> Floats:
        """Return a vector's range.

        Raises:
            Refused: there is no such vector.
        """
        if number not in self._held:
            raise Rejected(f"there is no vector {number}: it was dropped, or never made")
        return self._held[number].array

    def open(self, owner: int) -> None:
        """Give the vectors to a program. If it is a later one, those of the one before go.

        Raises:
            Refused: it is an earlier one.
        """
        if owner < self.owner:
            raise Rejected("another program has opened the vectors of this table: one can use them")
        if owner > self.owner:
            self.owner, self.done = owner, 0
            self._held = {one: held for one, held in self._held.items() if one == GRADIENT}

    def is_new(self, request: int) -> bool:
        """Return True for the owner's next request, False for its last one.

        Raises:
            Refused: earlier requests have not come here.
            StaleSequence: the owner has made later requests.
        """
        if request < self.done:
            raise StaleSequence(
                f"request {request} for vectors comes again after request {self.done}"
            )
        if request > self.done + 1:
            raise Rejected(f"request {request} for vectors came after request {self.done}")
        return request > self.done

    def take(self, request: int, dropped: Iterable[int], made: Mapping[int, Floats]) -> None:
        """Note a request that was done."""
        for number in dropped:
            self._held.pop(number, None)
        self.done = request
        self._add(made)

    def take_gradient(self, step: int, gradient: Floats) -> None:
        """Note the gradient of a step."""
        self.closed = step + 1
        self._add({GRADIENT: gradient})

    def _add(self, made: Mapping[int, Floats]) -> None:
        self.change += 1
        self._held |= {number: Vector(array, self.change) for number, array in made.items()}

    # Copies

    def copy(self, since: int) -> tuple[VectorsCopy, list[Floats]]:
        """Return all vectors, with the ranges of those made by change ``since`` or a later one."""
        listed = [
            VectorCopy(number, one.change, here=one.change >= since)
            for number, one in self._held.items()
        ]
        ranges = [one.array for one in self._held.values() if one.change >= since]
        return VectorsCopy(self.owner, self.done, self.closed, self.change, listed), ranges

    def check(self, copy: VectorsCopy) -> None:
        """Raise Refused if a copy has vectors that neither are here nor come with it."""
        missing = [one.vector for one in copy.vectors if not one.here and one.vector not in self]
        if missing:
            raise Rejected(f"a copy lacks the vectors {missing}, which are not here")

    def follow(self, copy: VectorsCopy, ranges: Sequence[Floats]) -> None:
        """Hold the vectors of a copy, and no others; the ``ranges`` of new ones came with it."""
        before, come = self._held, iter(ranges)
        self._held = {
            number: Vector(next(come) if here else before[number].array, change)
            for number, change, here in copy.vectors
        }
        self.owner, self.done, self.closed, self.change = copy[:4]
