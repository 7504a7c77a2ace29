"""Keeps the user's command logged in to one host, and a daemon running there."""

from __future__ import annotations

import contextlib
import secrets
import socket
import threading
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import replace

from paramserver.base import echo, local_address
from paramserver.config import SshConfig
from paramserver.errors import NotReady, TryAgain
from paramserver.launch import LOCALHOST, LOOPBACK, Packages, SurveyedHost, describe_exit
from paramserver.remote.daemon.job import PORT_TAKEN, DaemonJob, DaemonSettings, Job, Relays
from paramserver.remote.ssh.connection import AgentConnection, log_in
from paramserver.remote.ssh.failures import last_line
from paramserver.remote.ssh.survey import describe_host, prepare_host

SILENCE_TIMEOUT = 20.0
"""Seconds of silence after which a login is replaced. That costs the run nothing."""
START_TIMEOUT = 300.0
"""Seconds within which a daemon must listen. Its first imports may be slow on a network disk."""
RESTART_DELAY = 1.0
RETRY_INTERVAL = 7.0
"""Seconds between logins to a host that is down. ``ufw limit`` bans six connections in 30 s."""
TUNNEL_PORTS = range(16_384, 32_768)
"""The ports for a host's end of a tunnel, which are below those that systems assign by themselves.

``ssh`` could let the server choose, but does not report that choice on a shared connection.
"""


class HostLogin(ABC):
    """A thread that logs in to a host, and starts the run's daemon there if necessary.

    It does that again whenever the connection is lost or the daemon exits. The constructor starts the
    thread, so a subclass calls it last.

    Args:
        host: The host, as it was surveyed.
        submission: Names the daemon's directory.
        config: How to log in.
        packages: What the host must install.

    Attributes:
        host: The host, as it has last described itself.
        address: The local address that leads to the daemon, while there is one.
        error: Why the latest attempt has failed, until another succeeds.
        is_first: True until the first attempt has succeeded or failed.
        restarts: Set this to False before the daemon is told to exit.
    """

    def __init__(
        self, host: SurveyedHost, submission: str, config: SshConfig, packages: Packages
    ) -> None:
        self.host = host
        self.address: str | None = None
        self.error: NotReady | TryAgain | None = None
        self.is_first = True
        self.restarts = True
        self._submission = submission
        self._config = config
        self._packages = packages
        self._source = ""  # this machine's address in the latest login
        self._stop = threading.Event()
        self._thread = ThreadPoolExecutor(1, "ssh")
        self._serving = self._thread.submit(copy_context().run, self._serve)

    @property
    def has_ended(self) -> bool:
        """True if the thread has stopped trying to log in. An unexpected error of it is raised here."""
        if not self._serving.done():
            return False
        self._serving.result()
        return True

    def close(self) -> None:
        """Log out. This method blocks."""
        self._stop.set()
        self._thread.shutdown()

    def _serve(self) -> None:
        while not self._stop.is_set():
            delay = RESTART_DELAY
            try:
                self._serve_login()
            except (NotReady, TryAgain) as error:
                if self.address is None:
                    delay = RETRY_INTERVAL
                self._record_failure(error)
            self.address = None
            if not self.restarts or isinstance(self.error, NotReady):
                return
            self._stop.wait(delay)

    def _record_failure(self, error: NotReady | TryAgain) -> None:
        is_news = isinstance(error, NotReady) or (self.error is None and self.host.is_ready)
        if is_news and self.restarts and not self._stop.is_set():
            echo(f"warning: no connection to {self.host.name}: {error}")
        self.error = error
        self.is_first = False

    @abstractmethod
    def _serve_login(self) -> None:
        """Log in, start the daemon, and return once it has exited."""

    def _prepare(self, connection: AgentConnection) -> None:
        """Install the run's software unless the host has it, and update `host`."""
        name = self.host.name
        # The survey has already warned about a host that was ready then.
        prepare_host(name, connection, self._config, self._packages, warn=not self.host.is_ready)
        connection.send("describe", token=None)
        described = connection.wait_for("described")
        host = describe_host(name, described)
        if self.host.is_ready and self.host.address in (None, *described["addresses"]):
            host = replace(host, address=self.host.address)  # which the other hosts have tested
        self.host = host
        self._source = described["client"]

    def _start_daemon(self, connection: AgentConnection, job: Job, *, outlives: bool) -> None:
        name = self.host.name
        document = job.model_dump_json()
        connection.send("daemon", run=self._submission, host=name, job=document, outlives=outlives)

    def _record_success(self, entrance: str | None = None) -> None:
        if self.error is not None:
            echo(f"{self.host.name}: connected")
        self.address = entrance
        self.error = None
        self.is_first = False

    def _check_exit(self, code: int, output: str) -> None:
        if code:
            reason = last_line(output) or describe_exit(code)
            raise TryAgain(f"the run's daemon has failed there: {reason}")


