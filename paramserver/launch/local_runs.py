"""The local runs of a user, which commands of the same user find.

A local run's secret is random, and no file on disk has it. It stays in an anonymous file in the
launcher's memory, which goes with the launcher, however that ends. Commands such as ``paramserver
checkpoint`` read it there, through Linux's /proc: the system lets the same user and root do so. A file
in the user's state folder says which process to ask.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from paramserver.errors import NotReady, UserError
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory

MEMFD_NAME = "paramserver-run"
"""The name of the anonymous file, which /proc shows."""


@dataclass(frozen=True, slots=True)
class LocalRun:
    """A local run: its name, and the name, address and secret (hex) of its cluster."""

    run: str
    cluster: str
    address: str
    secret: str


@dataclass(frozen=True, slots=True)
class LauncherRef:
    """The place of a `LocalRun`: the launcher's host and process, and its file descriptor there."""

    host: str
    pid: int
    memfd: int

    def read(self) -> LocalRun:
        """Read the run from its launcher's memory.

        Raises:
            PermissionError: the launcher is another user's.
            OSError, ValueError, TypeError: it has ended.
        """
        place = Path(f"/proc/{self.pid}/fd/{self.memfd}")
        if not str(place.readlink()).startswith(f"/memfd:{MEMFD_NAME}"):
            raise ValueError(f"process {self.pid} is no launcher")
        return LocalRun(**json.loads(place.read_bytes()))


@contextlib.contextmanager
def register_local_run(run: str, cluster: str, address: str, secret: bytes) -> Iterator[None]:
    """Let `find_local_run` find a local run while the context is open.

    If the file cannot be written, the run goes on without it.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, NoWritableDirectory):
            memfd = os.memfd_create(MEMFD_NAME)
            stack.callback(os.close, memfd)
            here = LocalRun(run, cluster, address, secret.hex())
            os.write(memfd, json.dumps(asdict(here)).encode())
            path = _state_dir() / f"{run}-{os.getpid()}.json"
            part = path.with_suffix(".part")
            part.write_text(
                json.dumps(asdict(LauncherRef(socket.gethostname(), os.getpid(), memfd)))
            )
            part.rename(path)
            stack.callback(_remove, path)
        yield


def find_local_run(name: str | None) -> LocalRun:
    """Return the local run of this name, or the only one; delete the files of runs that have ended.

    Raises:
        NotReady: there is none.
        UserError: there are several, and no name.
    """
    found: list[LocalRun] = []
    with contextlib.suppress(OSError, NoWritableDirectory):
        for path in _state_dir().glob("*.json"):
            try:
                launcher = LauncherRef(**json.loads(path.read_text()))
                if launcher.host == socket.gethostname():  # a home folder may be several machines'
                    found.append(launcher.read())
            except PermissionError:
                continue
            except (OSError, ValueError, TypeError):
                _remove(path)
    names = ", ".join(sorted(one.run for one in found))
    matches = [one for one in found if name in (None, one.run)]
    if len(matches) > 1:
        raise UserError(f"several local runs are under way: name one with --run: {names}")
    if not matches:
        here = f"no local run {name} is under way" if name else "no local run is under way"
        others = f"; there are {names}" if found else ""
        raise NotReady(f"{here}{others}: give --join or --zookeeper for a run of another cluster")
    return matches[0]


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _state_dir() -> Path:
    return user_directory("state", "runs")
