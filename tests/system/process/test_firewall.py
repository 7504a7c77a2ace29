"""A shard behind a real firewall is named in the logs, the probes, the metrics and the commands."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.machines import FAR_ADDRESS, NEAR_ADDRESS, two_machines
from tests.harness.process import Running, environment

pytestmark = pytest.mark.timeout(600)

JOIN = f"{NEAR_ADDRESS}:7000"
HIDDEN = f"{FAR_ADDRESS}:7001"
CAUSE = f"table t: only 1 of 2 replicas, because open cannot reach walled at {HIDDEN}"
FIREWALL = """
table inet wall {
    chain input {
        type filter hook input priority 0;
        iifname != "lo" tcp dport { 7001, 7002 } drop
    }
}
"""
CREATE_TABLE = f"""
import numpy, paramserver
with paramserver.connect_sync({JOIN!r}) as client:
    client.create_table("t", numpy.ones(4, "float32"))
"""
GET = """
import http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", 8080)
connection.request("GET", sys.argv[1])
response = connection.getresponse()
print(response.status, response.read().decode(), end="")
"""


def test_firewalled_shard_is_reported_by_name(tmp_path: Path) -> None:
    nft = shutil.which("nft", path=f"{os.environ['PATH']}:/usr/sbin")
    if nft is None:
        pytest.skip("NO NFTABLES: `nft` is not installed")
    (tmp_path / "hidden").mkdir()
    env = {"HOME": str(tmp_path), "PARAMSERVER_DEVICE__SELECT": "numpy"}

    def python(machine: Sequence[str], *words: str, code: int = 0) -> str:
        command = [*machine, sys.executable, *words]
        done = subprocess.run(
            command,
            env=environment(**env),
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    with two_machines(tmp_path / "hidden") as (near, far), ExitStack() as stack:
        if subprocess.run([*far, nft, "-f", "-"], input=FIREWALL.encode(), check=False).returncode:
            pytest.skip("NO NETWORK OF ONE'S OWN: the kernel has no nftables for this user")

        def serve(machine: Sequence[str], name: str, *words: str) -> Running:
            words = ("start", "--name", name, "--set", "status.port=8080", *words)
            peer = Running("paramserver", *words, cwd=tmp_path, prefix=machine, **env)
            stack.enter_context(peer).wait_until(lambda: "listening on" in peer.stderr)
            return peer

        peers = [serve(near, "open", "--embedded", "--listen", JOIN)]
        peers.append(serve(far, "walled", "--join", JOIN, "--listen", HIDDEN))

        def all_log(text: str) -> None:
            peers[0].wait_until(lambda: all(text in peer.stderr for peer in peers))

        all_log(f"warning: peer walled: not reachable at {HIDDEN} from open")
        python(near, "-c", CREATE_TABLE)
        all_log(f"warning: {CAUSE}")
        for machine in (near, far):
            first, second = python(machine, "-c", GET, "/readyz").splitlines()
            assert first == f"200 degraded: {CAUSE} (and 1 more)"
            assert second.startswith("also: peer walled: not reachable")
        series = 'paramserver_health_problems{kind="under_replicated",peer="walled"} 1.0'
        assert series in python(near, "-c", GET, "/metrics").splitlines()
        status = ("-m", "paramserver", "status", "--join", JOIN)
        assert f"  problem: {CAUSE}" in python(near, *status).splitlines()[:3]

        doctor = ("-m", "paramserver", "doctor", "--join", JOIN, "--listen")
        report = " ".join(python(far, *doctor, f"{FAR_ADDRESS}:7002", code=3).split())
        assert f"open {JOIN} ok FAILED" in report
        assert f"open cannot connect to this machine at {FAR_ADDRESS}:7002" in report
        assert CAUSE in report
        report = " ".join(python(near, *doctor, f"{NEAR_ADDRESS}:7002", code=3).split())
        assert f"walled {HIDDEN} FAILED not tested" in report

        subprocess.run([*far, nft, "flush", "ruleset"], check=True)
        all_log("resolved: table t: only 1 of 2 replicas")
        all_log("resolved: peer walled")
        assert json.loads(python(near, *status, "--json"))["health"]["problems"] == []
        report = " ".join(python(far, *doctor, f"{FAR_ADDRESS}:7002").split())
        assert f"open {JOIN} ok ok" in report
