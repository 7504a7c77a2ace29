"""Runs the agent on a host through the system's ``ssh``, and exchanges messages with it.

The remote command is only ``sh``, which every login shell can parse. Everything else goes through the
standard input: a shell script that finds Python, then the agent's source, and then the messages. No
argument list on either machine can therefore contain the secret. A reader may consume more input than
it needs, so each of these stages is sent only when its reader has announced itself.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import selectors
import shlex
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from paramserver import operating_system
from paramserver.base import PauseAwareClock, echo, format_bytes
from paramserver.config import SshConfig
from paramserver.errors import NotReady, TryAgain
from paramserver.launch import KILL_TIMEOUT, LOCALHOST, POLL_INTERVAL, Packages
from paramserver.remote.ssh import agent, cache, daemonize, installer, probes
from paramserver.remote.ssh.failures import last_line, login_error
from paramserver.remote.ssh.options import ssh_options, temporary_forwarding
from paramserver.remote.ssh.wheel import own_wheel, pack, package_files
from paramserver_kernels import operating_system as kernels_operating_system

Message = dict[str, Any]

LOGIN_TIMEOUT = 60.0
"""Seconds within which the agent must start, besides the time that ``ssh`` may take to connect."""
DOWNLOAD_TIMEOUT = 1800
"""Seconds for which a login waits for uv to download a Python."""
MIN_SILENCE = 10.0
"""The shortest silence, in seconds, after which either side gives up the connection."""
PROGRESS_INTERVAL = 10.0
"""Seconds between the lines about a host's installation."""
ACTION_TIMEOUT = 600.0
"""Seconds within which an agent that sends heartbeats must have killed and deleted a run."""
PIECE_BYTES = 256 << 10
"""The most bytes of a wheel or an sdist that one message carries."""
MAX_LINE_BYTES = 1 << 20
MAX_ERROR_CHARS = 8192
OWN_PYTHON = f"3.{sys.version_info.minor}"
"""The version of Python that hosts prefer, because this machine's packages exist for it."""
OTHER_PYTHONS = "python3 python3.15 python3.14"
"""The executables to try, in order, on a host that lacks `OWN_PYTHON`."""
AGENT_MODULES = (
    kernels_operating_system,
    operating_system,
    daemonize,
    probes,
    cache,
    installer,
    agent,
)
"""The modules whose source a host executes, in this order. Each may import only those before it."""

_LOADER = f"""
import json, sys, types
version = sys.version_info[:3]
print('\\n{agent.PREFIX}{{"kind": "loading", "python": "%d.%d.%d"}}' % version, flush=True)
message = json.loads(sys.stdin.buffer.readline())
for name, source in message["modules"].items():
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
module.Agent().serve(message["timeout"])
"""
_FIND_PYTHON = f"""
uv=$(command -v uv || command -v ~/.local/bin/uv)
found() {{ "$uv" python find --system --no-project "$1" </dev/null 2>/dev/null; }}
load python{OWN_PYTHON}
load "$(found {OWN_PYTHON})"
for python in {OTHER_PYTHONS}; do load "$python"; done
if [ -n "$uv" ]; then
  load "$(found '>=3.14')"
  UV_PYTHON_INSTALL_BIN=0 "$uv" python install {OWN_PYTHON} </dev/null >&2 &
  waited=0
  while kill -0 $! 2>/dev/null; do
    printf '\\n%s\\n' '{agent.PREFIX}{{"kind": "downloading"}}'
    [ $((waited += 1)) -lt {DOWNLOAD_TIMEOUT} ] || kill $!
    sleep 1
  done
  load "$(found '>=3.14')"
  echo 'it has no Python 3.14 or newer, and `uv python install` fails there' >&2; exit 3
fi
"""


def login_script(python: str | None) -> str:
    """Return the shell script that starts Python on an SSH host, ready to receive the agent's code.

    The script uses the interpreter ``python`` if given. Otherwise it looks for `OWN_PYTHON`, and then
    for any other, each on the host's PATH and with its uv. If there is none, uv downloads one.
    """
    if python is None:
        search = _FIND_PYTHON
        error = "it has no Python 3.14 or newer: install one or uv there, or set launch.ssh.python"
    else:
        in_home = python.startswith("~/")
        search = "load " + ("~/" + shlex.quote(python[2:]) if in_home else shlex.quote(python))
        error = f"it has no Python 3.14 or newer at {python} (launch.ssh.python)"
    # The braces make the shell read all of this before it executes any.
    return f"""{{
load() {{
  "$1" -P -S -c 'import sys; sys.exit(sys.version_info < (3, 14))' </dev/null >/dev/null 2>&1 &&
    exec "$1" -P -c {shlex.quote(_LOADER)}
}}
{search}
printf '\\n%s\\n' {shlex.quote(error)} >&2; exit 3
}}
"""


