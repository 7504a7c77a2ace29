"""The driver's process on an SSH host: its death, the errors that end a run, and resuming.

``test_stored_run.py`` and ``test_stored.py`` check the same rules in one process.
"""

from __future__ import annotations

import shlex
import signal

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.ssh_runs import STEPS, open_lab, release, run_name, steps_of

pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_script_survives_the_signals_to_its_driver_and_resumes_after_a_stop() -> None:
    with open_lab(1) as lab:
        (host,) = lab.hosts
        command = lab.start("--set", "checkpoint.every=1")
        run_name(command)
        for number in (signal.SIGTERM, signal.SIGKILL):
            lab.wait_for_steps(host, 25)
            assert len(steps_of(host)) == len(set(steps_of(host)))  # SIGTERM repeats no step
            (driver,) = (p for p, words in host.processes().items() if "job.json" in str(words))
            driver.send_signal(number)
        command.wait_until(lambda: command.stderr.count("resuming from") == 2, START_TIMEOUT)
        lab.wait_for_steps(host, 3)
        lab.laptop.signal(command, signal.SIGINT)
        _, result = command.finish(START_TIMEOUT)
        assert host.user not in command.stderr + str(result)  # as in a path on the host
        release(host)
        lab.finish(lab.laptop.start("run", "--json", *shlex.split(result["resume"])[2:]))
        assert {step for step, _ in lab.log()} == set(range(STEPS))


def test_failing_script_ends_the_run_as_it_does_locally() -> None:
    with open_lab(1) as lab:
        lab.laptop.write({"project/train.py": "raise ValueError('no data')"})
        local = lab.laptop.start("run", "--peers", "1", "--json", "train.py")
        expected_code, expected = local.finish(START_TIMEOUT)
        command = lab.start()
        code, result = command.finish(START_TIMEOUT)
        assert (code, result["cause"]) == (expected_code, expected["cause"])
        assert "ValueError: no data" in result["error"]
        assert command.stderr.count("Traceback") == local.stderr.count("Traceback")


def test_resumed_recipe_equals_a_local_run() -> None:
    with open_lab(1) as lab:
        train = ("train", "--json", "--device", "numpy", "--peers", "1")
        lab.laptop.run(*train, "iris", "--epochs", "2", "--output", "out", *lab.on_ssh())
        resume = (*train, "--resume", "out", "--epochs", "4")
        _, local = lab.laptop.start(*resume, "--output", "local").finish(START_TIMEOUT)
        _, hosted = lab.laptop.start(*resume, *lab.on_ssh()).finish(START_TIMEOUT)
        assert hosted["history"]["epoch"] == [1, 2, 3, 4]
        assert hosted["history"]["loss"] == local["history"]["loss"]
        assert hosted["test_loss"] == local["test_loss"]
