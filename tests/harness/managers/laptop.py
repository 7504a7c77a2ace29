"""The user's machine on an `SshNetwork`. It accepts no connections, and the hosts do not need it."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.harness.machines import add_firewall
from tests.harness.managers.machine import Machine, execute
from tests.harness.managers.ssh import SshNetwork
from tests.harness.process import Running, signal_all

NUMBER = 99
TIMEOUT = 240.0


class Laptop(Machine):
    """A machine whose user can log in to all hosts.

    Attributes:
        project: The directory in which commands run, as the test sees it.
        variables: The environment of those commands.
    """

    def __init__(self, network: SshNetwork) -> None:
        super().__init__("laptop", NUMBER, network.sandbox, network.ssh_directory.parent, ())
        self.project = self.home / "project"
        self.project.mkdir()
        self.variables = {
            "HOME": f"/home/{self.user}",
            "LANG": "C.UTF-8",
            "PARAMSERVER_CLUSTER__MIN_IN_USE": "1024",  # as in all other tests; see WITH_SPARES
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        }
        self._commands = contextlib.ExitStack()
        self.write({f".ssh/{one.name}": one.read_text() for one in network.ssh_directory.iterdir()})
        (self.home / ".ssh/id_ed25519").chmod(0o600)

    def power_on(self) -> None:
        """Boot the laptop with its firewall."""
        super().power_on()
        add_firewall(self.prefix, "tcp flags & (syn | ack) == syn drop")

    def power_off(self) -> None:
        """End all commands, without a last packet to any host."""
        with self._commands:
            super().power_off()

    def start(self, *arguments: str) -> Running:
        """Start ``paramserver`` with these arguments. It ends with the laptop at the latest."""
        running = Running("paramserver", *arguments, cwd=self._directory, prefix=self._login())
        self._commands.callback(lambda: print("laptop$", *arguments, f"\n{running.stderr}"))
        return self._commands.enter_context(running)

    def run(self, *arguments: str, code: int = 0) -> str:
        """Run ``paramserver``, assert its exit code, and return its standard output."""
        running = self.start(*arguments)
        output, _ = running.process.communicate(timeout=TIMEOUT)
        assert running.process.returncode == code, running.stderr
        return output.decode()

    def shell(self, line: str) -> str:
        """Run a shell command as the user, and return its standard output."""
        command = [*self._login(), "sh", "-c", line]
        return subprocess.check_output(
            command, stdin=subprocess.DEVNULL, text=True, timeout=TIMEOUT
        )

    def signal(self, command: Running, number: signal.Signals) -> None:
        """Signal a command's process group, as its terminal would."""
        for process in self.processes():
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(process.pid) == command.process.pid:
                    os.kill(process.pid, number)

    @contextlib.contextmanager
    def asleep(self) -> Iterator[None]:
        """Freeze the user's processes, and drop all packets, while the context is open."""
        pids = [process.pid for process in self.processes()]
        signal_all(pids, signal.SIGSTOP)
        self.cut_link()
        yield
        self.restore_link()
        signal_all(pids, signal.SIGCONT)

    def change_address(self) -> None:
        """Take the next IP address, which silently breaks all connections. The laptop may be off."""
        network, _, last = self.address.rpartition(".")
        self.address = f"{network}.{int(last) + 1}"
        if self.sandbox is not None:
            execute(
                self.sandbox, "ip addr flush dev eth0", f"ip addr add {self.address}/24 dev eth0"
            )

    def reset_connections(self) -> None:
        """Abort all SSH connections, so that both of their ends get an error."""
        assert execute(self.sandbox, "ss --kill --tcp --no-header dport = 22"), "nothing was reset"

    def _login(self) -> list[str]:
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        return [*self.prefix_of(self.uid), f"--chdir=/home/{self.user}/project", *variables]


@contextlib.contextmanager
def open_laptop(network: SshNetwork) -> Iterator[Laptop]:
    """Yield a running laptop with an empty project. A failed test shows what its commands printed."""
    laptop = Laptop(network)
    try:
        laptop.power_on()
        yield laptop
    finally:
        laptop.power_off()
