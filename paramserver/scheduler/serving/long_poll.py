"""The requests of workers that wait until the run has an answer for them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

from paramserver.base.identity import PeerId
from paramserver.errors import ParamserverError
from paramserver.wire.messages.scheduler import Ack, CheckpointRequested, SnapshotAt

A = TypeVar("A")

Reply = Ack | CheckpointRequested | SnapshotAt | ParamserverError
"""What the sender of an event is told."""


class Waiting(Generic[A]):
    """The requests of workers that wait for an answer, one of each worker at most.

    What the run says to a command is followed later, once all members know it. By then a worker may
    wait for something else, so an answer to a command before its request is not for it.
    """

    def __init__(self) -> None:
        self._requests: dict[PeerId, tuple[int, asyncio.Future[A | ParamserverError | None]]] = {}

    def __repr__(self) -> str:
        return f"<Waiting: {len(self._requests)} requests>"

    def answer(self, who: PeerId, answer: A, command: int) -> None:
        """Answer a worker's request with what the run said to a command, if that is not too old."""
        if who in self._requests and self._requests[who][0] <= command:
            self.settle(who, answer)

    def settle(self, who: PeerId, answer: A | ParamserverError | None) -> None:
        """Answer a worker's request, if it has one here; None: it has to ask again."""
        if (found := self._requests.pop(who, None)) is not None:
            found[1].set_result(answer)

    async def ask(
        self,
        who: PeerId,
        begin: Callable[[Callable[[Reply], None]], object],
        give_up: Callable[[], object],
        seconds: float,
        command: int,
    ) -> A | None:
        """Begin a request and return its answer, None if there is none within ``seconds``.

        ``begin`` makes the request, and gets a function to which it passes a refusal. Answers to
        commands before ``command`` are not for this request.

        Raises:
            ParamserverError: it is refused.
        """
        self.settle(who, None)  # the connection of an earlier request broke
        request = asyncio.get_running_loop().create_future()
        self._requests[who] = command, request

        def told(reply: Reply) -> None:
            if isinstance(reply, ParamserverError) and not request.done():
                request.set_result(reply)

        try:
            begin(told)
            if not request.done():
                await asyncio.wait((request,), timeout=seconds)
        finally:
            if who in self._requests and self._requests[who][1] is request:
                del self._requests[who]
                give_up()
        answer = request.result() if request.done() else None
        if isinstance(answer, ParamserverError):
            raise answer
        return answer
