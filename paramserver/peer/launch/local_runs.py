"""Lets commands such as ``paramserver runs checkpoint`` discover the same user's local runs.

A local run's random secret is never written to disk. It lives in a memfd of the launcher and
disappears with that process. Commands read it through Linux's /proc, which only the same user and
root may do. A file in the user's state directory points to the process.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from paramserver.base import write_atomic
from paramserver.errors import NotReady, UserError
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory

MEMFD_NAME = "paramserver-run"
"""Name of the memfd, as shown in /proc."""


@dataclass(frozen=True, slots=True)
class LocalRun:
    """A local run's name, and its cluster's name, address and secret (hex)."""

    run: str
    cluster: str
    address: str
    secret: str


@dataclass(frozen=True, slots=True)
class LauncherRef:
    """The location of a `LocalRun`, given by the launcher's host, process ID and memfd descriptor."""

    host: str
    pid: int
    memfd: int

    def read(self) -> LocalRun:
        """Read the run from the launcher's memfd.

        Raises:
            PermissionError: The launcher belongs to another user.
            OSError, ValueError, TypeError: The launcher exited.
        """
        path = Path(f"/proc/{self.pid}/fd/{self.memfd}")
        if not str(path.readlink()).startswith(f"/memfd:{MEMFD_NAME}"):
            raise ValueError(f"process {self.pid} is not a launcher")
        return LocalRun(**json.loads(path.read_bytes()))


@contextlib.contextmanager
def register_local_run(run: str, cluster: str, address: str, secret: bytes) -> Iterator[None]:
    """Make a local run discoverable by `find_local_run` while the context is open.

    Best effort: if the state file cannot be written, the run continues unregistered.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, NoWritableDirectory, NotReady):
            memfd = os.memfd_create(MEMFD_NAME)
            stack.callback(os.close, memfd)
            info = LocalRun(run, cluster, address, secret.hex())
            os.write(memfd, json.dumps(asdict(info)).encode())
            path = _state_dir() / f"{run}-{os.getpid()}.json"
            launcher = LauncherRef(socket.gethostname(), os.getpid(), memfd)
            write_atomic(path, json.dumps(asdict(launcher)).encode())
            stack.callback(_remove, path)
        yield


def find_local_run(name: str | None) -> LocalRun:
    """Return the local run called ``name``, or the only one if None. Deletes stale state files.

    Raises:
        NotReady: No run matches.
        UserError: Several runs match.
    """
    found: list[LocalRun] = []
    with contextlib.suppress(OSError, NoWritableDirectory):
        for path in _state_dir().glob("*.json"):
            try:
                launcher = LauncherRef(**json.loads(path.read_text()))
                if launcher.host == socket.gethostname():  # the home directory may be shared
                    found.append(launcher.read())
            except PermissionError:
                continue
            except (OSError, ValueError, TypeError):
                _remove(path)
    names = ", ".join(sorted(info.run for info in found))
    matches = [info for info in found if name in (None, info.run)]
    if len(matches) > 1:
        raise UserError(
            f"several local runs are in progress; name one as RUN or with --run: {names}"
        )
    if not matches:
        missing = f"no local run {name} in progress" if name else "no local run in progress"
        others = f" (available: {names})" if found else ""
        raise NotReady(f"{missing}{others}: use --join or --zookeeper to reach another cluster")
    return matches[0]


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _state_dir() -> Path:
    return user_directory("state", "runs")
