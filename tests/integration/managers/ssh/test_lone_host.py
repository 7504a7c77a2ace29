"""A run goes down to one host, which is then lost. The spare finishes it with the same model."""

import re
from pathlib import Path

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.machine import Machine
from tests.harness.managers.ssh_runs import MODELS, OPTIONS, Lab, open_lab
from tests.harness.process import WITH_SPARES, Running, run

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.timeout(900)]

SLOW_LINK = 1_000_000
RISK = r"only the host of (\w+)-\S+ trains, so a crash there would now repeat .* kept (.*)\);"
PROGRAMS = {
    "run": ("train.py",),
    "train": ("digits", "--epochs=60", "--set=model.layers=[{units=1500},{units=10}]"),
}
SCRIPT = f"""{MODELS["numpy"]}
import pathlib, time
for step in run.steps(1500):
    train(step)
    time.sleep(0.02 * (pathlib.Path.home() / "test/hold").exists())
"""


def start(lab: Lab, verb: str, *options: str, hosts: str = "") -> Running:
    """Start a run whose link is so slow that any host is faster alone."""
    lab.laptop.variables |= WITH_SPARES
    lab.laptop.write({"project/train.py": SCRIPT})
    lab.hosts[-1].limit_link(SLOW_LINK)
    common = (*OPTIONS, "--output=out", "--set=cluster.recovery_timeout=20")
    return lab.laptop.start(verb, *lab.on_ssh(hosts), *common, *options, *PROGRAMS[verb])


def wait_for_lone_host(lab: Lab, command: Running) -> tuple[Machine, str]:
    """Return the only host in use, and where the run says that its checkpoints are."""
    command.wait_until(lambda: bool(re.search(RISK, command.stderr)), START_TIMEOUT)
    name, place = re.findall(RISK, command.stderr)[-1]
    return next((host for host in lab.hosts if host.name == name), lab.laptop), place


def local_model(directory: Path, verb: str, *options: str) -> bytes:
    """Train on one local peer, and return the model."""
    (directory / "train.py").write_text(SCRIPT)
    arguments = (verb, *OPTIONS, "--peers=1", "--output=out", *options, *PROGRAMS[verb])
    done = run("paramserver", *arguments, cwd=directory, seconds=START_TIMEOUT)
    assert done.returncode == 0, done.stderr
    return (directory / "out/model.safetensors").read_bytes()


@pytest.mark.parametrize("verb", PROGRAMS)
def test_the_spare_finishes_the_run(verb: str, tmp_path: Path) -> None:
    with open_lab(2) as lab:
        command = start(lab, verb)
        lone, _ = wait_for_lone_host(lab, command)
        lone.power_off()
        for host in lab.hosts:
            (host.home / "test/hold").unlink()
        code, result = command.finish(START_TIMEOUT)
        assert (code, result["status"]) == (0, "done")
        assert re.search(r"resuming from .*-step0*[1-9]", command.stderr)
        model = (lab.laptop.project / "out/model.safetensors").read_bytes()
    assert model == local_model(tmp_path, verb)
