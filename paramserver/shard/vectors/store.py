"""Per-slice storage of the auxiliary vectors of sharded solvers such as L-BFGS.

Each vector has an integer ID and is immutable. A retried request therefore finds its earlier
results, and replication only has to check whether a backup has a vector.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from paramserver.base import Floats
from paramserver.errors import Rejected, StaleSequence
from paramserver.rpc import Limits
from paramserver.shard.replication.messages import VectorInfo, VectorsState

WEIGHTS = 0
"""The reserved vector ID of the slice's weights."""
GRADIENT = 1
"""The reserved vector ID of the summed gradient of the slice's last closed step."""
MAX_VECTORS = 64
"""Maximum number of solver vectors per slice."""
MAX_SLICE_BYTES = Limits().body - (32 << 20)
"""The most bytes in all of a slice's arrays, so that the slice can be replicated in one frame.

It leaves 32 MiB of the frame for other slices.
"""
RESERVED_ARRAYS = 4
"""The number of arrays within `MAX_SLICE_BYTES` that are reserved for the weights and other state."""


class SliceVector(NamedTuple):
    """The part of a solver vector that lies in one slice.

    ``revision`` is the revision of the slice's `SliceVectors` at which the vector was created.
    """

    array: Floats
    revision: int


class SliceVectors:
    """One slice's solver vectors, by ID.

    Attributes:
        owner: The fencing token of the client that opened the vectors last.
        last_request: Number of the owner's last applied request; requests start at 1.
        closed_steps: The number of BSP steps whose gradient has been stored.
        revision: Incremented on every change.
    """

    def __init__(self) -> None:
        self.owner = self.last_request = self.closed_steps = self.revision = 0
        self._vectors: dict[int, SliceVector] = {}

    def __repr__(self) -> str:
        return (
            f"<SliceVectors {sorted(self._vectors)} of {self.owner}, {self.last_request} requests>"
        )

    def __len__(self) -> int:
        return len(self._vectors)

    def __contains__(self, number: int) -> bool:
        return number in self._vectors

    def __getitem__(self, number: int) -> Floats:
        """Return the part of the vector with ID ``number`` that lies in this slice.

        Raises:
            Rejected: The vector does not exist.
        """
        if number not in self._vectors:
            raise Rejected(f"vector {number} does not exist: it was dropped or never created")
        return self._vectors[number].array

    def open(self, owner: int) -> None:
        """Make the client ``owner`` the only one that may use the vectors.

        If it is newer than the previous owner, all vectors except the gradient are discarded.

        Raises:
            Rejected: The client is older than the current owner.
        """
        if owner < self.owner:
            raise Rejected("a newer client has opened this table's vectors; only one may use them")
        if owner > self.owner:
            self.owner = owner
            self.last_request = 0
            self._vectors = {i: v for i, v in self._vectors.items() if i == GRADIENT}

    def is_new(self, request: int) -> bool:
        """Return True for the owner's next request, and False for a retry of its last request.

        Raises:
            Rejected: An earlier request is missing.
            StaleSequence: The owner has already sent later requests.
        """
        if request < self.last_request:
            raise StaleSequence(
                f"vector request {request} is stale: the last was {self.last_request}"
            )
        if request > self.last_request + 1:
            raise Rejected(f"vector request {request} is out of order, after {self.last_request}")
        return request > self.last_request

    def apply(self, request: int, drop: Iterable[int], created: Mapping[int, Floats]) -> None:
        """Record a completed request: delete the vectors in ``drop`` and store those ``created``."""
        for number in drop:
            self._vectors.pop(number, None)
        self.last_request = request
        self._add(created)

    def set_gradient(self, step: int, gradient: Floats) -> None:
        """Store the summed gradient of a BSP step."""
        self.closed_steps = step + 1
        self._add({GRADIENT: gradient})

    def _add(self, created: Mapping[int, Floats]) -> None:
        self.revision += 1
        self._vectors |= {
            number: SliceVector(array, self.revision) for number, array in created.items()
        }

    # Replication

    def export(self, since: int) -> tuple[VectorsState, list[Floats]]:
        """Return the metadata of all vectors, and the arrays created in revision ``since`` or later."""
        infos = [
            VectorInfo(number, vector.revision, included=vector.revision >= since)
            for number, vector in self._vectors.items()
        ]
        ranges = [vector.array for vector in self._vectors.values() if vector.revision >= since]
        return VectorsState(
            self.owner, self.last_request, self.closed_steps, self.revision, infos
        ), ranges

    def check(self, state: VectorsState) -> None:
        """Check that this backup can apply a replicated list of solver vectors, ``state``.

        The method raises `Rejected` if a listed vector was neither sent with the list nor is stored
        here.
        """
        missing = [v.vector for v in state.vectors if not v.included and v.vector not in self]
        if missing:
            raise Rejected(f"vectors {missing} are neither in the batch nor on this replica")

    def load(self, state: VectorsState, ranges: Sequence[Floats]) -> None:
        """Replace the vectors with those that ``state`` lists.

        ``ranges`` holds the arrays of the vectors marked as included. The others must already be
        stored here.
        """
        previous = self._vectors
        received = iter(ranges)
        self._vectors = {
            number: SliceVector(next(received) if included else previous[number].array, revision)
            for number, revision, included in state.vectors
        }
        self.owner, self.last_request, self.closed_steps, self.revision = state[:4]
