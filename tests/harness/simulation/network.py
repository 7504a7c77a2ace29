"""The simulated network: reachability, latency, bandwidth and message loss."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

from paramserver.errors import AddressInUse, ConnectionLost, Unreachable
from paramserver.rpc.network import Traffic
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Handler
from paramserver.rpc.wire.handshake import Identity
from tests.harness.simulation.links import ClientEnd, Link
from tests.harness.simulation.loop import Process, SimulatedLoop
from tests.harness.simulation.trace import Trace

MIN_LATENCY = 0.00005
"""Minimum latency of a message in seconds."""
MAX_LATENCY = 0.002
"""Maximum latency of a message that is not delayed, in seconds."""
MAX_SLOW_LATENCY = 0.15
"""Maximum latency of a delayed message in seconds."""
REFUSAL_DELAY = 0.001
SMALL_MESSAGE_BYTES = 1000
"""Messages smaller than this many bytes use no bandwidth."""


@dataclass(slots=True)
class Uplink:
    """The link that connects some processes to all others. Each direction is one queue.

    Attributes:
        names: The processes behind it.
        delay: Seconds that it adds to each message.
        rate: Bytes per second in each direction.
    """

    names: set[str]
    delay: float
    rate: float
    _idle_at: dict[bool, float] = field(default_factory=dict)
    _queued: Counter[bool] = field(default_factory=Counter)

    def carried(self, now: float, *, outbound: bool) -> int:
        """Return the bytes that have passed in one direction."""
        backlog = max(self._idle_at.get(outbound, now) - now, 0.0)
        return self._queued[outbound] - int(backlog * self.rate)

    def enqueue(self, size: int, now: float, *, outbound: bool) -> float:
        """Return when a message that arrives at ``now`` has left the queue."""
        self._queued[outbound] += size
        self._idle_at[outbound] = max(self._idle_at.get(outbound, now), now) + size / self.rate
        return self._idle_at[outbound]


class Fabric:
    """The network that connects simulated processes.

    Attributes:
        slow: Fraction of messages that are delayed.
        lossy: Fraction of messages that are lost; each loss breaks its connection.
        bandwidth: Bytes per second that a process can send, or None for no limit.
        uplinks: The slow links between groups of processes.
        silent: Partitioned (sender, receiver) pairs; their messages are held until `heal`.
        refused: The (client, server) pairs whose attempts to connect a firewall rejects.
        traffic: The frames sent, by the name of their request: a reply counts with its request.
        request_hooks: Called with every request before it is handled.
        on_reply: Called with (client, server, request, reply) when a reply is sent.
    """

    def __init__(self, loop: SimulatedLoop, trace: Trace) -> None:
        self.loop = loop
        self.trace = trace
        self.slow = self.lossy = 0.0
        self.bandwidth: float | None = None
        self.uplinks: list[Uplink] = []
        self.dead: set[Process] = set()
        self.silent: set[tuple[str, str]] = set()
        self.refused: set[tuple[str, str]] = set()
        self.request_hooks: list[Callable[[object], None]] = []
        self.on_reply: Callable[[Process, Process, object, object], None] = lambda *_: None
        self.listeners: dict[str, SimulatedListener] = {}
        self.links: dict[Link, None] = {}
        self.traffic: defaultdict[str, Traffic] = defaultdict(Traffic)
        self._port = 5000
        self._sent: dict[str, float] = {}

    def __repr__(self) -> str:
        return f"<Fabric of {len(self.listeners)} listeners and {len(self.links)} links>"

    def delay(self) -> float:
        """Sample a message latency in seconds."""
        random = self.loop.random
        return random.uniform(
            MIN_LATENCY, MAX_SLOW_LATENCY if random.random() < self.slow else MAX_LATENCY
        )

    def sent(self, process: Process, size: int) -> float:
        """Return when ``process`` finishes sending ``size`` bytes; small messages do not queue."""
        now = self.loop.time()
        if self.bandwidth is None or size < SMALL_MESSAGE_BYTES:
            return now
        start = max(self._sent.get(process.name, now), now)
        self._sent[process.name] = start + size / self.bandwidth
        return self._sent[process.name]

    def carry(self, sender: str, receiver: str, size: int, now: float) -> float:
        """Return when a message has passed the uplinks on its way, which its packets use at once."""
        path = [one for one in self.uplinks if (sender in one.names) != (receiver in one.names)]
        ends = [one.enqueue(size, now, outbound=sender in one.names) for one in path]
        return max(ends, default=now) + sum(one.delay for one in path)

    def interface_bytes(self, name: str) -> dict[str, tuple[int, int]]:
        """Return the bytes that each uplink of the process ``name`` has received and sent."""
        now = self.loop.time()
        return {
            str(index): (uplink.carried(now, outbound=False), uplink.carried(now, outbound=True))
            for index, uplink in enumerate(self.uplinks)
            if name in uplink.names
        }

    def free_port(self) -> int:
        """Return a port that has never been used."""
        self._port += 1
        return self._port

    def cut(self, one: str, other: str) -> int:
        """Break the links between two processes, losing in-flight messages; return their count."""
        links = [
            link
            for link in self.links
            if {link.client.process.name, link.server.process.name} == {one, other}
        ]
        for link in links:
            link.sever()
        return len(links)

    def drop_one_way(self, one: str, other: str) -> None:
        """Drop all messages in one direction on the existing links; new links are unaffected."""
        for link in self.links:
            for end in (link.client, link.server):
                if (end.process.name, end.other.process.name) == (one, other):
                    end.mute = True

    def heal(self, direction: tuple[str, str]) -> None:
        """End a one-way partition, and deliver the messages that were held."""
        self.silent.discard(direction)
        for link in list(self.links):
            for end in (link.client, link.server):
                if (end.process.name, end.other.process.name) == direction:
                    held = end.held
                    end.held = []
                    for callback, args in held:
                        end.send(callback, *args)

    def isolate(self, process: Process, *, silently: bool) -> None:
        """Disconnect a dead process; if ``silently``, its peers get no reset or refusal."""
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
                        end.send(end.other.stop, ConnectionLost("connection reset by peer"))


@dataclass(eq=False, slots=True)
class SimulatedListener:
    """A listening socket of a simulated process."""

    fabric: Fabric
    address: str
    identity: Identity
    process: Process
    handler: Handler
    budget: ReceiveBudget
    dead: bool = False

    async def announce(self, address: str) -> None:
        """Do nothing: the simulated network has no same-host shortcut."""

    def client_fingerprints(self) -> list[tuple[str, list[str]]]:
        """Return nothing: the simulated network has no secrets."""
        return []

    async def close(self, timeout: float) -> None:
        """Stop listening, and close every link."""
        self.fabric.listeners.pop(self.address, None)
        ends = [link.server for link in self.fabric.links if link.server._listener is self]
        for end in ends:
            if not end.closed:
                end.send(end.other.stop, None)
                end.stop(None)
        for end in ends:
            await end.incoming.ended()


class SimulatedNetwork:
    """The `paramserver.rpc.network.Network` of one simulated process."""

    def __init__(
        self, fabric: Fabric, process: Process, identity: Identity, idle_timeout: float
    ) -> None:
        self._fabric = fabric
        self._process = process
        self._identity = identity
        self._idle_timeout = idle_timeout
        self.traffic = process.traffic

    def __repr__(self) -> str:
        return f"<SimulatedNetwork of {self._identity.name}>"

    async def connect(self, address: str, timeout: float) -> ClientEnd:
        """Open a link, which takes one round trip."""
        fabric = self._fabric
        loop = self._fabric.loop
        here = self._process.name
        until = loop.time() + timeout
        while loop.time() < until and self._process not in fabric.dead:
            listener = fabric.listeners.get(address)
            if listener is None or (here, listener.process.name) in fabric.refused:
                await asyncio.sleep(REFUSAL_DELAY)
                refused = ConnectionRefusedError()
                raise Unreachable(f"cannot reach {address}: connection refused") from refused
            remote = listener.process
            connected = {(here, remote.name), (remote.name, here)}.isdisjoint(fabric.silent)
            if connected and not listener.dead and not remote.frozen:
                await asyncio.sleep(fabric.delay() + fabric.delay())
                if fabric.listeners.get(address) is listener:
                    return Link(
                        fabric, self._identity, self._process, listener, self._idle_timeout
                    ).client
            else:
                await asyncio.sleep(min(0.1, timeout))  # like SYN retransmission
        raise Unreachable(f"{address}: no connection within {timeout:.1f} s")

    async def listen(
        self, host: str, port: int, handler: Handler, budget: ReceiveBudget
    ) -> tuple[str, SimulatedListener]:
        """Serve requests at an address."""
        fabric = self._fabric
        address = f"{host}:{port or fabric.free_port()}"
        if address in fabric.listeners:
            raise AddressInUse(f"{address} is in use", address=address)
        listener = SimulatedListener(
            fabric, address, self._identity, self._process, handler, budget
        )
        fabric.listeners[address] = listener
        return address, listener
