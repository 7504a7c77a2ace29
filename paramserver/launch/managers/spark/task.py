"""The Spark task that runs one peer, on an executor."""

from __future__ import annotations

import codecs
import contextlib
import json
import os
import select
import signal
import socket
import tempfile
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path

from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.children import POLL_INTERVAL, Child, gpu_environment, stop_children
from paramserver.launch.launcher import PeerCommand
from paramserver.launch.managers.spark.reports import KEEPALIVE, OUTPUT_BYTES, send
from paramserver.operating_system import keep_alive

LAUNCHER_TIMEOUT = 60.0
"""Seconds to wait for the launcher to accept the connection, or a line."""


def encode_request(
    command: PeerCommand, bootstrap: BootstrapInfo, host: str, port: int, token: str
) -> bytes:
    """Encode what a Spark task needs to run a peer, as the ``request`` of `run_in_foreground`.

    The task reports to the launcher at ``host`` and ``port``, and identifies itself with ``token``.
    """
    return json.dumps([command.encode(), bootstrap.encode().decode(), host, port, token]).encode()


def run_partition(requests: Iterable[bytes]) -> list[bytes]:
    """Run a peer inside a Spark task, on any GPU that Spark has assigned to the task.

    ``requests`` is the task's partition, whose only element describes the peer.
    """
    from pyspark import TaskContext

    (request,) = requests
    gpus = TaskContext.get().resources().get("gpu")
    run_in_foreground(request, gpus.addresses if gpus is not None else ())
    return []


def run_in_foreground(request: bytes, gpus: Collection[str]) -> None:
    """Run a peer until it exits or the launcher closes the connection. Needs the main thread.

    Raises:
        OSError: The launcher is unreachable, or the process cannot be created.
    """
    text, bootstrap, host, port, token = json.loads(request)
    command = PeerCommand.decode(text)
    command = replace(command, environment={**command.environment, **gpu_environment(gpus)})
    try:
        connection = socket.create_connection((host, port), LAUNCHER_TIMEOUT)
    except OSError as error:
        raise ConnectionError(
            f"an executor cannot reach the driver at {host}:{port} ({error}): check "
            "spark.driver.host, and allow all TCP ports between the driver and the executors"
        ) from None
    # The log has no name, so nothing remains of it when Spark kills this process.
    with connection, tempfile.TemporaryFile(buffering=0) as log, contextlib.ExitStack() as stack:
        keep_alive(connection, **KEEPALIVE)
        send(connection, "hello", token, socket.gethostname())
        if not connection.recv(1):  # this is a retry, and the launcher has replaced the request
            return
        child = Child(command, Path(f"/dev/fd/{log.fileno()}"))
        stack.callback(stop_children, [child])
        # Python workers get SIGHUP when their executor shuts down: let the peer drain.
        for number in (signal.SIGHUP, signal.SIGTERM):
            before = signal.signal(number, lambda *_: child.process.terminate())
            stack.callback(signal.signal, number, before)
        child.send_bootstrap(bootstrap.encode())
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        closed = select.poll()
        offset = 0
        closed.register(connection, select.POLLIN)
        with contextlib.suppress(OSError):  # the launcher is gone
            while not closed.poll(1000 * POLL_INTERVAL):
                code = child.process.poll()
                # On macOS, the child shares the file's position, so reading must not move it.
                while output := os.pread(log.fileno(), OUTPUT_BYTES, offset):
                    offset += len(output)
                    send(connection, "output", decoder.decode(output))
                if code is not None:
                    send(connection, "exit", code)
                    return
