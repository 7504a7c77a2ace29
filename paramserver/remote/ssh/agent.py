"""The program that the driver runs on a host. It installs packages, and starts a daemon.

The driver sends this module's source through the standard input of ``ssh``, together with the two
modules that it imports. Apart from those, it may import only the standard library.

A message is one line of JSON with a ``kind``. The agent's lines start with `PREFIX`, which tells them
from the output of a shell profile. Any request may also be answered with ``failed``.

    request   answers
    describe  described
    probe     probed
    reach     reached
    daemon    ``listening``, and ``exited`` when the daemon has
    act       acted
    prepare   any number of ``progress`` and ``missing``, and then ``prepared``
    archive   none; each is a piece of the reply to ``missing``, and the last one is empty

Both sides also send a ``heartbeat`` every second. The agent ends all its processes when its input
closes, as after SIGKILL of the driver, or stays silent, as on a cut link. Its main thread only reads,
so that nothing can keep it from noticing that. Each request has a thread of its own.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import platform
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import zipfile
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any, NoReturn

from paramserver.operating_system import allowed_cores, find_gpus, kill_group, kill_marked
from paramserver.remote.ssh.cache import SoftwareCache
from paramserver.remote.ssh.daemonize import (
    LOG_FILE,
    act_on_run,
    daemon_directory,
    kills_at_logout,
    start_daemon,
    watch_daemon,
)
from paramserver.remote.ssh.installer import (
    DISK_FULL,
    MAX_QUOTED,
    EnvironmentSpec,
    Installer,
    installation_error,
    installed_versions,
)
from paramserver.remote.ssh.probes import (
    PROBE_TIMEOUT,
    finds_token,
    offer_token,
    own_addresses,
)

PREFIX = "paramserver-agent "
HEARTBEAT_INTERVAL = 1.0
STOP_TIMEOUT = 5.0
"""Seconds within which a daemon that ends with its login should stop its peers, and exit."""
MAX_PROBES = 64
"""The most connections to other hosts that are tried at once."""
MAX_OUTPUT = 2000
"""The most characters that are reported from the output of a daemon that has failed."""
MARK_VARIABLE = "_PARAMSERVER_AGENT"
"""Marks an agent's descendants, so that it also finds those that have left their process group."""


