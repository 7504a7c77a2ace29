"""A machine on a switch, with one unprivileged user, and a ``/home`` and a ``/tmp`` of its own.

It can read the system's programs, the tests' Python with its packages, and the checkout.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from tests.harness.managers.sandbox import Sandbox, open_sandbox
from tests.harness.process import ROOT
from tests.harness.users import FIRST_UID


class Machine:
    """A machine whose home directory survives a loss of power.

    Attributes:
        name: Its host name. No DNS knows that name.
        address: Its IP address.
        user: The name of its user, whose shell is bash.
        uid: That user's ID.
        home: The user's home directory as the test sees it. On the machine, it is in ``/home``, and
            other users may enter it.
        sandbox: Its namespaces, in which commands run as root, or None while it has no power.
    """

    def __init__(
        self, name: str, number: int, switch: Sandbox, parent: Path, shared: Sequence[Path]
    ) -> None:
        self.name = name
        self.address = f"10.79.0.{number + 1}"
        self.user = f"user{number}"
        self.uid = FIRST_UID + number
        self.sandbox: Sandbox | None = None
        self._number = number
        self._switch = switch
        self._shared = shared
        self._power = contextlib.ExitStack()
        self._directory = parent / name
        self.home = self._directory / "home" / self.user
        self.home.mkdir(mode=0o755, parents=True)
        os.chown(self.home, self.uid, self.uid)
        (self._directory / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
        (self._directory / "passwd").write_text(
            "root:*:0:0::/root:/bin/false\n"
            "sshd:*:100:65534::/run/sshd:/bin/false\n"
            f"{self.user}:*:{self.uid}:{self.uid}::/home/{self.user}:/bin/bash\n"
        )

    @property
    def prefix(self) -> list[str]:
        """The words before a command that runs on the machine as root, in ``/``."""
        assert self.sandbox is not None, f"{self.name} has no power"
        return ["nsenter", f"--target={self.sandbox.init}", "--net", "--pid", "--mount"]

    def prefix_of(self, uid: int) -> list[str]:
        """Return the words before a command that runs as a user, with an empty environment."""
        # The shell stays, because nsenter stops itself when its own child is stopped.
        script = f'hostname {self.name} && "$@"; exit $?'
        become = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]
        return [*self.prefix, "unshare", "--uts", "sh", "-c", script, "sh", *become, "env", "-i"]

    def write(self, files: Mapping[Any, str | bytes]) -> None:
        """Write files that the user owns. Their paths are relative to the home directory."""
        for name, content in files.items():
            path = self.home / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content.encode() if isinstance(content, str) else content)
        subprocess.run(["chown", "-hR", f"{self.uid}:{self.uid}", self.home], check=True)

    def power_on(self) -> None:
        """Boot the machine."""
        assert self.sandbox is None, f"{self.name} is already running"
        self.sandbox = self._power.enter_context(open_sandbox())
        # The other machines remember the hardware address, so a reboot must keep it.
        near = f"{self.name} netns {self._switch.init}"
        far = f"eth0 address 02:00:00:00:00:{self._number:02x} netns {self.sandbox.init}"
        subprocess.run(f"ip link add {near} type veth peer name {far}".split(), check=True)
        self.restore_link()
        execute(
            self.sandbox,
            f"ip addr add {self.address}/24 dev eth0",
            "ip link set eth0 up",
            *_mount_commands(self._directory, self._shared),
        )

    def power_off(self) -> None:
        """End all of the machine's processes, without a last packet to any other machine."""
        if self.sandbox is not None:
            with self._power:
                self.sandbox = None
                execute(self._switch, f"ip link delete {self.name}")

    def cut_link(self) -> None:
        """Silently drop all packets from and to the machine."""
        execute(self._switch, f"ip link set {self.name} nomaster")

    def restore_link(self) -> None:
        """Connect the machine to the network."""
        execute(self._switch, f"ip link set {self.name} master lan up")

    def limit_link(self, bytes_per_second: int) -> None:
        """Until the next reboot, limit the link's rate in each direction."""
        bucket = f"root tbf rate {bytes_per_second}bps burst 16k latency 400ms"
        execute(self._switch, f"tc qdisc replace dev {self.name} {bucket}")
        execute(self.sandbox, f"tc qdisc replace dev eth0 {bucket}")

    def traffic(self) -> int:
        """Return the bytes that the machine has sent and received since it has booted."""
        (link,) = json.loads(execute(self.sandbox, "ip -json -stats link show eth0"))
        return sum(link["stats64"][direction]["bytes"] for direction in ("rx", "tx"))

    def processes(self) -> dict[psutil.Process, list[str]]:
        """Return the user's live processes with their command lines, except the SSH server's."""
        found = {}
        for process, words in (self.sandbox.processes() if self.sandbox else {}).items():
            with contextlib.suppress(psutil.Error):
                if process.uids().real == self.uid and not words[0].startswith("sshd"):
                    found[process] = words
        return found

    def peers(self) -> dict[str, psutil.Process]:
        """Return the launched peers' processes by name."""
        return self.sandbox.peers() if self.sandbox else {}


def _mount_commands(directory: Path, shared: Sequence[Path]) -> Iterator[str]:
    """Yield the commands that give a machine its own files, which are in ``directory``.

    Python may be installed below a directory that only root can enter, such as root's home. An empty
    file system covers each such directory, and what the machine needs is mounted back into it.
    """
    packages = [path for path in sys.path if path.endswith("site-packages")]
    needed = (ROOT, sys.prefix, sys.base_prefix, *packages, *shared)
    folders = [Path(path) for path in needed if os.path.isdir(path)]
    kept = sorted({*folders, *map(Path.resolve, folders)})  # a link to it may be covered too
    covered = {Path("/tmp"), Path("/dev/shm"), Path(tempfile.gettempdir())}
    for path in kept:
        covered.update(one for one in path.parents if not one.stat().st_mode & stat.S_IXOTH)
    yield "mount -t tmpfs -o mode=755 none /run && mkdir /run/sshd"
    bind = "mount --bind -o X-mount.mkdir"
    yield f"{bind} {shlex.quote(str(directory))} /run/host"
    for index, path in enumerate(kept):
        yield f"{bind},ro {shlex.quote(str(path))} /run/kept/{index}"
    yield f"{bind} /run/host/home /home"
    for path in sorted(covered):
        yield f"mount -t tmpfs -o X-mount.mkdir none {shlex.quote(str(path))}"
    for index, path in enumerate(kept):
        yield f"{bind},ro /run/kept/{index} {shlex.quote(str(path))}"
    for name in ("passwd", "hosts"):
        yield f"mount --bind /run/host/{name} /etc/{name}"


def execute(machine: Sandbox | None, *commands: str) -> str:
    """Run shell commands as root on a machine, assert that all succeed, and return their output."""
    assert machine is not None, "the machine has no power"
    done = machine.run(["sh", "-c", " && ".join(commands)], cwd=Path("/"))
    assert done.returncode == 0, done.stderr
    return done.stdout
