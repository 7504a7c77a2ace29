"""Hosts that run OpenSSH's server, on a network of their own.

A test runs its commands either on a `tests.harness.managers.laptop.Laptop`, or on the network's switch.
There it is root and has the test's files, and the hosts can connect to it.
"""

from __future__ import annotations

import contextlib
import importlib.resources
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest

from paramserver.remote.ssh.cache import MARKER
from paramserver.remote.ssh.wheel import PACKAGES, own_wheel
from tests.harness.machines import add_firewall
from tests.harness.managers.machine import Machine, execute
from tests.harness.managers.sandbox import Sandbox, open_sandbox, wait_for
from tests.harness.process import signal_all

TIMEOUT = 60.0
SWITCH_ADDRESS = "10.79.0.1"
UNPACKED = (Path(sys.prefix) / "openssh").resolve()
SERVER_CONFIGURATION = """\
HostKey /run/host/key
AuthorizedKeysFile /run/host/authorized_keys
AuthenticationMethods publickey
StrictModes no
PidFile /run/host/sshd.pid
"""


class Host(Machine):
    """A machine with an SSH server, whose host key survives a loss of power.

    Attributes:
        authorized_keys: The file of the keys that may log in.
        public_key: Its host key.
    """

    def __init__(
        self, number: int, switch: Sandbox, parent: Path, shared: Sequence[Path], only_port_22: bool
    ) -> None:
        super().__init__(f"host{number}", number, switch, parent, [UNPACKED, *shared])
        self._only_port_22 = only_port_22
        self.authorized_keys = self._directory / "authorized_keys"
        self.public_key = _generate_key(self._directory / "key")
        (self._directory / "sshd_config").write_text(SERVER_CONFIGURATION)

    def power_on(self) -> None:
        """Boot the host, and wait until its SSH server listens."""
        super().power_on()
        if self._only_port_22:
            add_firewall(self.prefix, "ct state new tcp dport != 22 drop")
        pid_file = self._directory / "sshd.pid"
        log = self._directory / "sshd.log"
        pid_file.unlink(missing_ok=True)
        libraries = os.pathsep.join(map(str, UNPACKED.glob("usr/lib/*-linux-*")))
        server = ["env", "-i", f"LD_LIBRARY_PATH={libraries}", _find_server()]
        server += ["-f", "/run/host/sshd_config", "-E", "/run/host/sshd.log"]
        for helper in UNPACKED.glob("usr/lib/openssh/sshd-*"):  # since OpenSSH 9.8
            server += ["-o", f"{helper.name.replace('-', '')}Path={helper}"]
        boot = f"hostname {self.name} && exec {shlex.join(server)}"
        execute(self.sandbox, f"unshare --uts sh -c {shlex.quote(boot)}")
        wait_for(pid_file.exists, log.read_text, TIMEOUT)

    def limit_disk(self, size: int) -> None:
        """Until the next reboot, cover the home directory with an empty disk of ``size`` bytes."""
        options = f"size={size},mode=700,uid={self.uid},gid={self.uid}"
        execute(self.sandbox, f"mount -t tmpfs -o {options} none /home/{self.user}")

    def hide_python(self) -> None:
        """Until the next reboot, remove every Python from the user's PATH."""
        execute(
            self.sandbox,
            "mkdir /run/programs /run/links",
            "mount --bind /usr/bin /run/programs",
            "cp --archive --symbolic-link /run/programs/. /run/links",
            "rm -f /run/links/python*",
            "mount --bind /run/links /usr/bin",
            "mount -t tmpfs none /usr/local/bin",
        )

    def prefill_cache(self) -> None:
        """Unpack paramserver as an earlier run would have, with the bytecode of the checkout.

        That saves each host several seconds of compiling.
        """
        wheel = own_wheel()
        entry = self.home / f".cache/paramserver/ssh/wheel-{wheel.hash}"
        for package in PACKAGES:
            shutil.copytree(str(importlib.resources.files(package)), entry / package)
        metadata = {entry / name: data for name, data in wheel.files.items() if "dist-info" in name}
        self.write({**metadata, entry / MARKER: "0"})
        entry.parent.chmod(0o700)


@dataclass(frozen=True)
class SshNetwork:
    """A `Manager` whose ``sandbox`` is the switch.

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
    hosts: int = 2, *, only_port_22: bool = False, shared: Sequence[Path] = (), fresh: bool = False
) -> Iterator[SshNetwork]:
    """Yield running hosts. Skips the test without root or OpenSSH.

    Args:
        hosts: The number of hosts.
        only_port_22: Whether firewalls drop all connections except those to a host's SSH server.
        shared: Further directories that the hosts see, read-only and at the same paths. Their
            permissions must allow other users to read them.
        fresh: Whether the home directories are empty; see `Host.prefill_cache`.
    """
    if os.geteuid() != 0:
        pytest.skip("NO NETWORK OF ONE'S OWN: an SSH server with users of its own needs root")
    with contextlib.ExitStack() as stack:
        _find_server()
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hosts-")))
        switch = stack.enter_context(open_sandbox())
        # ssh ignores $HOME: it looks the home directory up in /etc/passwd.
        (directory / "passwd").write_text(f"root:*:0:0::{directory}:/bin/sh\n")
        execute(
            switch,
            f"mount --bind {shlex.quote(str(directory))}/passwd /etc/passwd",
            "ip link add lan address 02:00:00:00:00:00 type bridge",
            f"ip addr add {SWITCH_ADDRESS}/24 dev lan",
            "ip link set lan up",
        )
        if only_port_22:
            add_firewall(switch.prefix, "ct state new drop")
        machines = [Host(n + 1, switch, directory, shared, only_port_22) for n in range(hosts)]
        _configure_client(directory / ".ssh", machines)
        for host in machines:
            if not fresh:
                host.prefill_cache()
            stack.callback(host.power_off)
            host.power_on()
        names = ",".join(host.name for host in machines)
        options = ("--on", "ssh", "--hosts", names, "--set", f"launch.ssh.python={sys.executable}")
        yield SshNetwork(switch, machines, directory / ".ssh", options)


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
    configuration = "IdentityAgent none\n"
    known_hosts = ""
    for host in hosts:
        host.authorized_keys.write_text(key)
        configuration += f"Host {host.name}\n  HostName {host.address}\n  User {host.user}\n"
        known_hosts += f"{host.address} {host.public_key}"
    (directory / "config").write_text(configuration)
    (directory / "config").chmod(0o600)
    (directory / "known_hosts").write_text(known_hosts)