class Agent:
    """The process on an SSH host that installs packages and starts a run's daemon.

    It exchanges messages with the driver over its standard input and output.
    """

    def __init__(self) -> None:
        self._python = sys.executable
        self._mark = os.urandom(8).hex()
        self._variables = {**os.environ, MARK_VARIABLE: self._mark}
        self._pieces: queue.SimpleQueue[dict[str, str]] = queue.SimpleQueue()
        self._resources = contextlib.ExitStack()  # held until the process exits
        self._cache_locks: list[int] = []  # which a daemon inherits
        self._processes: set[subprocess.Popen[bytes]] = set()
        self._sending = threading.Lock()
        self._spawning = threading.Lock()

    def serve(self, timeout: float) -> NoReturn:
        """Answer requests until the driver is gone or silent for ``timeout`` seconds, and then exit."""
        for number in (signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)
        threading.Thread(target=self._send_heartbeats).start()
        try:
            for request in _read_requests(timeout):
                if request["kind"] == "archive":  # threads would lose the order
                    self._pieces.put(request)
                elif request["kind"] != "heartbeat":
                    threading.Thread(target=self._answer, kwargs=request).start()
        finally:
            self._stop_processes()
            os._exit(0)  # the other threads may be blocked in writing to a dead connection

    def _send(self, kind: str, **values: object) -> None:
        line = f"\n{PREFIX}{json.dumps({'kind': kind, **values})}"
        with self._sending, contextlib.suppress(OSError):  # the main thread notices the loss too
            print(line, flush=True)

    def _send_heartbeats(self) -> None:
        while True:
            self._send("heartbeat")
            time.sleep(HEARTBEAT_INTERVAL)

    def _answer(self, kind: str, **arguments: Any) -> None:
        handlers: dict[str, Callable[..., None]] = {
            "describe": self._describe,
            "probe": self._probe,
            "reach": self._reach,
            "daemon": self._run_daemon,
            "act": lambda **request: self._send("acted", is_running=act_on_run(**request)),
            "prepare": self._prepare,
        }
        try:
            handlers[kind](**arguments)
        except Exception as error:
            reason = str(error) or repr(error)
            if isinstance(error, OSError) and error.errno in DISK_FULL:
                reason = f"its disk is full: free some space for {_cache_directory()}"
            self._send("failed", reason=reason)

    def _describe(self, token: str | None) -> None:
        """Describe this host. With a ``token``, also listen for the probes of the other hosts."""
        variable, gpus = find_gpus()
        addresses = own_addresses()
        self._send(
            "described",
            cores=len(allowed_cores()),
            gpu_variable=variable,
            gpus=gpus or [],
            client=os.environ.get("SSH_CONNECTION", "").partition(" ")[0],
            addresses=addresses,
            listening=offer_token(addresses, token) if token else [],
            kills_at_logout=kills_at_logout(),
        )

    def _reach(self, targets: list[tuple[str, int, str]]) -> None:
        """Report the ``targets`` at which this host finds the expected token; see `finds_token`."""
        with ThreadPoolExecutor(MAX_PROBES) as threads:
            found = threads.map(lambda target: finds_token(*target), targets)
        self._send("reached", targets=list(compress(targets, found)))

    def _run_daemon(self, run: str, host: str, job: str, outlives: bool) -> None:
        """Start a run's daemon unless it is running, and report its port and its exit."""
        directory = daemon_directory(run, host)
        variables = dict(self._variables)
        if outlives:
            del variables[MARK_VARIABLE]
        command = [self._python, "-P", "-m", "paramserver.remote.daemon"]
        process = start_daemon(directory, command, variables, job, self._cache_locks)
        if process is not None and not outlives:
            self._processes.add(process)
        for port in watch_daemon(directory):
            self._send("listening", port=port)
        code = process.wait() if process is not None else 0
        output = (directory / LOG_FILE).read_text(errors="replace") if code > 0 else ""
        self._send("exited", code=code, output=output[-MAX_OUTPUT:])

    def _probe(self, host: str, port: int) -> None:
        """Connect to the driver, and offer it a port with which to try the opposite direction."""
        try:
            with socket.create_connection((host, port), PROBE_TIMEOUT) as outgoing:
                address = outgoing.getsockname()[0]
                listener = socket.create_server((address, 0), family=outgoing.family)
        except OSError:
            self._send("probed", listener=None)
            return
        with listener, contextlib.suppress(OSError):
            self._send("probed", listener=listener.getsockname()[:2])
            listener.settimeout(10 * PROBE_TIMEOUT)
            listener.accept()[0].close()  # closing only the listener would reset the connection

    def _prepare(
        self,
        wheel: str,
        spec: EnvironmentSpec | None,
        names: list[str],
        metadata: dict[str, str],
        cache_size: int,
    ) -> None:
        """Provide the software with which the peers run.

        paramserver is unpacked beside the environment, not into it. An existing Python is therefore
        never changed, and a change to paramserver needs no new environment.

        Args:
            wheel: The hash of the driver's paramserver.
            spec: The virtual environment to build; None to use this Python as it is.
            names: The packages whose versions to report.
            metadata: Further files for Python's search path, by their relative paths.
            cache_size: The cache's limit in bytes.
        """
        cache = SoftwareCache(_cache_directory(), cache_size)
        self._resources.callback(cache.close)
        self._cache_locks = cache.locks
        environment = None
        try:
            unpacked = cache.use(f"wheel-{wheel}", lambda into, _: self._fetch("paramserver", into))
            search_path = str(unpacked)
            if metadata:
                entry = cache.use(f"metadata-{_key(metadata)}", partial(_write_files, metadata))
                search_path += f"{os.pathsep}{entry}"
            if spec is not None:
                # Hosts of different kinds may share a home directory.
                python = [sys.executable, sys.version, platform.machine(), platform.libc_ver()]
                install = partial(self._install, spec)
                environment = cache.use(f"environment-{_key([python, spec])}", install)
                self._python = str(environment / "bin/python")
        finally:
            cache.evict()
        for name, first in (("PYTHONPATH", search_path), ("PATH", Path(self._python).parent)):
            self._variables[name] = os.pathsep.join(filter(None, [str(first), os.getenv(name)]))
        self._send("prepared", installed=installed_versions(environment, names))

    def _fetch(self, package: str, directory: Path) -> None:
        """Receive a file into ``directory``. One that comes without a name is unpacked there."""
        self._send("missing", package=package)
        directory.mkdir(exist_ok=True)
        received = directory / ".received"
        with received.open("wb") as file:
            while (piece := self._pieces.get())["content"]:
                file.write(base64.b64decode(piece["content"]))
        if piece["name"]:
            received.rename(directory / piece["name"])
        else:
            with zipfile.ZipFile(received) as archive:
                archive.extractall(directory)
            received.unlink()

    def _install(self, spec: EnvironmentSpec, directory: Path, lock: int) -> None:
        installer = Installer(directory, partial(self._run_installer, lock=lock), self._fetch)
        installer.install(spec, lambda text: self._send("progress", text=text))

    def _run_installer(self, command: Sequence[str], scratch: Path, lock: int) -> None:
        variables = {"TMPDIR": str(scratch), "PYTHONPATH": "", "PYTHONSAFEPATH": "1"}
        lines: deque[str] = deque(maxlen=200)
        with self._spawning:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=[lock],
                start_new_session=True,
                env={**self._variables, **variables},
            )
            self._processes.add(process)
        with process:
            assert process.stdout is not None
            for line in process.stdout:
                if text := line.decode(errors="replace").strip()[:MAX_QUOTED]:
                    lines.append(text)
                    self._send("progress", text=text)
        self._processes.discard(process)
        if process.returncode != 0:
            raise installation_error(lines or [f"exit code {process.returncode}"])

    def _stop_processes(self) -> None:
        self._spawning.acquire()  # never released, so that no further process starts
        for process in list(self._processes):
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(STOP_TIMEOUT)
            kill_group(process.pid)
        kill_marked(MARK_VARIABLE, self._mark)


def _read_requests(timeout: float) -> Iterator[dict[str, Any]]:
    """Yield the driver's messages until the input closes, or is silent for ``timeout`` seconds."""
    pending = bytearray()
    while select.select([0], [], [], timeout)[0]:
        chunk = os.read(0, 1 << 20)
        if not chunk:
            break
        pending += chunk
        if b"\n" in chunk:  # to split after every read would take quadratic time for a long line
            *lines, pending = pending.split(b"\n")
            yield from map(json.loads, lines)


def _cache_directory() -> Path:
    configured = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (configured if configured.is_absolute() else Path.home() / ".cache") / "paramserver/ssh"


def _key(content: object) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:20]


def _write_files(files: Mapping[str, str], directory: Path, _lock: int) -> None:
    for path, text in files.items():
        (directory / path).parent.mkdir(exist_ok=True)
        (directory / path).write_text(text, "utf-8")