class DaemonLogin(HostLogin):
    """The login for a run that lives on its hosts. It forwards the daemon's port with ``ssh -L``.

    Only the daemon on the user's own machine ends with its login. That one reaches the driver's host
    through ``relays``.
    """

    def __init__(
        self,
        host: SurveyedHost,
        settings: DaemonSettings,
        config: SshConfig,
        packages: Packages,
        relays: Relays,
    ) -> None:
        self._settings = settings
        self._relays = relays if host.name == LOCALHOST else None
        self._port = settings.port
        self._heard_at = 0.0  # by the time of day, which goes on while this machine sleeps
        self._deletes = False
        self._has_deleted = False
        super().__init__(host, settings.submission, config, packages)

    @property
    def is_down(self) -> bool:
        """True if the host has probably failed, as opposed to this machine's own connection.

        That is assumed if there is no route to a host that has answered recently, although this machine
        still has the same address.
        """
        recently = 2 * (self._settings.cluster.recovery_timeout + SILENCE_TIMEOUT)
        has_no_route = self.error is not None and self.error.detail.get("no_route")
        if has_no_route and self.host.address and time.time() - self._heard_at < recently:
            with contextlib.suppress(OSError):
                return local_address(self.host.address) == self._source
        return False

    def delete_run(self) -> bool:
        """Delete the run from the host if this login is open, and return True if that was done.

        This method blocks, and ends the login.
        """
        self.restarts = False
        self._deletes = True
        if self.address is None:
            self._stop.set()
        self._thread.shutdown()
        return self._has_deleted

    def _serve_login(self) -> None:
        """Log in, and return once the daemon has exited, or has turned out to need another port."""
        name = self.host.name
        target = f"{LOOPBACK}:{self._port}"
        entrance = target if name == LOCALHOST else _free_address()
        forward = ["-L", f"{entrance}:{target}"]
        with log_in(name, self._config, SILENCE_TIMEOUT, self._stop, forward) as connection:
            self._prepare(connection)
            job = DaemonJob(
                settings=self._settings, host=self.host, port=self._port, relays=self._relays
            )
            self._start_daemon(connection, job, outlives=name != LOCALHOST)
            deadline = time.monotonic() + START_TIMEOUT
            while self.address is not None or time.monotonic() < deadline:
                if self._deletes:
                    connection.act_on_run(self._settings.submission, "delete")
                    self._has_deleted = True
                    return
                match connection.receive():
                    case {"kind": "heartbeat"}:
                        self._heard_at = time.time()
                    case {"kind": "listening", "port": port} if port != self._port:
                        self._port = port
                        return
                    case {"kind": "listening"}:
                        self._record_success(entrance)
                    case {"kind": "exited", "code": code} if code == PORT_TAKEN:
                        self._port = choose_port()
                        return
                    case {"kind": "exited", "code": code, "output": output}:
                        self._check_exit(code, output)
                        return
                _check_forwarding(connection, entrance)
        raise TryAgain(f"the run's daemon has not started there within {START_TIMEOUT:g} s")


def choose_port() -> int:
    """Return a port that is probably free on every host."""
    return secrets.choice(TUNNEL_PORTS)


def _free_address() -> str:
    with socket.create_server((LOOPBACK, 0)) as listener:
        return f"{LOOPBACK}:{listener.getsockname()[1]}"


def _check_forwarding(connection: AgentConnection, entrance: str) -> None:
    """Raise an error if ``ssh`` has said that it does not forward the port of ``entrance``."""
    if "administratively prohibited" in connection.errors:
        raise NotReady(
            "its SSH server refuses `ssh -L`: set AllowTcpForwarding there, or add --driver localhost"
        )
    if f"cannot listen to port: {entrance.rpartition(':')[2]}" in connection.errors:
        raise TryAgain(f"another program on this machine has just taken {entrance}")