@contextlib.contextmanager
def log_in(
    host: str, config: SshConfig, timeout: float, stop: threading.Event, forward: Sequence[str] = ()
) -> Iterator[AgentConnection]:
    """Start the agent on a host, and yield the connection. On exit, the agent ends its processes.

    Args:
        host: A destination of ``ssh``, or `LOCALHOST`, which needs no login and uses this Python.
        config: The settings.
        timeout: The seconds of silence after which both sides give up the connection.
        stop: Another thread may set this to make the connection's methods raise `TryAgain`.
        forward: The options with which ``ssh`` forwards a port, if any.

    Raises:
        TryAgain: The host does not answer.
        NotReady: The host cannot be used until the user acts.
    """
    timeout = max(timeout, MIN_SILENCE)
    command = ["sh"]
    connecting = 0
    if host != LOCALHOST:
        options, connecting = ssh_options(host, config.options, timeout)
        command = ["ssh", *options, *forward, "--", host, "sh"]
    try:
        pipe = subprocess.PIPE
        # Ctrl-C must not reach ssh, because the run still needs its peers to stop gracefully.
        process = subprocess.Popen(
            command, bufsize=0, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
        )
    except OSError as error:
        raise NotReady(f"cannot run {command[0]} on this machine: {error.strerror}") from error
    with (
        temporary_forwarding(host, config.options, forward if host != LOCALHOST else ()),
        process,
        contextlib.closing(AgentConnection(host, process, stop)) as connection,
    ):
        python = sys.executable if host == LOCALHOST else config.python
        connection.start_agent(python, timeout, connecting)
        yield connection


