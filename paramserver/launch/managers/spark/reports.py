"""The connections on which running tasks report to their launcher.

Spark delivers nothing from a task before it ends, and can only kill it. So each task connects to
the launcher and sends JSON lines: ``["hello", token, host]``, then ``["output", text]`` any number
of times, then ``["exit", code]``. The launcher answers the first line with one byte, and closes the
connection to stop the peer. The token identifies one request; the cluster's secret is never sent.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import socket
from dataclasses import dataclass, field

from paramserver.launch.launcher import MAX_LOG_BYTES, PeerStatus
from paramserver.operating_system import keep_alive

OUTPUT_BYTES = 8 << 10
"""Maximum bytes of a peer's output in one line."""
MAX_LINE_BYTES = 8 * OUTPUT_BYTES
"""The longest line that the launcher accepts. JSON may escape one byte of output as six bytes."""
MAX_READS = 16
"""The most reads per connection in one poll, so that a poll ends however much a task sends."""
MAX_STRANGERS = 256
"""Maximum connections that have not sent a valid token yet; the oldest are closed."""
KEEPALIVE = {"idle": 10, "interval": 5, "probes": 10}
"""TCP keepalive settings that detect within a minute that the other machine is gone."""
LOST = "its executor or task ended"


def send(connection: socket.socket, *message: str | int) -> None:
    """Send the arguments over ``connection`` as one line of JSON, or raise `OSError`."""
    connection.sendall(json.dumps(message).encode() + b"\n")


@dataclass(eq=False)
class TaskReport:
    """What one task has reported.

    Attributes:
        token: The token with which the task identifies itself to the launcher.
        status: Its peer's status.
        output: The end of its peer's output.
    """

    token: str = field(default_factory=lambda: secrets.token_hex(16), repr=False)
    status: PeerStatus = PeerStatus("pending")  # noqa: RUF009 (immutable)
    output: str = ""

    def end(self, code: int | None = None, detail: str = LOST) -> None:
        """Record that the peer has exited, unless that is already known."""
        if self.status.state != "exited":
            self.status = PeerStatus("exited", detail, code, self.status.host)


@dataclass(eq=False)
class _Connection:
    socket: socket.socket
    report: TaskReport | None = None
    partial: bytes = b""


class ReportServer:
    """Receives the tasks' reports whenever `poll` is called. Never blocks.

    Args:
        host: The address to listen on, with any free port.

    Attributes:
        port: The port on which the server listens.

    Raises:
        OSError: The address cannot be bound.
    """

    def __init__(self, host: str) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, 0), family=family, backlog=1024)
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self._reports: dict[str, TaskReport] = {}
        self._connections: list[_Connection] = []

    def expect(self) -> TaskReport:
        """Register and return an empty `TaskReport` for a task that is about to be submitted.

        The report is updated as the task's messages arrive.
        """
        report = TaskReport()
        self._reports[report.token] = report
        return report

    def poll(self) -> None:
        """Update the reports with what has arrived."""
        with contextlib.suppress(OSError):  # nobody else is waiting
            for _ in range(MAX_STRANGERS):
                accepted, _ = self._listener.accept()
                self._connections.append(_Connection(accepted))
                accepted.setblocking(False)
                keep_alive(accepted, **KEEPALIVE)
        for connection in list(self._connections):
            try:
                self._read(connection)
            except BlockingIOError:
                continue
            except OSError, ValueError, RecursionError:
                self._close(connection)
        for connection in [one for one in self._connections if not one.report][:-MAX_STRANGERS]:
            self._close(connection)
        self._reports = {
            token: one for token, one in self._reports.items() if one.status.state != "exited"
        }

    def close(self) -> None:
        """Close all connections, which stops the peers. Idempotent."""
        self._listener.close()
        for connection in list(self._connections):
            self._close(connection)

    def _read(self, connection: _Connection) -> None:
        for _ in range(MAX_READS):
            if connection.report is not None and connection.report.status.state == "exited":
                raise ConnectionError
            received = connection.socket.recv(MAX_LINE_BYTES)
            *lines, connection.partial = (connection.partial + received).split(b"\n")
            for line in lines:
                self._handle(connection, json.loads(line))
            if not received or len(connection.partial) > MAX_LINE_BYTES:
                raise ConnectionError

    def _handle(self, connection: _Connection, message: object) -> None:
        match connection.report, message:
            case None, ["hello", str(token), str(host)] if token in self._reports:
                expected = self._reports[token]
                if expected.status.state != "pending":  # Spark retries a task that it has lost
                    expected.end()
                    raise ConnectionError
                connection.report = expected
                expected.status = PeerStatus("running", host=host)
                connection.socket.send(b"\n")
            case TaskReport() as report, ["output", str(text)]:
                report.output = (report.output + text)[-MAX_LOG_BYTES:]
            case TaskReport() as report, ["exit", int(code)]:
                report.end(code, "")
            case _:
                raise ValueError("unexpected message")

    def _close(self, connection: _Connection) -> None:
        self._connections.remove(connection)
        connection.socket.close()
        if connection.report is not None:
            connection.report.end()
