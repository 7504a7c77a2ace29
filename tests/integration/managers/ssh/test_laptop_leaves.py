"""A run over SSH goes on whatever happens to the user's machine.

The first test is the cheaper one for those that are marked `long`.
"""

import json
import re
import secrets
import shlex
import signal
from pathlib import Path

import pytest

from tests.harness.managers.contract import (
    COMMON,
    CSV,
    ENDLESS,
    START_TIMEOUT,
    checksum,
    has_trained,
)
from tests.harness.managers.machine import Machine
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.ssh_runs import (
    FRAMEWORKS,
    STEPS,
    WEIGHTS,
    Lab,
    intrude,
    open_lab,
    release,
    run_name,
    steps_of,
)
from tests.harness.process import THROTTLE_PATH, Running
from tests.harness.searches import read_lines

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

SHORT_TIMEOUT = ("--set", "cluster.recovery_timeout=15")


def read_status(lab: Lab, command: Running) -> str:
    """Fetch the status document on the laptop, from the page that a command has printed."""
    command.wait_until(lambda: "status page: " in command.stderr, START_TIMEOUT)
    url = re.findall(r"status page: (\S+)", command.stderr)[-1].replace("/?", "/status?")
    code = f"import urllib.request; print(urllib.request.urlopen({url!r}).read().decode())"
    return lab.laptop.shell(shlex.join(["python", "-c", code]))


def assert_absent(host: Machine, *texts: str) -> None:
    """Assert that no file and no command line of a host has any of these texts."""
    assert host.sandbox is not None
    search = ["grep", "-rlsF", *(f"-e{text}" for text in texts), "/home", "/tmp", "/dev/shm"]
    assert host.sandbox.run(search, cwd=Path("/")).stdout == ""
    for words in host.processes().values():
        assert not any(text in " ".join(words) for text in texts)


def return_after_the_end(lab: Lab, name: str) -> Running:
    """Switch the laptop off, let the run end, and attach from another address."""
    lab.laptop.power_off()
    assert all(host.peers() for host in lab.hosts), "the run has ended too early"
    release(*lab.hosts)
    lab.wait_for_end()
    lab.laptop.change_address()
    lab.laptop.power_on()
    return lab.attach(name)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_script_is_private_and_outlives_the_laptop(framework: str) -> None:
    with open_lab(2, framework) as lab:
        laptop = lab.laptop
        token = secrets.token_hex(16)
        key = (laptop.home / ".ssh/id_ed25519").read_text().splitlines()[4]
        laptop.variables["TOKEN"] = token
        laptop.variables["SSH_AUTH_SOCK"] = "/tmp/agent"
        laptop.shell("sed -i 's/IdentityAgent none/ForwardAgent yes/' ~/.ssh/config")
        laptop.shell("ssh-agent -a $SSH_AUTH_SOCK")
        command = lab.start("--env", "TOKEN")
        name = run_name(command)
        lab.wait_for_log(command)
        assert name in read_status(lab, command)

        before = laptop.traffic()
        lab.wait_for_steps(lab.hosts[0], 10)
        assert laptop.traffic() - before < 4 * WEIGHTS, "ten steps cost less than one gradient"

        for host in lab.hosts:
            assert (host.home / "test/variable").read_text() == token[::-1]
            assert_absent(host, token, key)
            assert not any("SSH_AUTH_SOCK" in one.environ() for one in host.processes())
            found = intrude(host)
            assert found["none"] == found["files"] == []
            assert found["certificate"]
            assert found["token"]
        assert intrude(laptop)["none"] == []

        laptop.reset_connections()
        lab.wait_for_log(command)
        laptop.cut_link()
        lab.wait_for_steps(lab.hosts[0], 3)

        command = return_after_the_end(lab, name)
        lab.finish(command)
        lab.assert_undisturbed()
        assert "the script has ended" in command.stderr
        for host in lab.hosts:
            assert_absent(host, token)
        assert not laptop.shell(f"grep -rl {token} . || true")


@pytest.mark.long  # the previous test shows this for a script
def test_table_outlives_the_laptop() -> None:
    with open_lab(2) as lab:
        lab.laptop.write({"project/mine.csv": Path(CSV[0]).read_text()})
        profile = f"export PYTHONPATH={THROTTLE_PATH} HOLD_FILE=~/test/hold HOLD_AFTER=30"
        for host in lab.hosts:
            host.write({".bashrc": profile})
        train = ("train", "mine.csv", *CSV[1:], *COMMON)
        lab.laptop.run(*train, "--peers", "1", "--output", "local")
        command = lab.laptop.start(*train, *lab.on_ssh())
        name = run_name(command)
        command.wait_until(lambda: has_trained(command.stderr), START_TIMEOUT)
        command = return_after_the_end(lab, name)
        code, result = command.finish(START_TIMEOUT)
        assert (code, result["status"], result["restarts"]) == (0, "done", 0), command.stderr
        output = lab.laptop.project / "runs" / name
        assert checksum(output) == checksum(lab.laptop.project / "local")
        events = read_lines(output / "events.jsonl")
        epochs = [event["epoch"] for event in events if event["kind"] == "epoch"]
        assert len(epochs) == len(set(epochs)) == result["epochs"]
        assert "resuming" not in command.stderr


