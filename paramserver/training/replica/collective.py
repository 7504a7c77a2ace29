"""One worker's side of a collective."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base import Floats, Span
from paramserver.training.replica.interface import Total


class Collective:
    """One worker's side of a collective. Call all methods on the peer's event loop."""

    async def next(self) -> Span | Total:
        """Return the next subtree of parts that this worker must compute, or the result.

        Raises:
            UserError: The main worker has begun a different collective, or the parts are too large.
            ParamserverError: See `Replica`.
        """
        raise NotImplementedError

    def send(self, index: int, array: Floats | None) -> None:
        """Start sending the current subtree's sum of array ``index``. None stands for zeros.

        The array is contiguous, and must stay unchanged until `next` has returned the result.
        """
        raise NotImplementedError

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        """End the current subtree with the bytes of each of its parts. Arrays not sent are zeros."""
        raise NotImplementedError
