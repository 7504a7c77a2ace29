"""Emulated machines for ``--on ssh``: each has a shaped link, its own disk and a device that waits.

A stand-in for `ssh` enters a machine's namespaces, so that dozens of them need no server. The daemons,
the driver and the peers are those of a real run.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import Command, running
from scripts.benchmarks.harness.records import ROOT
from scripts.benchmarks.suites.hosts import forward
from scripts.benchmarks.suites.slowlink.network import Host, Link, Network, open_network

SSH = """#!/bin/sh
while [ "$1" != -- ]; do
  case "$1" in -L) ports=$2 ;; -G | -O) exit 1 ;; esac
  shift
done
[ -e {logins}/"$2" ] && exec sh {logins}/"$2" $(echo "$ports" | tr : " ")
echo "ssh: connect to host $2 port 22: No route to host" >&2
exit 255
"""
LOGIN = """
if [ "$1" ]; then
  {enter} {forward} {address}:$2:$3:$4 &
  {forward} $1:$2:{address}:$2 &
  until ss -Hltn sport $2 | grep -q . && {enter} ss -Hltn sport $2 | grep -q .; do sleep 0.1; done
fi >/dev/null
exec {enter} env {variables} unshare --mount sh -c 'mount --bind ~/{name} ~ && cd && exec sh'
"""
"""Logs in to one machine. Its arguments, if any, are the four fields of the option ``-L``."""
POWER_SWITCH = "cat; pkill -KILL --ns $$ --nslist net --full python"
"""Ends a machine's processes when its input closes. A run over SSH would outlive the benchmark."""


class Machines:
    """The machines of a network. The first is the user's, and the others are reached by SSH.

    Args:
        network: The hosts and their links.
        directory: An empty directory for their disks.
        cores: The CPU cores that they share.
        variables: Further environment variables for each machine.

    Attributes:
        project: The user's working directory.
    """

    def __init__(
        self,
        network: Network,
        directory: Path,
        cores: tuple[int, ...],
        variables: Sequence[Mapping[str, str]],
    ) -> None:
        self.network = network
        self._directory = directory
        self._cores = cores
        self._variables = dict(zip(network.hosts, variables, strict=True))
        self._switches: dict[Host, asyncio.subprocess.Process] = {}
        self._logins = directory / "logins"
        self._logins.mkdir()
        self._disks = directory / "disks"
        for host in network.hosts:
            (self._disks / host.name).mkdir(parents=True)
        self.project = self._disks / network.hosts[0].name / "project"
        self.project.mkdir()
        ssh = directory / "ssh"
        ssh.write_text(SSH.format(logins=shlex.quote(str(self._logins))))
        ssh.chmod(0o700)

    async def switch_on(self, host: Host) -> None:
        """Let a machine accept logins, in which its disk hides those of the others."""
        self._switches[host] = await asyncio.create_subprocess_exec(
            *host.prefix, "sh", "-c", POWER_SWITCH, stdin=subprocess.PIPE, start_new_session=True
        )
        variables = self._environment(host, self._disks)
        variables["SSH_CONNECTION"] = f"{self.network.hosts[0].address} 1 {host.address} 22"
        login = LOGIN.format(
            name=host.name,
            address=host.address,
            enter=f"nsenter --target={host.pid} --net --uts",
            forward=shlex.join(["setpriv", "--pdeathsig=KILL", sys.executable, forward.__file__]),
            variables=shlex.join(f"{name}={value}" for name, value in variables.items()),
        )
        (self._logins / host.name).write_text(login)

    async def switch_off(self, host: Host) -> None:
        """Kill the processes of a machine, and refuse further logins."""
        if host in self._switches:
            (self._logins / host.name).unlink()
            switch = self._switches.pop(host)
            assert switch.stdin is not None
            switch.stdin.close()
            await switch.wait()

    def _environment(self, host: Host, home: Path) -> dict[str, str]:
        folders = dict.fromkeys(("HOME", "TMPDIR", "XDG_STATE_HOME"), str(home))
        variables = {
            **folders,
            "PARAMSERVER_CACHE_DIR": str(home / "cache"),
            **self._variables[host],
        }
        # Without this checkout in front, a machine would import whichever one is installed.
        paths = str(ROOT), os.environ.get("PYTHONPATH"), variables.get("PYTHONPATH")
        return variables | {"PYTHONPATH": ":".join(filter(None, paths))}

    def ssh_options(self, hosts: Sequence[Host]) -> list[str]:
        """Return the options of a run with one worker for each of ``hosts``, which may repeat."""
        names = ["localhost" if host == self.network.hosts[0] else host.name for host in hosts]
        return [
            "--on=ssh",
            f"--hosts={','.join(names)}",
            "--cpus=1",
            f"--set=launch.ssh.python={sys.executable}",
            "--set=launch.ssh.tunnel=false",
        ]

    def running(self, arguments: Sequence[str]) -> AbstractAsyncContextManager[Command]:
        """Run a Python module in `project` on the user's machine."""
        user = self.network.hosts[0]
        env = environments.for_ours(1) | self._environment(user, self.project.parent)
        env.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))  # has the compiled kernels
        env["PATH"] = f"{self._directory}:{env['PATH']}"
        prefix = [*user.prefix, "env", f"--chdir={self.project}"]
        return running(arguments, self._cores, env, prefix=prefix)

    def cpu_seconds(self) -> dict[Host, float]:
        """Return the CPU time that the live processes of each machine have used."""
        hosts = {os.readlink(f"/proc/{host.pid}/ns/net"): host for host in self.network.hosts}
        seconds = dict.fromkeys(self.network.hosts, 0.0)
        for process in psutil.process_iter():
            with contextlib.suppress(OSError, psutil.Error):
                if host := hosts.get(os.readlink(f"/proc/{process.pid}/ns/net")):
                    seconds[host] += sum(process.cpu_times()[:2])
        return seconds


@contextlib.asynccontextmanager
async def open_machines(
    links: Sequence[Link], cores: tuple[int, ...], variables: Sequence[Mapping[str, str]]
) -> AsyncIterator[Machines]:
    """Create and switch on one machine per link; raises like `open_network`."""
    async with contextlib.AsyncExitStack() as stack:
        directory = TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True)
        network = await stack.enter_async_context(open_network(links, cores))
        machines = Machines(network, Path(stack.enter_context(directory)), cores, variables)
        for host in network.hosts:
            stack.push_async_callback(machines.switch_off, host)
            await machines.switch_on(host)
        yield machines
