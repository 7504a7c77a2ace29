"""A project's files, variables and logins behave over SSH as they do locally, or the run says why not.

The unit tests of the project's files and of the hosts' environments are the cheaper ones.
"""

import re

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.ssh_runs import (
    LOOP,
    MODELS,
    OPTIONS,
    STEPS,
    open_lab,
    release,
    steps_of,
)

pytestmark = [pytest.mark.integration, pytest.mark.long]

RELOAD = """
run.barrier()
(notes / "best.pt").write_bytes(pathlib.Path("best.pt").read_bytes())
"""


def test_all_workers_reload_the_best_model_and_the_run_says_what_does_not_travel() -> None:
    with open_lab(2) as lab:
        script = MODELS["numpy"] + LOOP + RELOAD
        lab.laptop.write({"project/train.py": script, "project/best.pt": "an earlier run's"})
        lab.laptop.variables["TOKEN"] = "not sent"
        release(*lab.hosts)
        options = [*lab.on_ssh(), *OPTIONS, "--output", "out"]
        command = lab.laptop.start("run", *options, "train.py", "--out", "/srv/results")
        lab.finish(command)
        best = (lab.laptop.project / "best.pt").read_bytes()
        for host in lab.hosts:
            assert (host.home / "test/best.pt").read_bytes() == best
            assert (host.home / "test/variable").read_text() == ""
        assert "--env" in command.stderr
        assert re.search(r"/srv/results.*host\d|host\d.*/srv/results", command.stderr)


def test_open_log_keeps_what_a_lost_main_worker_has_sent() -> None:
    with open_lab(2) as lab:
        command = lab.start("--driver", "localhost")
        lab.wait_for_steps(lab.hosts[0], 20)
        lab.wait_for_log(command)
        before = lab.log()
        (main,) = (host for host in lab.hosts if host.name == before[-1][1])
        main.power_off()
        release(*lab.hosts)
        lab.finish(command)
        assert lab.log()[: len(before)] == before
        assert {step for step, _ in lab.log()} >= set(range(steps_of(main)[-1] + 3, STEPS))


def test_slow_login_succeeds_and_a_failure_of_git_names_the_host_and_the_remedy() -> None:
    with open_lab(1) as lab:
        configuration = (lab.laptop.home / ".ssh/config").read_text()
        configuration += "  ConnectTimeout 60\n"
        configuration += "  ProxyCommand sh -c 'sleep 12; exec ssh -W %h:%p %r@%h'\n"
        script = "import subprocess\nsubprocess.check_output(['git', 'branch'])\n"
        lab.laptop.write({".ssh/config": configuration, "project/train.py": script})
        lab.laptop.shell("git init --quiet")
        command = lab.start()
        assert command.finish(START_TIMEOUT)[0] == 1, command.stderr
        error = re.findall("paramserver: .*", command.stderr)[-1]
        assert "host1" in error
        assert ".git" in error
        lab.wait_for_end()
