"""Connects back to a client, so that ``paramserver doctor --join`` can test the other direction.

A peer must not become a port scanner for its clients. It therefore dials only the IP address that the
request came from, one request at a time, and sends nothing but the handshake. Unless the requester
itself accepts, the reply and its delay are the same for an open, a closed and a filtered port. This
matters if the request came through a gateway or a tunnel, whose other ports could otherwise be scanned.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Literal

from paramserver.base import DIAL_BACK_TIMEOUT, resolve_host
from paramserver.config import join_address
from paramserver.errors import NotReady, ParamserverError
from paramserver.monitor.doctor.messages import DialBack, DialBackReply
from paramserver.rpc import Identity, Network, Request, Response, collect_handlers, handles


class DialBackService:
    """Connects back to ``paramserver doctor`` on request, to test whether its machine is reachable."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._busy = False
        self.handlers = collect_handlers(self)

    @handles(DialBack)
    async def _dial_back(self, request: Request[DialBack]) -> Response:
        if self._busy:
            raise NotReady("it is testing another connection: try again")
        source = request.connection.address
        local = not source or source.startswith("unix:")
        ip = "127.0.0.1" if local else source.rpartition(":")[0].strip("[]")
        address = join_address(ip, request.message.port)
        self._busy = True
        try:
            connected, resolves = await asyncio.gather(
                self._reaches(address, request.connection.remote),
                _resolves(request.message.host, ip),
            )
        finally:
            self._busy = False
        return Response(DialBackReply(address, connected, resolves))

    async def _reaches(self, address: str, requester: Identity) -> bool:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + DIAL_BACK_TIMEOUT
        with contextlib.suppress(ParamserverError):
            channel = await self._network.connect(address, DIAL_BACK_TIMEOUT)
            remote = channel.remote
            await channel.close()
            if (remote.name, remote.incarnation) == (requester.name, requester.incarnation):
                return True
        await asyncio.sleep(deadline - loop.time())
        return False


async def _resolves(host: str, ip: str) -> Literal["same", "other", "nothing"]:
    try:
        async with asyncio.timeout(DIAL_BACK_TIMEOUT):
            addresses = await resolve_host(host)
    except OSError, ValueError:
        return "nothing"
    return "same" if any(address.name[0] == ip for address in addresses) else "other"
