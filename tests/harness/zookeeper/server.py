"""ZooKeeper servers as child processes that are killed when their parent exits."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.harness.zookeeper.jars import class_path

HEAP = ("-Xms16m", "-Xmx96m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
MAIN = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
HOST = "127.0.0.1"
TICK = 2000
"""ZooKeeper's tickTime in milliseconds, as in `docs/how-to/operations.md`."""


class NotServing(Exception):
    """A server failed to start or exited."""


def free_ports(count: int) -> list[int]:
    """Return ``count`` unused ports below the operating system's ephemeral port range."""
    rng = random.Random()
    found = set[int]()
    while len(found) < count:
        port = rng.randrange(20000, 32000)
        with socket.socket() as one, contextlib.suppress(OSError):
            one.bind((HOST, port))
            found.add(port)
    return list(found)


class ZooKeeperServer:
    """One ZooKeeper server process, whose data persists in ``folder``.

    Args:
        folder: Directory for the configuration, data and log.
        port: Client port.
        tick: tickTime in milliseconds; session timeouts are 2 to 20 ticks.
        number: The server's ``myid`` in an ensemble, otherwise 0.
        others: The ensemble's ``server.N=`` configuration lines.
        more: Additional configuration lines.
    """

    def __init__(
        self,
        folder: Path,
        port: int,
        *,
        tick: int,
        number: int = 0,
        others: Sequence[str] = (),
        more: Sequence[str] = (),
    ) -> None:
        self.address = f"{HOST}:{port}"
        self.log = folder / "log"
        self._folder = folder
        self._port = port
        self._process: subprocess.Popen[bytes] | None = None
        data = folder / "data"
        data.mkdir(parents=True, exist_ok=True)
        if number:
            (data / "myid").write_text(f"{number}\n")
        lines = [
            f"tickTime={tick}",
            f"dataDir={data}",
            f"clientPort={port}",
            f"clientPortAddress={HOST}",
            "admin.enableServer=false",
            "maxClientCnxns=0",
            "preAllocSize=64",
            "forceSync=no",
            "4lw.commands.whitelist=srvr,cons",
            *(("initLimit=20", "syncLimit=10", *others) if others else ()),
            *more,
        ]
        (folder / "zoo.cfg").write_text("\n".join(lines) + "\n")

    def __repr__(self) -> str:
        return f"<ZooKeeperServer {self.address} in {self._folder}>"

    def start(self, prefix: Sequence[str] = ()) -> None:
        """Start the process, under the command ``prefix``, if it is not running; see `wait`.

        Raises:
            NotServing: The port is in use.
        """
        if self.runs():
            return
        with socket.socket() as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                trial.bind((HOST, self._port))
            except OSError as error:
                raise NotServing(f"port {self._port} of {HOST}: {error.strerror}") from error
        command = ["java", *HEAP, "-cp", class_path(), MAIN, str(self._folder / "zoo.cfg")]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*prefix, "setpriv", "--pdeathsig", "KILL", *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait(self, seconds: float = 30.0) -> None:
        """Wait until the server accepts clients.

        Raises:
            NotServing: The process exited, or was not ready within ``seconds``.
        """
        end = time.monotonic() + seconds
        while not self.serves():
            ended = self._process is None or self._process.poll() is not None
            if ended or time.monotonic() > end:
                last = self.log.read_text(errors="replace").splitlines()[-5:]
                raise NotServing(f"ZooKeeper at {self.address} is not serving: {' | '.join(last)}")
            time.sleep(0.05)

    def runs(self) -> bool:
        """Return True if the process runs."""
        return self._process is not None and self._process.poll() is None

    def serves(self) -> bool:
        """Return True if the server is ready for clients."""
        return b"Mode:" in self._four_letter_word(b"srvr")

    def has(self, session: int) -> bool:
        """Return True if a session's client is connected to this server."""
        return f"sid=0x{session & 0xFFFFFFFFFFFFFFFF:x},".encode() in self._four_letter_word(
            b"cons"
        )

    def _four_letter_word(self, word: bytes) -> bytes:
        """Send a four-letter-word command; return the reply, or empty bytes on failure."""
        try:
            with socket.create_connection((HOST, self._port), 1.0) as connection:
                connection.sendall(word)
                connection.settimeout(1.0)
                return b"".join(iter(lambda: connection.recv(4096), b""))
        except OSError:
            return b""

    def stop(self) -> None:
        """Send SIGTERM and wait for the process to exit."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._end(signal.SIGKILL)

    def freeze(self) -> None:
        """Suspend the process with SIGSTOP; its sockets stay open."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the process with SIGCONT."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self._process.poll() is None:
            os.kill(self._process.pid, number)

    def _end(self, number: signal.Signals) -> None:
        if self._process is None:
            return
        self._signal(number)
        self.thaw()
        try:
            self._process.wait(10.0)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process = None


@dataclass(frozen=True, slots=True)
class EnsembleLink:
    """A link from server ``here`` to server ``there`` of an ensemble, by their indices.

    Server ``here`` connects to ``port``; ``target`` is the address of server ``there``.
    """

    here: int
    there: int
    port: int
    target: str


class LocalEnsemble:
    """An ensemble of ``count`` local servers; the context manager starts and kills them.

    With ``apart``, servers connect to each other through the ports in ``links``. The caller must
    proxy those ports to their targets, and can thereby inject partitions.
    """

    def __init__(
        self,
        folder: Path,
        count: int,
        *,
        port: int = 0,
        tick: int = TICK,
        more: Sequence[str] = (),
        apart: bool = False,
    ) -> None:
        places = range(count)
        pairs = 2 * count * (count - 1) if apart else 0
        found = iter(free_ports((0 if port else count) + 2 * count + pairs))
        clients = [port + place if port else next(found) for place in places]
        inner = [(next(found), next(found)) for _ in places]
        self.links: list[EnsembleLink] = []
        self.servers: list[ZooKeeperServer] = []
        for here in places:
            others = []
            for there in places if count > 1 else ():
                ports = inner[there]
                if apart and here != there:
                    ports = (next(found), next(found))
                    self.links += [
                        EnsembleLink(here, there, one, f"{HOST}:{target}")
                        for one, target in zip(ports, inner[there], strict=True)
                    ]
                others.append(f"server.{there + 1}={HOST}:{ports[0]}:{ports[1]}")
            number = here + 1 if others else 0
            server = ZooKeeperServer(
                folder / str(here + 1),
                clients[here],
                tick=tick,
                number=number,
                others=others,
                more=more,
            )
            self.servers.append(server)

    def __repr__(self) -> str:
        return f"<LocalEnsemble {self.address}>"

    @property
    def address(self) -> str:
        """The address for clients: host:port,host:port."""
        return ",".join(server.address for server in self.servers)

    def __enter__(self) -> LocalEnsemble:
        try:
            for server in self.servers:
                server.start()
            for server in self.servers:
                server.wait()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for server in self.servers:
            server.kill()
