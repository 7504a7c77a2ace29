"""Hosts as network namespaces, each with its own shaped link to one switch.

Needs no privileges: the namespaces belong to a new user namespace. They have no names, and vanish
with their last process; every process here dies with its parent, also after SIGKILL.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from subprocess import PIPE, STDOUT
from tempfile import TemporaryDirectory

from paramserver.errors import NotReady
from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import Command, running

INTERFACE = "eth0"
SUBNET = "10.77.0.0/24"
QUEUE_SECONDS = 0.1
"""A link drops what would wait longer than this, as a router's buffer does."""
MIN_QUEUE_FRAMES = 10
"""The least buffer of a link. With less, hosts that connect at once lose most of their handshakes."""
BURST_SECONDS = 0.002
FRAME_BYTES = 1514
SETUP_TIMEOUT = 30.0
POLL_INTERVAL = 0.01
DELAY_PRIORITY = -15
"""The nice value of the delay processes, so that a busy core does not lengthen the round trip."""


@dataclass(frozen=True)
class Link:
    """A host's link to the switch. The default is unshaped.

    Attributes:
        rate: Bits per second in each direction, including headers; None for no limit.
        rtt: Seconds to the switch and back. Between two hosts, those of their links add up.
        congestion: TCP's congestion control for what the host sends; None for the kernel's default.
    """

    rate: float | None = None
    rtt: float = 0.0
    congestion: str | None = None


def equal_links(count: int, rate: float | None = None, rtt: float = 0.0) -> list[Link]:
    """Return the links of ``count`` hosts, of which any two are ``rtt`` seconds apart."""
    if count == 2:  # one delay process is enough
        return [Link(rate), Link(rate, rtt)]
    return [Link(rate, rtt / 2)] * count


@dataclass(frozen=True)
class Host:
    """A machine with its own host name, interfaces and Unix socket names; files are shared.

    Attributes:
        name: Its host name.
        address: The IPv4 address of its interface, `INTERFACE`.
        cores: The CPU cores of its processes.
        pid: A process that keeps its namespaces alive.
        variables: Further environment variables of its processes.
    """

    name: str
    address: str
    cores: tuple[int, ...]
    pid: int
    variables: Mapping[str, str] = field(default_factory=dict, compare=False)

    @property
    def prefix(self) -> list[str]:
        """The command that runs its arguments in this host's namespaces."""
        return _enter(self.pid)

    def running(
        self, *arguments: str, env: Mapping[str, str] | None = None
    ) -> AbstractAsyncContextManager[Command]:
        """Run a Python module on this host, by default with the environment of a peer."""
        env = env or environments.for_ours(len(self.cores))
        return running(arguments, self.cores, {**env, **self.variables}, prefix=self.prefix)

    @property
    def sent(self) -> int:
        """Bytes that the interface has sent, with headers.

        Without a delay process, the kernel passes up to 64 KiB at once, under one header.
        """
        return int(_counters(self.pid)[INTERFACE][8])

    @property
    def received(self) -> int:
        """Bytes that the interface has received, counted like `sent`."""
        return int(_counters(self.pid)[INTERFACE][0])

    async def check_congestion(self, name: str) -> None:
        """Raise `NotReady` unless all connections to other hosts use this congestion control."""
        others = f"dst {SUBNET} and not dst {self.address}"
        listing = await _run(self.pid, f"ss -HOtin state established {others}")
        connections = listing.splitlines()
        if not connections or any(name not in line.split() for line in connections):
            raise NotReady(f"not all connections of {self.name} use {name}")


@dataclass(frozen=True)
class Network:
    """Hosts on one switch.

    Attributes:
        hosts: In the order of their links.
        delays: The process IDs of the wirefilters; none if the kernel's netem adds the delay.
        switch: A process in the namespace of the switch.
    """

    hosts: tuple[Host, ...]
    delays: tuple[int, ...]
    switch: int

    async def reshape(self, host: Host, link: Link) -> None:
        """Change the rate of a link that has no delay, in both directions."""
        await _run(self.switch, _shape(f"port{self.hosts.index(host)}", link))
        await _run(host.pid, _shape(INTERFACE, link))

    async def plug(self, host: Host, *, connected: bool) -> None:
        """Plug a host's cable in, or pull it, so that the others get no answer at all."""
        state = "up" if connected else "down"
        await _run(self.switch, f"ip link set port{self.hosts.index(host)} {state}")

    @property
    def traffic(self) -> int:
        """Bytes sent between all hosts so far, in both directions; each is counted at its sender."""
        return sum(host.sent for host in self.hosts)


@asynccontextmanager
async def open_network(links: Sequence[Link], cores: Sequence[int]) -> AsyncIterator[Network]:
    """Create one host per link; they take one of ``cores`` each, in turn.

    Raises:
        NotReady: A program is missing, or this user may not create namespaces.
    """
    async with AsyncExitStack() as stack:
        switch = await _hold(stack, ["unshare", "--map-root-user", "--net", "--uts"], "switch")
        await _run(switch, "ip link add switch type bridge && " + _up("switch"))
        has_netem = any(link.rtt for link in links) and await _has_netem(switch)
        hosts = []
        delays = []
        for index, link in enumerate(links):
            name = f"host-{index}"
            port = f"port{index}"
            pid = await _hold(stack, [*_enter(switch), "unshare", "--net", "--uts"], name)
            host = Host(name, f"10.77.0.{index + 1}", (cores[index % len(cores)],), pid)
            if link.rtt and not has_netem:
                delays.append(await _start_wirefilter(stack, switch, port, link.rtt / 2))
                link = replace(link, rtt=0.0)
            else:
                await _run(switch, f"ip link add {port} type veth peer name {INTERFACE}")
            attach = f"ip link set {INTERFACE} netns {pid} && ip link set {port} master switch"
            await _run(switch, f"{attach} && {_shape(port, link)} && {_up(port)}")
            address = f"ip addr add {host.address}/24 dev {INTERFACE}"
            await _run(pid, f"{address} && {_shape(INTERFACE, link)} && {_up(INTERFACE)}")
            if link.congestion:  # a namespace's sysctl takes only what the machine's allows
                await _run(
                    pid, f"ip route replace {SUBNET} dev {INTERFACE} congctl {link.congestion}"
                )
            hosts.append(host)
        yield Network(tuple(hosts), tuple(delays), switch)


