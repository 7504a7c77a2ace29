"""Lets commands such as ``paramserver runs checkpoint`` discover the same user's local runs.

A local run's random secret is never written to disk. It lives in the launcher's memory, where only the
same user and root can read it, and disappears with that process. A file in the user's state directory
points to it.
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
from paramserver.config import ClusterSecret, Keyring, accepted_secrets
from paramserver.errors import NotReady, UserError
from paramserver.operating_system import publish, read_published
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory

PUBLISHED_NAME = "paramserver-run"
"""The name under which a launcher publishes its `LocalRun`."""


@dataclass(frozen=True, slots=True)
class LocalRun:
    """A local run's name, and its cluster's name, address and secret.

    The secret is either in ``secret``, in hex, or in the file ``secret_file``, where it may be rotated.
    """

    run: str
    cluster: str
    address: str
    secret: str = ""
    secret_file: str | None = None

    def read_secret(self) -> ClusterSecret:
        """Return the cluster's current secret. Raises `ConfigurationError` if its file is invalid."""
        return Keyring(Path(self.secret_file)) if self.secret_file else bytes.fromhex(self.secret)


@dataclass(frozen=True, slots=True)
class LauncherRef:
    """The location of a `LocalRun`: the launcher's host, and the path at which it is published."""

    host: str
    path: str


@contextlib.contextmanager
def register_local_run(
    run: str, cluster: str, address: str, secret: ClusterSecret
) -> Iterator[None]:
    """Make a local run discoverable by `find_local_run` while the context is open.

    Best effort: if the state file cannot be written, the run continues unregistered.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, NoWritableDirectory, NotReady):
            if isinstance(secret, Keyring):
                local = LocalRun(run, cluster, address, secret_file=str(secret.path))
            else:
                local = LocalRun(run, cluster, address, accepted_secrets(secret)[0].hex())
            info = json.dumps(asdict(local))
            published = stack.enter_context(publish(PUBLISHED_NAME, info.encode()))
            path = _state_dir() / f"{run}-{os.getpid()}.json"
            launcher = LauncherRef(socket.gethostname(), published)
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
                    content = read_published(PUBLISHED_NAME, launcher.path)
                    found.append(LocalRun(**json.loads(content)))
            except PermissionError, TimeoutError:  # the launcher may be alive
                continue
            except OSError, ValueError, TypeError:
                _remove(path)
    names = ", ".join(sorted(info.run for info in found))
    matches = [info for info in found if name in (None, info.run)]
    if len(matches) > 1:
        raise UserError(
            f"several local runs are in progress; name one with --run, or after a command of "
            f"`runs`: {names}"
        )
    if not matches:
        missing = f"no local run {name} in progress" if name else "no local run in progress"
        others = f" (available: {names})" if found else ""
        raise NotReady(
            f"{missing}{others}: use --join or --zookeeper to reach another cluster, "
            "or `paramserver runs` to list your runs over SSH"
        )
    return matches[0]


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _state_dir() -> Path:
    return user_directory("state", "runs")
