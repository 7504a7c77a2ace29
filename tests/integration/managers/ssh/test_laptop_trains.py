"""A laptop that is one of the hosts of a run may change its network, or leave at any time."""

import pytest

from tests.harness.machines import add_firewall
from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.ssh_runs import STEPS, open_lab, release, run_name, steps_of

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]


@pytest.mark.long  # tests/system/process/test_daemon_peers.py is the cheaper test
def test_laptop_falls_back_to_its_tunnel_and_a_removed_host_returns() -> None:
    with open_lab(2) as lab:
        first, second = lab.hosts
        command = lab.start(hosts="localhost,host1,host2")
        name = run_name(command)
        lab.wait_for_steps(lab.laptop, 5)
        with lab.laptop.asleep():
            lab.wait_for_steps(first, 5)
            lab.laptop.change_address()
            add_firewall(lab.laptop.prefix, "tcp sport != 22 drop")
        lab.wait_for_steps(lab.laptop, 3)
        lab.laptop.run("runs", "remove-host", name, second.name)
        assert not second.peers()
        lab.laptop.run("runs", "add-host", name, second.name)
        lab.wait_for_steps(second, 3)
        assert set(second.peers()) == {"host2-shard-2", "host2-worker-3"}
        lab.wait_for_steps(lab.laptop, 3)
        release(lab.laptop, *lab.hosts)
        lab.finish(command)
        assert steps_of(first) == list(range(STEPS))
        assert lab.log() == [(step, first.name) for step in range(STEPS)]


@pytest.mark.long  # as above
def test_script_starts_without_a_laptop_that_leaves_before_the_first_step() -> None:
    with open_lab(1) as lab:
        command = lab.start("--peers", "2", hosts="localhost,host1")
        command.wait_until(lambda: bool(lab.laptop.peers()), START_TIMEOUT)
        lab.laptop.power_off()
        lab.wait_for_steps(lab.hosts[0], 3)


@pytest.mark.long
def test_laptop_takes_the_run_over_from_its_only_host() -> None:
    with open_lab(1) as lab:
        (host,) = lab.hosts
        options = ("--set", "checkpoint.every=1", "--set", "cluster.recovery_timeout=15")
        command = lab.start(*options, "--peers", "2", hosts="localhost,host1")
        lab.wait_for_steps(lab.laptop, 20)
        host.power_off()
        lab.laptop.run("runs", "remove-host", run_name(command), host.name)
        release(lab.laptop)
        lab.finish(command)
        assert "continues on localhost" in command.stderr