def _enter(pid: int) -> list[str]:
    return ["nsenter", f"--target={pid}", "--user", "--net", "--uts", "--preserve-credentials"]


def _counters(pid: int) -> dict[str, list[str]]:
    """Return the counters of each interface in the network namespace of a process; see proc(5)."""
    lines = (line.partition(":") for line in Path(f"/proc/{pid}/net/dev").read_text().splitlines())
    return {name.strip(): fields.split() for name, _, fields in lines}


def _up(device: str) -> str:
    """Return the commands that start a device without IPv6, whose discovery would be counted."""
    return f"{{ ip link set {device} addrgenmode none; ip link set {device} up; }}"


def _shape(device: str, link: Link) -> str:
    """Return the command that applies a link's rate and half of its round trip to a device."""
    add = f"tc qdisc replace dev {device} root"
    speed = (link.rate or 1e10) / 8
    queue = max(speed * (link.rtt / 2 + QUEUE_SECONDS), MIN_QUEUE_FRAMES * FRAME_BYTES)
    if link.rtt:
        rate = f" rate {link.rate:.0f}bit" if link.rate else ""
        return f"{add} netem delay {link.rtt / 2 * 1e6:.0f}us{rate} limit {queue / FRAME_BYTES:.0f}"
    if link.rate:
        burst = max(speed * BURST_SECONDS, 2 * FRAME_BYTES)
        return f"{add} tbf rate {link.rate:.0f}bit burst {burst:.0f} limit {queue + burst:.0f}"
    return "true"


async def _has_netem(switch: int) -> bool:
    try:
        await _run(switch, "tc qdisc add dev lo root netem && tc qdisc del dev lo root")
    except NotReady:
        return False
    return True


async def _start_wirefilter(stack: AsyncExitStack, switch: int, port: str, delay: float) -> int:
    """Join the new tap devices ``port`` and `INTERFACE` with a one-way delay; return the PID."""
    if shutil.which("wirefilter") is None:
        raise NotReady("this kernel has no netem to delay packets: install Debian's vde-wirefilter")
    with TemporaryDirectory(prefix="bench-") as directory:
        # wirefilter splits its argument at the first colon, so that end's URL is in a file.
        url = Path(directory) / "url"
        url.write_text(f"tap://{port}\n")
        command = ["wirefilter", "-v", f"{url}:tap://{INTERFACE}", "-d", f"{delay * 1e3:g}"]
        process = await _spawn(stack, [*_enter(switch), "setpriv", "--pdeathsig=KILL", *command])
        deadline = time.monotonic() + SETUP_TIMEOUT
        while not {port, INTERFACE} <= _counters(switch).keys():
            if process.returncode is not None or time.monotonic() > deadline:
                raise NotReady("wirefilter created no tap devices: is /dev/net/tun writable?")
            await asyncio.sleep(POLL_INTERVAL)
    await _run(switch, " && ".join(f"ip link set {d} txqueuelen 10000" for d in (port, INTERFACE)))
    with contextlib.suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, process.pid, DELAY_PRIORITY)
    return process.pid


async def _hold(stack: AsyncExitStack, unshare: Sequence[str], name: str) -> int:
    """Return the PID of a process that keeps new namespaces alive until its stdin closes."""
    script = f"ip link set lo up && hostname {name} && echo ready && exec cat"
    process = await _spawn(stack, [*unshare, "sh", "-c", script])
    assert process.stdout is not None
    line = b"timed out"
    with contextlib.suppress(TimeoutError):
        line = await asyncio.wait_for(process.stdout.readline(), SETUP_TIMEOUT)
    if line != b"ready\n":
        raise NotReady(f"cannot create a network namespace: {line.decode().strip()}")
    return process.pid


async def _run(pid: int, script: str) -> str:
    """Return the output of a shell script in a process's namespaces; raise `NotReady` if it fails."""
    async with AsyncExitStack() as stack:
        process = await _spawn(stack, [*_enter(pid), "sh", "-c", script])
        output = b"timed out"
        with contextlib.suppress(TimeoutError):
            output, _ = await asyncio.wait_for(process.communicate(), SETUP_TIMEOUT)
        if process.returncode != 0:
            raise NotReady(f"`{script}` failed: {' '.join(output.decode().split())}")
        return output.decode()


async def _spawn(stack: AsyncExitStack, command: Sequence[str]) -> asyncio.subprocess.Process:
    path = f"PATH={os.environ['PATH']}:/usr/sbin:/sbin"
    process = await asyncio.create_subprocess_exec(
        "env", path, *command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, start_new_session=True
    )
    stack.push_async_callback(_kill, process)
    return process


async def _kill(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    await process.wait()
