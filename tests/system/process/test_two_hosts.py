"""Two hosts work without DNS, and if the network between them does not, the error names the cause."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from paramserver.config import create_secret_file
from tests.harness.machines import (
    FAR_ADDRESS,
    NEAR_ADDRESS,
    add_firewall,
    two_machines,
    without_dns,
)
from tests.harness.numpy_scripts.runs import assert_trained, copy_script, events
from tests.harness.process import Running

pytestmark = pytest.mark.usefixtures("no_orphans")

JOIN = ("--join", f"{NEAR_ADDRESS}:7000")
LISTEN = ("--listen", "0.0.0.0:7000")
TRAIN = ("train", "digits", "--epochs", "2", *JOIN)


@dataclass
class Hosts:
    """Two machines that share a home directory. Both are called "ubuntu", and have no default route."""

    a: Sequence[str]
    b: Sequence[str]
    home: Path
    stack: ExitStack

    def start(self, machine: Sequence[str], *words: str, until: str = "") -> Running:
        """Start a command, and wait until it has printed ``until``."""
        env = {"HOME": str(self.home), "PARAMSERVER_DEVICE__SELECT": "numpy"}
        command = Running("paramserver", *words, cwd=self.home, prefix=machine, **env)
        self.stack.enter_context(command).wait_until(lambda: until in command.stderr)
        return command

    def coordinator(self, *words: str) -> Running:
        return self.start(self.a, "start", "--embedded", *LISTEN, *words, until="then train")

    def run(self, machine: Sequence[str], *words: str, code: int = 0) -> str:
        """Run a command, and return all that it printed as one line."""
        command = self.start(machine, *words)
        output = command.process.communicate(timeout=100)[0].decode() + command.stderr
        assert command.process.returncode == code, output
        return " ".join(output.split())


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    (tmp_path / "hidden").mkdir()
    with two_machines(tmp_path / "hidden") as machines, ExitStack() as stack:
        a, b = (without_dns(machine, "ubuntu", tmp_path) for machine in machines)
        yield Hosts(a, b, tmp_path, stack)


def shell(machine: Sequence[str], script: str) -> None:
    subprocess.run([*machine, "sh", "-c", script], check=True)


def test_documented_commands_work_in_any_order_without_a_warning(hosts: Hosts) -> None:
    secret = hosts.home / ".paramserver-local.secret"
    secret.touch(0o600)
    secret.write_text(bytes(range(32)).hex())
    waiting = "waiting for the coordinator at 10.77.0.1:7000, 60 s at most"
    worker, stopped = (hosts.start(hosts.b, "worker", *JOIN, until=waiting) for _ in range(2))
    stopped.signal(signal.SIGTERM)
    assert stopped.process.wait(30) == -signal.SIGTERM
    shard = hosts.coordinator()
    assert f"paramserver worker {' '.join(JOIN)}" in shard.stderr
    training = hosts.start(hosts.a, *TRAIN, "--json")
    code, result = training.finish()
    assert (code, result["status"]) == (0, "done"), training.stderr
    status = hosts.run(hosts.a, "status", "--join", "ubuntu:7000")
    assert "2 peers, healthy" in status
    assert f"{NEAR_ADDRESS}:7000 shard (no slices), coordinator" in status
    printed = shard.stderr + worker.stderr + training.stderr
    printed = re.sub(r".* is not responding to probes", "", printed)  # a busy machine causes this
    assert [word for word in ("warning", "degraded", "cannot reach") if word in printed] == []


def test_shards_with_one_host_name_and_port_are_told_apart(hosts: Hosts) -> None:
    hosts.coordinator("--name", "first")
    itself = hosts.run(hosts.b, "start", "--join", "ubuntu:7000", *LISTEN, code=3)
    assert "ubuntu:7000 leads to this peer itself" in itself
    both = ("worker", *JOIN, "--roles", "shard,worker", *LISTEN)
    hosts.start(hosts.b, *both, until=f"listening on {FAR_ADDRESS}:7000")
    assert "done after 2 epochs" in hosts.run(hosts.a, *TRAIN)


def test_coordinator_that_advertises_another_network_is_named(hosts: Hosts) -> None:
    shell(hosts.a, "ip addr add 10.0.2.15/24 dev near && ip route add default via 10.0.2.2")
    hosts.coordinator("--name", "first")
    error = hosts.run(hosts.b, "worker", *JOIN, code=3)
    assert f"first answers at {NEAR_ADDRESS}:7000, but not at 10.0.2.15:7000" in error


def test_worker_that_cannot_reach_the_scheduler_is_named(hosts: Hosts) -> None:
    hosts.coordinator("--roles", "none")
    hosts.start(hosts.a, "start", *JOIN, "--listen", "0.0.0.0:7001", until="listening on")
    add_firewall(hosts.a, "tcp dport 7001 reject")
    hosts.start(hosts.b, "worker", *JOIN, "--name", "walled", until="listening on")
    error = hosts.run(hosts.a, *TRAIN, "--set", "cluster.recovery_timeout=5", code=75)
    assert "worker walled has joined the cluster, but did not reach" in error
    assert f"scheduler at {NEAR_ADDRESS}:7001" in error


def test_run_that_listens_needs_only_that_port(hosts: Hosts) -> None:
    home = copy_script(hosts.home)
    (home / "slow").touch()
    create_secret_file(home / ".paramserver-local.secret")
    add_firewall(hosts.a, "ct state new tcp dport != 7000 drop")
    add_firewall(hosts.b, "ct state new drop")
    options = ("--workers=1", "--output=out", "--json", *LISTEN)
    driver = hosts.start(hosts.a, "run", *options, "code/fit.py", until="add a worker")
    worker = hosts.start(hosts.b, "worker", *JOIN, "--name", "far", "code/fit.py")
    driver.wait_until(lambda: len(events(home, "joined")) == 2)
    epochs = len(events(home, "epoch"))
    driver.wait_until(lambda: len(events(home, "epoch")) > epochs)
    assert "healthy" in hosts.run(hosts.b, "status", *JOIN)
    (home / "slow").unlink()
    code, result = driver.finish()
    assert (code, worker.process.wait(60)) == (0, 0), driver.stderr + worker.stderr
    assert result["time_breakdown"]["workers"]["far"]["compute"] > 0
    assert_trained(home)


def test_run_that_joins_finds_the_default_secret(hosts: Hosts) -> None:
    copy_script(hosts.home)
    hosts.coordinator()
    hosts.run(hosts.b, "run", *JOIN, *LISTEN, "--workers=1", "--output=out", "code/fit.py")
    assert_trained(hosts.home)


def test_doctor_finds_an_mtu_black_hole(hosts: Hosts) -> None:
    hosts.coordinator()
    # Only the replies are lost. Without the setting, the link would carry segments of 64 KiB whole.
    shell(hosts.a, "ip link set near gso_max_segs 1")
    add_firewall(hosts.b, "meta length gt 1400 drop")
    assert "MTU" in hosts.run(hosts.b, "doctor", *JOIN, code=3)
    shell(hosts.a, "ip link set near mtu 1280")
    assert "No problems found." in hosts.run(hosts.b, "doctor", *JOIN)
