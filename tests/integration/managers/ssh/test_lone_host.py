"""A run goes down to one host, which is then lost. The spare finishes it with the same model."""

import re
import sys
from pathlib import Path

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.machine import Machine
from tests.harness.managers.ssh_runs import MODELS, OPTIONS, Lab, open_lab, release
from tests.harness.process import SLOW_WORKERS, WITH_SPARES, Running, run

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.timeout(900)]

SLOW_LINK = 1_000_000
RISK = r"only the host of (\w+)-\S+ trains, so a crash there would now repeat .* kept (.*)\);"
PROGRAMS = {
    "run": ("train.py",),
    "train": ("digits", "--epochs=30", "--set=model.layers=[{units=1500},{units=10}]"),
}
SCRIPT = f"""{MODELS["numpy"]}
import os, time
for step in run.steps(800):
    train(step)
    if os.path.exists(os.path.expanduser("~/test/hold")):
        time.sleep(0.3 if "HOLD_FILE" in os.environ else 0.03)
"""


def start(lab: Lab, verb: str, slow: Machine, hosts: str = "") -> Running:
    """Start a run in which one host has a slow link, and a slow device until it is released."""
    lab.laptop.variables |= WITH_SPARES
    lab.laptop.write({"project/train.py": SCRIPT})
    slow.limit_link(SLOW_LINK)
    for host in lab.hosts:
        variables = f"PYTHONPATH={SLOW_WORKERS['PYTHONPATH']}"
        if host is slow:
            variables += " HOLD_FILE=$HOME/test/hold HOLD_AFTER=0"
        host.write({"python": f'#!/bin/sh\nexport {variables}\nexec {sys.executable} "$@"\n'})
        (host.home / "python").chmod(0o755)
    hosts = hosts or ",".join(host.name for host in lab.hosts)
    on_ssh = ("--on=ssh", f"--hosts={hosts}", "--set=launch.ssh.python=~/python")
    options = (*OPTIONS, "--output=out", "--set=cluster.recovery_timeout=20")
    return lab.laptop.start(verb, *on_ssh, *options, *PROGRAMS[verb])


def wait_for_lone_host(lab: Lab, command: Running) -> tuple[Machine, str]:
    """Return the only host in use, and where the run says that its checkpoints are."""
    command.wait_until(lambda: bool(re.search(RISK, command.stderr)), START_TIMEOUT)
    name, place = re.findall(RISK, command.stderr)[-1]
    return next((host for host in lab.hosts if host.name == name), lab.laptop), place


def local_model(directory: Path, verb: str) -> bytes:
    """Train on one local peer, and return the model."""
    (directory / "train.py").write_text(SCRIPT)
    arguments = (verb, *OPTIONS, "--peers=1", "--output=out", *PROGRAMS[verb])
    done = run("paramserver", *arguments, cwd=directory, seconds=START_TIMEOUT)
    assert done.returncode == 0, done.stderr
    return (directory / "out/model.safetensors").read_bytes()


@pytest.mark.parametrize("verb", PROGRAMS)
@pytest.mark.parametrize("has_driver", [True, False])
def test_the_spare_finishes_the_run(verb: str, has_driver: bool, tmp_path: Path) -> None:
    with open_lab(2) as lab:
        lone, spare = lab.hosts if has_driver else reversed(lab.hosts)
        command = start(lab, verb, spare)
        place = f"on {spare.name}" if has_driver else "on the driver's machine"
        assert wait_for_lone_host(lab, command) == (lone, place)
        if verb == "run":
            # A main worker keeps up with the steps until its role has moved. Before that, it could
            # train on without a checkpoint.
            command.wait_until(
                lambda: bool(re.search(r"step \d{3} .* 1 spare", command.stderr)), START_TIMEOUT
            )
        lone.power_off()
        release(spare)
        code, result = command.finish(START_TIMEOUT)
        assert (code, result["status"]) == (0, "done")
        assert re.search(r"resuming from .*-step0*[1-9]", command.stderr)
        model = (lab.laptop.project / "out/model.safetensors").read_bytes()
    assert model == local_model(tmp_path, verb)


def test_the_users_machine_never_trains_alone() -> None:
    with open_lab(1) as lab:
        (host,) = lab.hosts
        command = start(lab, "run", host, f"localhost,{host.name}")
        command.wait_until(lambda: "alone: it is your machine" in command.stderr, START_TIMEOUT)
        assert "only the host of localhost" not in command.stderr
