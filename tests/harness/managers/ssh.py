"""Hosts that run OpenSSH's server, on a network that they share only with the driver's machine.

Each machine is a `Sandbox`. A host has one unprivileged user, and a ``/home`` and a ``/tmp`` of its
own. It can read the system's programs, the tests' Python with its packages, and the checkout.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest

from tests.harness.machines import add_firewall
from tests.harness.managers.sandbox import Sandbox, open_sandbox, wait_for
from tests.harness.process import ROOT, signal_all
from tests.harness.users import FIRST_UID

TIMEOUT = 60.0
DRIVER_ADDRESS = "10.79.0.1"
UNPACKED = (Path(sys.prefix) / "openssh").resolve()
SERVER_CONFIGURATION = """\
HostKey /run/host/key
AuthorizedKeysFile /run/host/authorized_keys
AuthenticationMethods publickey
StrictModes no
PidFile /run/host/sshd.pid
"""


class Host:
    """A machine with an SSH server. Its home directory and its host key survive a loss of power.

    Attributes:
        name: What ``ssh`` calls it on the driver's machine. No DNS knows that name.
        address: Its IP address.
        user: The name of its user, whose shell is bash.
        home: The user's home directory as the test sees it. On the host, it is in ``/home``.
        authorized_keys: The file of the keys that may log in.
        public_key: Its host key.
        sandbox: Its namespaces, in which commands run as root, or None while it has no power.
    """

    def __init__(
        self, number: int, driver: Sandbox, parent: Path, shared: Sequence[Path], only_port_22: bool
    ) -> None:
        self.name, self.user = f"host{number}", f"user{number}"
        self.address = f"10.79.0.{number + 1}"
        self.sandbox: Sandbox | None = None
        self._number, self._uid = number, FIRST_UID + number
        self._driver, self._shared, self._only_port_22 = driver, shared, only_port_22
        self._power = contextlib.ExitStack()
        self._directory = parent / self.name
        self.authorized_keys = self._directory / "authorized_keys"
        self.home = self._directory / "home" / self.user
        self.home.mkdir(mode=0o700, parents=True)
        os.chown(self.home, self._uid, self._uid)
        self.public_key = _generate_key(self._directory / "key")
        (self._directory / "sshd_config").write_text(SERVER_CONFIGURATION)
        (self._directory / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        (self._directory / "passwd").write_text(
            "root:*:0:0::/root:/bin/false\n"
            "sshd:*:100:65534::/run/sshd:/bin/false\n"
            f"{self.user}:*:{self._uid}:{self._uid}::/home/{self.user}:/bin/bash\n"
        )

    def power_on(self) -> None:
        """Boot the host, and wait until its SSH server listens."""
        assert self.sandbox is None, f"{self.name} is already running"
        self.sandbox = sandbox = self._power.enter_context(open_sandbox())
        # The other machines remember the hardware address, so a reboot must keep it.
        near = f"{self.name} netns {self._driver.init}"
        far = f"eth0 address 02:00:00:00:00:{self._number:02x} netns {sandbox.init}"
        subprocess.run(f"ip link add {near} type veth peer name {far}".split(), check=True)
        self.restore_link()
        if self._only_port_22:
            add_firewall(sandbox.prefix, "ct state new tcp dport != 22 drop")
        _execute(
            sandbox,
            f"ip addr add {self.address}/24 dev eth0",
            "ip link set eth0 up",
            *_mount_commands(self._directory, self._shared),
        )
        pid_file, log = self._directory / "sshd.pid", self._directory / "sshd.log"
        pid_file.unlink(missing_ok=True)
        libraries = os.pathsep.join(map(str, UNPACKED.glob("usr/lib/*-linux-*")))
        server = ["env", "-i", f"LD_LIBRARY_PATH={libraries}", _find_server()]
        server += ["-f", "/run/host/sshd_config", "-E", "/run/host/sshd.log"]
        for helper in UNPACKED.glob("usr/lib/openssh/sshd-*"):  # since OpenSSH 9.8
            server += ["-o", f"{helper.name.replace('-', '')}Path={helper}"]
        boot = f"hostname {self.name} && exec {shlex.join(server)}"
        _execute(sandbox, f"unshare --uts sh -c {shlex.quote(boot)}")
        wait_for(pid_file.exists, log.read_text, TIMEOUT)

    def power_off(self) -> None:
        """End all of the host's processes, without a last packet to any other machine."""
        if self.sandbox is not None:
            with self._power:
                self.sandbox = None
                _execute(self._driver, f"ip link delete {self.name}")

    def cut_link(self) -> None:
        """Silently drop all packets from and to the host."""
        _execute(self._driver, f"ip link set {self.name} nomaster")

    def restore_link(self) -> None:
        """Connect the host to the network."""
        _execute(self._driver, f"ip link set {self.name} master lan up")

    def limit_disk(self, size: int) -> None:
        """Until the next reboot, cover the home directory with an empty disk of ``size`` bytes."""
        options = f"size={size},mode=700,uid={self._uid},gid={self._uid}"
        _execute(self.sandbox, f"mount -t tmpfs -o {options} none /home/{self.user}")

    def hide_python(self) -> None:
        """Until the next reboot, remove every Python from the user's PATH."""
        _execute(
            self.sandbox,
            "mkdir /run/programs /run/links",
            "mount --bind /usr/bin /run/programs",
            "cp --archive --symbolic-link /run/programs/. /run/links",
            "rm -f /run/links/python*",
            "mount --bind /run/links /usr/bin",
            "mount -t tmpfs none /usr/local/bin",
        )

    def processes(self) -> dict[psutil.Process, list[str]]:
        """Return the user's live processes with their command lines, except the SSH server's."""
        found = {}
        for process, words in (self.sandbox.processes() if self.sandbox else {}).items():
            with contextlib.suppress(psutil.Error):
                if process.uids().real == self._uid and not words[0].startswith("sshd"):
                    found[process] = words
        return found

    def peers(self) -> dict[str, psutil.Process]:
        """Return the launched peers' processes by name."""
        return self.sandbox.peers() if self.sandbox else {}


