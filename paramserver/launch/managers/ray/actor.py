"""The Ray actor that reserves a peer's resources, and runs the peer as its child process."""

from __future__ import annotations

import os
import signal
import socket
import tempfile
from pathlib import Path
from typing import Any


def define_actor() -> Any:
    """Define and return the class of the Ray actor that runs a peer.

    Ray ships a local class by value, so the actor also starts on a node where this package is missing
    or has another version, and can say so. It must refer to no global of this package.
    """
    import ray

    class PeerActor:
        """Runs one peer process at a time. Linux kills that process when the actor exits."""

        def __init__(self) -> None:
            self._child: Any = None
            # The log has no name, so that nothing remains when the actor is killed.
            self._log = tempfile.TemporaryFile()  # noqa: SIM115

        def start(self, command: str, bootstrap: bytes) -> tuple[str, str]:
            """Start a process, and return the node's ID and host name."""
            if self._child is not None:
                self._child.close_lifeline()
            self._child = None
            self._log.truncate(0)
            self._log.seek(0)
            # Ray blocks SIGINT in its workers, and a child would inherit that.
            blocked = signal.pthread_sigmask(signal.SIG_SETMASK, ())
            try:
                from paramserver.launch.children import Child, gpu_environment
                from paramserver.launch.launcher import PeerCommand

                os.environ.update(gpu_environment(ray.get_gpu_ids()))
                self._child = Child(
                    PeerCommand.decode(command), Path(f"/dev/fd/{self._log.fileno()}")
                )
                self._child.send_bootstrap(bootstrap)
            except Exception as error:
                os.pwrite(self._log.fileno(), f"{type(error).__name__}: {error}\n".encode(), 0)
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            return ray.get_runtime_context().get_node_id(), socket.gethostname()

        def status(self, offset: int, limit: int) -> tuple[int | None, bytes, int]:
            """Return the peer's exit code (None while it runs), its new output, and its log's size.

            The output is what follows byte ``offset`` of the log, limited to the last ``limit`` bytes.
            """
            code = self._child.process.poll() if self._child is not None else 3
            size = os.fstat(self._log.fileno()).st_size
            offset = max(offset, size - limit)
            return code, os.pread(self._log.fileno(), size - offset, offset), size

        def drain(self) -> None:
            """Ask the peer to hand over its work and exit."""
            if self._child is not None:
                self._child.process.terminate()

    return ray.remote(PeerActor)