class AgentConnection:
    """The driver's SSH connection to the `Agent` on one host.

    Only one thread may use it, and that thread must keep calling `receive`. The methods raise the same
    errors as `log_in`. The error messages refer to the host as "it", so the caller must add its name.

    Attributes:
        noise: The first line that the host's shell profile has printed, or "".
        errors: The end of the error output of ``ssh``.
        silence: The seconds since the host was last heard.
    """

    def __init__(self, host: str, process: subprocess.Popen[bytes], stop: threading.Event) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        self._host = host
        self._process = process
        self._stop = stop
        self._stdin = process.stdin
        self._stdout = process.stdout
        self._stderr = process.stderr
        for pipe in (self._stdin, self._stdout, self._stderr):
            os.set_blocking(pipe.fileno(), False)
        self._unsent = bytearray()
        self._partial_line = b""
        self._received: deque[Message] = deque()
        self._clock = PauseAwareClock(time.monotonic(), MIN_SILENCE)
        self._heard_at = self._heartbeat_at = self._clock.read(time.monotonic())
        self._timeout = LOGIN_TIMEOUT
        self._has_agent = False
        self._python_version = ""
        self.noise = ""
        self.errors = ""
        self.silence = 0.0

    def start_agent(self, python: str | None, timeout: float, connecting: float) -> None:
        """Send the agent's source code to the host, and wait until the agent runs; see `log_in`.

        ``connecting`` is the number of seconds that ``ssh`` may take to connect.
        """
        self._timeout += connecting
        self._unsent += login_script(python).encode()
        message = self.wait_for("loading", "downloading")
        if message["kind"] == "downloading":
            echo(f"{self._host}: installing Python with uv")
            message = self.wait_for("loading")
        self._python_version = message["python"]
        names = [module.__name__ for module in AGENT_MODULES]
        files = own_wheel().files
        modules = {name: files[name.replace(".", "/") + ".py"].decode() for name in names}
        self.send("load", modules=modules, timeout=timeout)
        self.wait_for("heartbeat")
        self._has_agent = True
        self._timeout = timeout

    def send(self, kind: str, **values: object) -> None:
        """Queue a message for the agent.

        It is transmitted during the following calls of `receive`.
        """
        self._unsent += json.dumps({"kind": kind, **values}).encode() + b"\n"

    def receive(self) -> Message | None:
        """Return the next message, or None if none is complete within `POLL_INTERVAL`."""
        if self._stop.is_set():
            raise TryAgain("the run has ended")
        if not self._received:
            self._transfer()
        now = self._clock.read(time.monotonic())
        if self._has_agent and now >= self._heartbeat_at and not self._unsent:
            self._heartbeat_at = now + agent.HEARTBEAT_INTERVAL
            self.send("heartbeat")
        if self._received:
            self._heard_at = now
        self.silence = now - self._heard_at
        if self.silence > self._timeout:
            hint = "" if self._has_agent else ", perhaps because its shell profile reads input"
            raise TryAgain(f"no answer for {self._timeout:g} s{hint}")
        message = self._received.popleft() if self._received else None
        if message is not None and message["kind"] == "failed":
            raise NotReady(message["reason"])
        return message

    def wait_for(self, *kinds: str) -> Message:
        """Wait for the agent's next message of one of ``kinds``, discarding any other messages."""
        while True:
            message = self.receive()
            if message is not None and message["kind"] in kinds:
                return message

    def _transfer(self) -> None:
        """Write and read whatever the pipes allow within `POLL_INTERVAL`."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._stdout, selectors.EVENT_READ)
            selector.register(self._stderr, selectors.EVENT_READ)
            if self._unsent:
                selector.register(self._stdin, selectors.EVENT_WRITE)
            selector.select(POLL_INTERVAL)
        with contextlib.suppress(BrokenPipeError):  # the exit code says why
            del self._unsent[: self._stdin.write(self._unsent) or 0]
        code = self._process.poll()  # first, so that all output of an exited process is read below
        errors = self._stderr.read(MAX_LINE_BYTES) or b""
        self.errors = (self.errors + errors.decode(errors="replace"))[-MAX_ERROR_CHARS:]
        if output := self._stdout.read(MAX_LINE_BYTES):
            *lines, rest = (self._partial_line + output).split(b"\n")
            self._partial_line = rest[:MAX_LINE_BYTES]
            for line in lines:
                self._parse(line.decode(errors="replace"))
        elif code is not None:
            if self._has_agent:
                raise TryAgain("the connection was closed")
            raise login_error(self._host, code, self.errors.strip() or self.noise)

    def _parse(self, line: str) -> None:
        if not line.startswith(agent.PREFIX):
            self.noise = self.noise or last_line(line)
            return
        try:
            self._received.append(json.loads(line.removeprefix(agent.PREFIX)))
        except ValueError:
            raise TryAgain("another program on it has written into the connection") from None

    def prepare(
        self, packages: Packages, config: SshConfig, report: Callable[[str], None]
    ) -> dict[str, str | None]:
        """Install paramserver and ``packages`` on the host, passing lines of progress to ``report``.

        If ``config.python`` names an existing Python, the packages are only looked up there.

        Returns:
            The host's versions of ``packages.versions``; see `installer.installed_versions`.
        """
        self.send(
            "prepare",
            wheel=packages.wheel or own_wheel().hash,
            spec=None if config.python else _environment_spec(packages, self._python_version),
            names=list(packages.versions),
            metadata=dict(packages.metadata),
            cache_size=config.cache_size,
        )
        started = reported_at = time.monotonic()
        progress = ""
        pieces: Iterator[Message] = iter(())
        while (now := time.monotonic()) < started + config.install_timeout:
            if len(self._unsent) < PIECE_BYTES and (piece := next(pieces, None)):
                self.send("archive", **piece)
            match self.receive():
                case {"kind": "prepared", "installed": installed}:
                    return dict(installed)
                case {"kind": "missing", "package": package}:
                    pieces = _read_pieces(package, packages, report)
                case {"kind": "progress", "text": text} if not progress:
                    report(text)
                    progress = text
                case {"kind": "progress", "text": text}:
                    # Alone, a line such as "Successfully installed pip" reads like the end.
                    progress = f"still installing: {text[:80]}"
            if now >= reported_at + PROGRESS_INTERVAL:
                reported_at = now
                doing = progress or "waiting for the transfer, or for another run's installation"
                report(f"{doing} ({now - started:.0f} s so far)")
        raise NotReady(
            f"the installation took over {config.install_timeout:g} s (launch.ssh.install_timeout)"
        )

    def act_on_run(
        self, submission: str, action: daemonize.RunAction, timeout: float = 0.0
    ) -> bool:
        """Call `daemonize.act_on_run` on the host, and return its result."""
        self.send("act", submission=submission, host=self._host, action=action, timeout=timeout)
        deadline = time.monotonic() + timeout + ACTION_TIMEOUT
        while time.monotonic() < deadline:
            match self.receive():
                case {"kind": "acted", "is_running": is_running}:
                    return bool(is_running)
        raise TryAgain(f"it has not ended the run within {timeout + ACTION_TIMEOUT:g} s")

    def is_direct(self, address: str, *, advertised: bool) -> bool:
        """Return True if the host and this machine can connect to arbitrary ports of each other.

        Args:
            address: This machine's address as the host sees it.
            advertised: Whether the user has set that address. Only then may it be a NAT's.
        """
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            with socket.create_server(("" if advertised else address, 0), family=family) as server:
                self.send("probe", host=address, port=server.getsockname()[1])
                listener = self.wait_for("probed")["listener"]
            if listener is not None:
                socket.create_connection(tuple(listener), probes.PROBE_TIMEOUT).close()
        except OSError:
            return False
        return listener is not None

    def close(self) -> None:
        """Let the agent end its processes, and kill ``ssh`` if that takes too long."""
        self._stdin.close()
        is_alive = self._has_agent and self.silence < agent.STOP_TIMEOUT
        try:
            self._process.wait(agent.STOP_TIMEOUT + 2 * KILL_TIMEOUT if is_alive else 0)
        except subprocess.TimeoutExpired:
            operating_system.kill_group(self._process.pid)


def _environment_spec(packages: Packages, python: str) -> installer.EnvironmentSpec:
    """Return the environment for a host whose agent runs on the version ``python``."""
    pythons = []
    supported = SpecifierSet(packages.python) & ">=3.14"
    if python not in supported:
        # The versions of the packages are most likely to exist for the user's own Python.
        pythons = [str(supported & f"=={OWN_PYTHON}.*"), str(supported)]
    pins = {f"{name}=={version}" for name, version in packages.versions.items()}
    pins -= {*packages.requirements, *packages.constraints}  # these are binding anyway
    restricted = {
        canonicalize_name(Requirement(line.partition(" --hash")[0]).name)
        for lines in packages.restricted
        for line in lines
        if not line.startswith("-")
    }
    restricted_pins = {pin for pin in pins if pin.partition("==")[0] in restricted}
    return installer.EnvironmentSpec(
        requirements=[*packages.options, *packages.requirements],
        constraints=list(packages.constraints),
        preferences=sorted(pins - restricted_pins),
        restricted=list(map(list, packages.restricted)),
        restricted_preferences=sorted(restricted_pins),
        archives=sorted(packages.archives),
        pythons=pythons,
    )


def _read_pieces(
    package: str, packages: Packages, report: Callable[[str], None]
) -> Iterator[Message]:
    """Yield the messages that carry "pip", "paramserver", or the archive with the hash ``package``.

    An archive is read as it is sent. To prepare a large one at once would take so long that the agent
    would give up the silent connection. The last message is withheld if the archive has changed.
    """
    if package == "pip" or (package == "paramserver" and packages.wheel in ("", own_wheel().hash)):
        files = package_files("pip") if package == "pip" else own_wheel().files
        if not files:
            raise NotReady("it has no installer: install uv or python3-venv there")
        content = pack(files)
        report(f"sending {package} ({format_bytes(len(content))})")
        yield {"content": base64.b64encode(content).decode()}
        yield {"content": "", "name": ""}
        return
    if package in packages.archives:
        path = Path(packages.archives[package])
        digest = hashlib.sha256()
        with contextlib.suppress(OSError), path.open("rb") as file:
            report(f"sending {path.name} ({format_bytes(path.stat().st_size)})")
            while content := file.read(PIECE_BYTES):
                digest.update(content)
                yield {"content": base64.b64encode(content).decode()}
        if digest.hexdigest() == package:
            yield {"content": "", "name": path.name}
            return
    raise NotReady(
        f"it lacks {packages.archives.get(package, package)}, which has changed on this machine "
        "since the run started: restore that, or stop the run and resume it"
    )