@dataclass(frozen=True)
class SshNetwork:
    """A `Manager` whose ``sandbox`` is the driver's machine.

    Attributes:
        ssh_directory: What ``ssh`` takes for ``~/.ssh`` there, with ``config``, ``known_hosts`` and
            ``id_ed25519``.
    """

    sandbox: Sandbox
    hosts: Sequence[Host]
    ssh_directory: Path
    options: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)

    def kill_node(self, peer: psutil.Process) -> None:
        """Reboot a peer's host without warning."""
        (host,) = (host for host in self.hosts if peer in host.processes())
        host.power_off()
        host.power_on()

    def lose(self, hosts: Sequence[Host], *, silently: bool) -> None:
        """Take hosts away at one instant, and for good.

        Unless they go ``silently``, as in a loss of power, their kernels refuse further connections.
        """
        pids = [process.pid for host in hosts for process in host.processes()]
        signal_all(pids, signal.SIGSTOP)
        for host in hosts:
            if silently:
                host.power_off()
            else:
                host.authorized_keys.write_text("")
        if not silently:
            signal_all(pids, signal.SIGKILL)

    def leftovers(self) -> list[str]:
        """Describe the users' processes on all hosts, and the SSH clients."""
        commands = [words for host in self.hosts for words in host.processes().values()]
        commands += [one for one in self.sandbox.processes().values() if Path(one[0]).name == "ssh"]
        return [" ".join(words) for words in commands]


@contextlib.contextmanager
def open_ssh(
    hosts: int = 2, *, only_port_22: bool = False, shared: Sequence[Path] = ()
) -> Iterator[SshNetwork]:
    """Yield running hosts with empty home directories. Skips the test without root or OpenSSH.

    Args:
        hosts: The number of hosts.
        only_port_22: Whether firewalls drop all connections except those to a host's SSH server.
        shared: Further directories that the hosts see, read-only and at the same paths. Their
            permissions must allow other users to read them.
    """
    if os.geteuid() != 0:
        pytest.skip("NO NETWORK OF ONE'S OWN: an SSH server with users of its own needs root")
    with contextlib.ExitStack() as stack:
        _find_server()
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hosts-")))
        driver = stack.enter_context(open_sandbox())
        # ssh ignores $HOME: it looks the home directory up in /etc/passwd.
        (directory / "passwd").write_text(f"root:*:0:0::{directory}:/bin/sh\n")
        _execute(
            driver,
            f"mount --bind {shlex.quote(str(directory))}/passwd /etc/passwd",
            "ip link add lan address 02:00:00:00:00:00 type bridge",
            f"ip addr add {DRIVER_ADDRESS}/24 dev lan",
            "ip link set lan up",
        )
        if only_port_22:
            add_firewall(driver.prefix, "ct state new drop")
        machines = [Host(n + 1, driver, directory, shared, only_port_22) for n in range(hosts)]
        _configure_client(directory / ".ssh", machines)
        for host in machines:
            stack.callback(host.power_off)
            host.power_on()
        names = ",".join(host.name for host in machines)
        options = ("--on", "ssh", "--hosts", names, "--set", f"launch.ssh.python={sys.executable}")
        yield SshNetwork(driver, machines, directory / ".ssh", options)


def _find_server() -> str:
    server = shutil.which("sshd", path=f"/usr/sbin:{UNPACKED}/usr/sbin")
    if server is None or shutil.which("ssh") is None:
        pytest.skip("OpenSSH is not installed: run scripts/test --integration")
    return server


def _generate_key(path: Path) -> str:
    """Write a new key pair, and return the public key as a line of text."""
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", path], check=True
    )
    return path.with_suffix(".pub").read_text()


def _configure_client(directory: Path, hosts: Sequence[Host]) -> None:
    """Write the client's files, so that it knows the hosts and may log in to them."""
    directory.mkdir(mode=0o700)
    key = _generate_key(directory / "id_ed25519")
    configuration, known_hosts = "IdentityAgent none\n", ""
    for host in hosts:
        host.authorized_keys.write_text(key)
        configuration += f"Host {host.name}\n  HostName {host.address}\n  User {host.user}\n"
        known_hosts += f"{host.address} {host.public_key}"
    (directory / "config").write_text(configuration)
    (directory / "config").chmod(0o600)
    (directory / "known_hosts").write_text(known_hosts)


def _mount_commands(directory: Path, shared: Sequence[Path]) -> Iterator[str]:
    """Yield the commands that give a host its own files, which are in ``directory``.

    Python may be installed below a directory that only root can enter, such as root's home. An empty
    file system covers each such directory, and what the host needs is mounted back into it.
    """
    packages = [path for path in sys.path if path.endswith("site-packages")]
    needed = (ROOT, UNPACKED, sys.prefix, sys.base_prefix, *packages, *shared)
    kept = sorted({Path(path).resolve() for path in needed if os.path.isdir(path)})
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


def _execute(machine: Sandbox | None, *commands: str) -> None:
    """Run shell commands as root on a machine, and assert that all succeed."""
    assert machine is not None, "the host has no power"
    done = machine.run(["sh", "-c", " && ".join(commands)], cwd=Path("/"))
    assert done.returncode == 0, done.stderr
