"""Training, serving and status queries work on an IPv6-only host."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.harness.process import Running, run

pytestmark = pytest.mark.usefixtures("no_orphans")

ONLY_IPV6 = "ip link set lo up && ip -4 addr del 127.0.0.1/8 dev lo"


def ipv6_machine() -> tuple[str, ...]:
    """Return a command prefix that disables IPv4; skip the test if namespaces are unavailable."""
    unshare = (shutil.which("unshare") or "none", "--map-root-user", "--net", "bash", "-c")
    try:
        subprocess.run([*unshare, ONLY_IPV6], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("NO NETWORK OF ONE'S OWN: that needs unshare, ip and the right to use them")
    return (*unshare, f'{ONLY_IPV6} && exec "$@"', "bash")


def test_local_run_needs_no_ipv4(tmp_path: Path) -> None:
    arguments = ("train", "iris", "--epochs", "2", "--device", "numpy", "--json")
    with Running(
        *("paramserver", *arguments, "--set", "cluster.host=::1"),
        cwd=tmp_path,
        prefix=ipv6_machine(),
    ) as training:
        code, result = training.finish()
        assert (code, result["status"]) == (0, "done"), training.stderr
        assert "status page: http://[::1]:" in training.stderr


def test_ipv6_address_is_printed_in_brackets(tmp_path: Path) -> None:
    listen = ("start", "--embedded", "--listen", "[::1]:0", "--set", "device.select=numpy")
    with Running("paramserver", *listen, cwd=tmp_path) as peer:
        peer.wait_until(lambda: "others join" in peer.stderr)
        (address,) = re.findall(r"--join (\S+);", peer.stderr)
        assert address.startswith("[::1]:")
        asked = run("paramserver", "status", "--join", address, cwd=tmp_path)
        first, line, last = asked.stdout.splitlines()
        assert (first, last) == ("cluster local: 1 peer, healthy", "no run in progress")
        assert f"{address}  shard (no slices), coordinator" in line