@pytest.mark.long
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_script_outlives_a_laptop_that_trains(framework: str) -> None:
    with open_lab(1, framework) as lab:
        name = run_name(lab.start(hosts="localhost,host1"))
        lab.wait_for_steps(lab.laptop, 20)
        lab.finish(return_after_the_end(lab, name))
        lab.assert_undisturbed()


@pytest.mark.long
def test_laptop_trains_again_after_sleep_and_in_the_next_command() -> None:
    with open_lab(1) as lab:
        command = lab.start(*SHORT_TIMEOUT, hosts="localhost,host1")
        lab.wait_for_steps(lab.laptop, 10)
        with lab.laptop.asleep():
            lab.wait_for_steps(lab.hosts[0], 60)
            lab.laptop.change_address()
        lab.wait_for_steps(lab.laptop, 3)
        lab.laptop.signal(command, signal.SIGHUP)
        wait_for(lambda: not lab.laptop.processes(), lab.laptop.processes, START_TIMEOUT)
        command = lab.attach(run_name(command))
        lab.wait_for_steps(lab.laptop, 3)
        release(lab.laptop, *lab.hosts)
        lab.finish(command)
        lab.assert_undisturbed()


@pytest.mark.long
def test_command_follows_through_a_new_address_a_slow_link_and_sleep() -> None:
    with open_lab(2) as lab:
        command = lab.start(*SHORT_TIMEOUT)
        lab.wait_for_log(command)
        lab.laptop.change_address()
        lab.wait_for_log(command)
        lab.laptop.limit_link(30_000)
        lab.wait_for_log(command)
        with lab.laptop.asleep():  # for longer than the recovery timeout
            lab.wait_for_steps(lab.hosts[0], 25)
        lab.wait_for_log(command)
        with lab.laptop.asleep():
            release(*lab.hosts)
            lab.wait_for_end()
        lab.finish(command)
        lab.assert_undisturbed()


@pytest.mark.long
def test_interrupt_stops_the_run_and_its_command_resumes_it() -> None:
    with open_lab(2) as lab:
        command = lab.start()
        lab.wait_for_log(command)
        lab.laptop.signal(command, signal.SIGINT)
        code, result = command.finish(START_TIMEOUT)
        assert (code, result["status"]) == (130, "stopped"), command.stderr
        lab.wait_for_end()
        release(*lab.hosts)
        _, verb, *arguments = shlex.split(result["resume"])
        lab.finish(lab.laptop.start(verb, "--json", "--set", "device.select=numpy", *arguments))
        assert [step for step, _ in lab.log()] == list(range(STEPS))
        for steps in map(steps_of, lab.hosts):  # the second worker may join a resumed run late
            assert steps == sorted(set(steps))
            assert steps[-1] == STEPS - 1


@pytest.mark.long
def test_hosts_are_added_and_removed() -> None:
    with open_lab(3) as lab:
        first, second, third = lab.hosts
        name = lab.detach(hosts="host1,host2")
        lab.wait_for_steps(second, 3)
        lab.laptop.run("runs", "add-host", name, third.name)
        lab.wait_for_steps(third, 3)
        for host in (second, first):  # the first one has the driver
            lab.laptop.run("runs", "remove-host", name, host.name)
            wait_for(lambda host=host: not host.processes(), lab.processes, START_TIMEOUT)
            lab.wait_for_steps(third, 3)
        release(third)
        lab.finish(lab.attach(name))
        assert steps_of(third) == list(range(steps_of(third)[0], STEPS))
        assert [step for step, _ in lab.log()] == list(range(STEPS))


@pytest.mark.long
def test_commands_operate_a_detached_run() -> None:
    with open_lab(2) as lab:
        run = lab.laptop.run
        for host in lab.hosts:
            host.write({".bashrc": f"export PYTHONPATH={THROTTLE_PATH}"})
        name = run("train", *ENDLESS, "--device", "numpy", *lab.on_ssh(), "--detach").strip()
        assert name in run("runs", "list")
        wait_for(lambda: has_trained(run("runs", "logs", name)), lab.processes, START_TIMEOUT)
        run("runs", "set", name, "train.learning_rate=0.0123")
        run("runs", "checkpoint", name)
        run("runs", "download", name, "--output", "early")
        assert list(lab.laptop.project.glob("early/checkpoints/*"))
        run("runs", "delete", name, "--yes", code=2)
        run("runs", "stop", name)
        lab.wait_for_end()
        assert "0.0123" in run("runs", "logs", name)
        run("runs", "download", name)
        output = lab.laptop.project / "runs" / name
        assert json.loads((output / "result.json").read_text())["status"] == "stopped"
        assert (output / "model.safetensors").exists()
        run("runs", "delete", name, "--yes")
        lab.wait_for_end()
        for host in lab.hosts:
            assert not list(host.home.rglob(f"*{name}*"))
            assert not list(host.home.glob(".cache/paramserver/data/datasets/*"))
