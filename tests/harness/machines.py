"""Two machines that share only a network link, made of namespaces."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

NEAR_ADDRESS = "10.77.0.1"
FAR_ADDRESS = "10.77.0.2"
NAT = """
table ip router {
    chain out { type nat hook postrouting priority 100; oifname "far" masquerade; }
    chain in { type filter hook forward priority 0; iifname "far" ct state new drop; }
}
"""


@contextlib.contextmanager
def two_machines(hidden: Path) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the command prefixes of a near and a far machine; ``hidden`` is empty on the far one.

    Skips the test if unprivileged namespaces are not allowed.
    """
    mount = f"mount -t tmpfs none {shlex.quote(str(hidden))}"
    with _hold(["unshare", "--map-root-user", "--net"], "true") as near_pid:
        near = ["nsenter", f"--target={near_pid}", "--user", "--net", "--preserve-credentials"]
        with _hold([*near, "unshare", "--net", "--mount"], mount) as far_pid:
            far = [near[0], f"--target={far_pid}", *near[2:], "--mount", "--wd=."]
            link = f"ip link add near type veth peer name far netns {far_pid}"
            for prefix, script in (
                (near, f"{link} && ip addr add {NEAR_ADDRESS}/24 dev near && ip link set near up"),
                (far, f"ip addr add {FAR_ADDRESS}/24 dev far && ip link set far up"),
            ):
                if subprocess.run([*prefix, "sh", "-c", script], check=False).returncode:
                    pytest.skip("NO NETWORK OF ONE'S OWN: cannot create a veth pair")
            yield near, far


def without_dns(machine: Sequence[str], name: str, directory: Path) -> list[str]:
    """Return the prefix of ``machine`` with this host name, which resolves to 127.0.1.1 as on Debian.

    The machine knows no other machine's name. Its hosts file is written to ``directory``.
    """
    hosts = directory / f"hosts-{name}"
    hosts.write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
    script = f'hostname {name} && mount --bind {shlex.quote(str(hosts))} /etc/hosts && exec "$@"'
    return [*machine, "unshare", "--uts", "--mount", "sh", "-c", script, "sh"]


def add_firewall(machine: Sequence[str], rule: str) -> None:
    """Apply an nftables rule to the packets that arrive from other machines, or skip the test."""
    chain = f"chain in {{ type filter hook input priority 0; iif != lo {rule}; }}"
    table = f"table inet wall {{ {chain}; }}"
    if subprocess.run([*machine, _nft(), table], check=False).returncode:
        pytest.skip("NO NETWORK OF ONE'S OWN: the kernel has no nftables for this user")


def _nft() -> str:
    nft = shutil.which("nft", path=f"{os.environ['PATH']}:/usr/sbin")
    if nft is None:
        pytest.skip("NO NFTABLES: `nft` is not installed")
    return nft


@contextlib.contextmanager
def behind_nat(near: Sequence[str], router: Sequence[str]) -> Iterator[list[str]]:
    """Yield the prefix of a third machine, which ``near`` cannot connect to; see `two_machines`."""
    nft = _nft()
    with _hold([*router, "unshare", "--net"], "true") as pid:
        inside = [router[0], f"--target={pid}", *router[2:]]
        for prefix, script in (
            (router, f"ip link add lan type veth peer name home netns {pid}"),
            (router, "ip addr add 10.78.0.1/24 dev lan && ip link set lan up"),
            (router, f"echo 1 > /proc/sys/net/ipv4/ip_forward && {nft} {shlex.quote(NAT)}"),
            (inside, "ip addr add 10.78.0.2/24 dev home && ip link set home up"),
            (inside, "ip route add default via 10.78.0.1"),
            (near, f"ip route add default via {FAR_ADDRESS}"),
        ):
            if subprocess.run([*prefix, "sh", "-c", script], check=False).returncode:
                pytest.skip("NO NETWORK OF ONE'S OWN: cannot set up a router with NAT")
        yield inside


@contextlib.contextmanager
def _hold(prefix: Sequence[str], setup: str) -> Iterator[int]:
    """Yield the PID of a process that keeps its namespaces alive until its stdin closes."""
    script = f"ip link set lo up && {setup} && echo ready && exec cat"
    command = ["env", *prefix, "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        if not holder.stdout.readline():
            pytest.skip("NO NETWORK OF ONE'S OWN: that needs unshare, ip and the right to use them")
        yield holder.pid
