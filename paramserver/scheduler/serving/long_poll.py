"""Long polling: a worker's request is held open until the run has a result for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from paramserver.base import PeerId
from paramserver.errors import ParamserverError
from paramserver.scheduler.machine.instructions import Answer

Reply = Answer | ParamserverError
"""The outcome of an event, for the peer that sent it."""


class LongPolls[A]:
    """The open long-poll requests, at most one per worker.

    A command's instructions are executed only after it is committed. By then the worker may have
    sent a newer request, which must not receive the result of the older command.
    """

    def __init__(self) -> None:
        self._requests: dict[PeerId, tuple[int, asyncio.Future[A | ParamserverError | None]]] = {}

    def deliver(self, peer: PeerId, result: A, command: int) -> None:
        """Answer a worker's open request with `result`, which the command number `command` produced.

        A request that arrived after that command stays open, because the result is not meant for it.
        """
        if peer in self._requests and self._requests[peer][0] <= command:
            self.complete(peer, result)

    def complete(self, peer: PeerId, result: A | ParamserverError | None) -> None:
        """Complete a worker's open request, if any. A result of None makes the worker retry."""
        if (entry := self._requests.pop(peer, None)) is not None:
            entry[1].set_result(result)

    async def poll(
        self,
        peer: PeerId,
        submit: Callable[[Callable[[Reply], None]], object],
        on_expired: Callable[[], object],
        timeout: float,
        command: int,
    ) -> A | None:
        """Submit a worker's request and wait for its result.

        Args:
            peer: The worker.
            submit: Submits the request to the run; receives a callback for the run's reply.
            on_expired: Called if the request ends without a result.
            timeout: Maximum seconds to wait.
            command: Number of the request's command. Results of earlier commands are ignored.

        Returns:
            The result, or None if the request timed out or a newer request replaced it.

        Raises:
            ParamserverError: The run rejected the request or evicted the worker.
        """
        self.complete(peer, None)  # an earlier request whose connection broke
        request = asyncio.get_running_loop().create_future()
        self._requests[peer] = command, request

        def on_reply(reply: Reply) -> None:
            if isinstance(reply, ParamserverError) and not request.done():
                request.set_result(reply)

        try:
            submit(on_reply)
            if not request.done():
                await asyncio.wait((request,), timeout=timeout)
        finally:
            if peer in self._requests and self._requests[peer][1] is request:
                del self._requests[peer]
                on_expired()
        result = request.result() if request.done() else None
        if isinstance(result, ParamserverError):
            raise result
        return result
