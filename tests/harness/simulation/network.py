"""The network port between simulated processes: who reaches whom, and what messages suffer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from paramserver.errors import AddressInUse, ConnectionLost, Unreachable
from paramserver.transport.receive_budget import ReceiveBudget
from paramserver.transport.requests import Handler
from paramserver.wire.handshake import Identity
from tests.harness.simulation.links import ClientEnd, Link
from tests.harness.simulation.loop import Process, SimulatedLoop
from tests.harness.simulation.trace import Trace

NEAR, FAR = 0.00005, 0.002
"""Seconds that a message takes, mostly."""
SLOW = 0.15
"""Seconds that a slow one takes at most."""
REFUSAL = 0.001
FEW = 1000
"""Bytes below which a message takes none of the bandwidth."""


class Fabric:
    """The network that connects simulated processes.

    ``slow`` is the share of messages that are slow, ``lossy`` the share that is lost with its link.
    ``bandwidth`` is the bytes that a process can send in a second, if there is a limit. In the
    directions (from, to) of ``silent`` nothing arrives; it is sent again when they are heard again.
    Each of ``foresee`` is called with every request before it is handled, and ``look`` with each answer
    when it leaves: who asked, who answers, both messages.
    """

    def __init__(self, loop: SimulatedLoop, trace: Trace) -> None:
        self.loop = loop
        self.trace = trace
        self.slow = self.lossy = 0.0
        self.bandwidth: float | None = None
        self.dead: set[Process] = set()
        self.silent: set[tuple[str, str]] = set()
        self.foresee: list[Callable[[object], None]] = []
        self.look: Callable[[Process, Process, object, object], None] = lambda *_: None
        self.listeners: dict[str, SimulatedListener] = {}
        self.links: dict[Link, None] = {}
        self._port = 5000
        self._sent: dict[str, float] = {}

    def __repr__(self) -> str:
        return f"<Fabric of {len(self.listeners)} listeners and {len(self.links)} links>"

    def delay(self) -> float:
        """Draw the seconds that a message takes."""
        random = self.loop.random
        return random.uniform(NEAR, SLOW if random.random() < self.slow else FAR)

    def sent(self, process: Process, size: int) -> float:
        """Return the time at which a process has sent so many bytes, after earlier ones.

        Few bytes slip in between.
        """
        now = self.loop.time()
        if self.bandwidth is None or size < FEW:
            return now
        begins = max(self._sent.get(process.name, now), now)
        self._sent[process.name] = begins + size / self.bandwidth
        return self._sent[process.name]

    def free_port(self) -> int:
        """Return a port that nobody has had."""
        self._port += 1
        return self._port

    def cut(self, one: str, other: str) -> int:
        """Break the links between two processes; what is under way on them is lost."""
        found = [
            link
            for link in self.links
            if {link.client.process.name, link.server.process.name} == {one, other}
        ]
        for link in found:
            link.sever()
        return len(found)

    def deafen(self, one: str, other: str) -> None:
        """Lose for good what one process sends to another on the links there are; new ones work."""
        for link in self.links:
            for end in (link.client, link.server):
                if (end.process.name, end.other.process.name) == (one, other):
                    end.mute = True

    def hear(self, direction: tuple[str, str]) -> None:
        """End a silence: what was sent meanwhile arrives."""
        self.silent.discard(direction)
        for link in list(self.links):
            for end in (link.client, link.server):
                if (end.process.name, end.other.process.name) == direction:
                    held, end.held = end.held, []
                    for callback, args in held:
                        end.send(callback, *args)

    def isolate(self, process: Process, *, silently: bool) -> None:
        """Take a process that has died from the network; ``silently`` if its machine went with it."""
        self.dead.add(process)
        for address, listener in list(self.listeners.items()):
            if listener.process is process:
                listener.dead = silently
                if not silently:
                    del self.listeners[address]
        for link in list(self.links):
            for end in (link.client, link.server):
                if end.process is process:
                    end.stop(ConnectionLost("this process has died"))
                    if not silently:
                        end.send(end.other.stop, ConnectionLost("reset by the other side"))


@dataclass(eq=False, slots=True)
class SimulatedListener:
    """An address at which a simulated process answers."""

    fabric: Fabric
    address: str
    identity: Identity
    process: Process
    handler: Handler
    budget: ReceiveBudget
    dead: bool = False

    async def announce(self, address: str) -> None:
        """Do nothing: no way is shorter."""

    async def close(self, timeout: float) -> None:
        """Listen no more, and close every link."""
        self.fabric.listeners.pop(self.address, None)
        ends = [link.server for link in self.fabric.links if link.server._listener is self]
        for end in ends:
            if not end.closed:
                end.send(end.other.stop, None)
                end.stop(None)
        for end in ends:
            await end.incoming.ended()


class SimulatedNetwork:
    """The `paramserver.transport.network.Network` of one simulated process."""

    def __init__(
        self, fabric: Fabric, process: Process, identity: Identity, idle_timeout: float
    ) -> None:
        self._fabric = fabric
        self._process = process
        self._identity = identity
        self._patience = idle_timeout

    def __repr__(self) -> str:
        return f"<SimulatedNetwork of {self._identity.name}>"

    async def connect(self, address: str, timeout: float) -> ClientEnd:
        """Open a link, which takes a message there and one back."""
        fabric, loop = self._fabric, self._fabric.loop
        here = self._process.name
        until = loop.time() + timeout
        while loop.time() < until and self._process not in fabric.dead:
            listener = fabric.listeners.get(address)
            if listener is None:
                await asyncio.sleep(REFUSAL)
                refused = ConnectionRefusedError()
                raise Unreachable(f"cannot reach {address}: connection refused") from refused
            there = listener.process
            heard = {(here, there.name), (there.name, here)}.isdisjoint(fabric.silent)
            if heard and not listener.dead and not there.frozen:
                await asyncio.sleep(fabric.delay() + fabric.delay())
                if fabric.listeners.get(address) is listener:
                    return Link(
                        fabric, self._identity, self._process, listener, self._patience
                    ).client
            else:
                await asyncio.sleep(min(0.1, timeout))  # as a system tries again to connect
        raise Unreachable(f"{address}: no connection within {timeout:.1f} s")

    async def listen(
        self, host: str, port: int, handler: Handler, budget: ReceiveBudget
    ) -> tuple[str, SimulatedListener]:
        """Answer requests at an address."""
        fabric = self._fabric
        address = f"{host}:{port or fabric.free_port()}"
        if address in fabric.listeners:
            raise AddressInUse(f"{address} is taken", address=address)
        made = SimulatedListener(fabric, address, self._identity, self._process, handler, budget)
        fabric.listeners[address] = made
        return address, made
