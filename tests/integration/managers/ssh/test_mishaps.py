"""Several things go wrong in one run over SSH."""

import signal

import pytest

from paramserver.checkpoint import load_latest
from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.ssh_runs import STEPS, open_lab, release, run_name, steps_of
from tests.integration.managers.ssh.test_takeover import RECOVERY_TIMEOUT, copied_step

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.timeout(900)]

OPTIONS = (
    "--set",
    "checkpoint.every=3000",
    "--set",
    f"cluster.recovery_timeout={RECOVERY_TIMEOUT}",
)


def test_a_resumed_run_loses_its_driver_and_its_directory_moves() -> None:
    with open_lab(2) as lab:
        lost, survivor = lab.hosts
        command = lab.start(*OPTIONS)
        command.wait_until(lambda: len(steps_of(survivor)) > 20, START_TIMEOUT)
        lab.laptop.signal(command, signal.SIGINT)
        assert command.finish(START_TIMEOUT)[1]["status"] == "stopped"
        lab.laptop.shell("mv out elsewhere")
        lab.detach(*OPTIONS, "--resume", "elsewhere", "--output", "elsewhere")
        lost.power_off()
        lab.laptop.shell("mv elsewhere out")
        release(survivor)
        lab.finish(lab.attach("out"))
        assert steps_of(survivor).count(10) == 1
        assert {step for step, _ in lab.log()} == set(range(STEPS))


def test_a_killed_submission_is_repeated_and_a_new_rate_outlasts_the_driver() -> None:
    with open_lab(2) as lab:
        lost, survivor = lab.hosts
        laptop = lab.laptop
        train = ["train", "iris", "--epochs", "1000000", "--device", "numpy", "--output", "out"]
        train += [*lab.on_ssh(), *OPTIONS, "--json"]
        killed = laptop.start(*train)
        killed.wait_until(lambda: any(lost.home.glob(".local/state/*/hosted/*")), START_TIMEOUT)
        laptop.signal(killed, signal.SIGKILL)
        command = laptop.start(*train)
        command.wait_until(lambda: "training on" in command.stderr, START_TIMEOUT)
        assert f"discarding run {run_name(killed)}" in command.stderr
        laptop.run("runs", "set", "out", "train.learning_rate=0.0123")
        wait_for(lambda: copied_step(survivor) > 0, lab.processes, START_TIMEOUT)
        lost.power_off()
        command.wait_until(
            lambda: "training on" in command.stderr.partition("continues on")[2], START_TIMEOUT
        )
        laptop.run("runs", "stop", "out")
        assert command.finish(START_TIMEOUT)[1]["status"] == "stopped"
        assert load_latest(laptop.project / "out").run["learning_rate"] == 0.0123
        lab.wait_for_end()
