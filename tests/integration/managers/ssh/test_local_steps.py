"""A script with local steps loses a worker, is stopped and resumed, and loses its driver's host.

With ``-rP``, pytest shows the losses.
"""

from pathlib import Path

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.ssh_runs import open_lab, release, steps_of
from tests.harness.scripts import train
from tests.integration.managers.ssh.test_takeover import ELECTION_OPTIONS, wait_for_standby

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.timeout(900)]

LOCAL_STEPS = ("--local-steps", "20")
"""With "auto", the runs on one machine would have other cycles than those over SSH."""
STEPS = 1500
SCRIPT = f"""
import pathlib, sys, time
import numpy as np
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

notes = pathlib.Path.home() / "test"
seed = int(sys.argv[1]) if sys.argv[1:] else 0
truth = np.cos(np.arange(300))
scales = 1 / np.sqrt(np.arange(1, 301))
model = Model(300)
run = NumpyRun(model)
for step in run.steps({STEPS}):
    random = np.random.default_rng([seed, step])
    inputs = random.standard_normal((24, 300)) * scales
    for x, y in run.split((inputs, inputs @ truth + random.standard_normal(24))):
        errors = x @ model.weights - y
        run.backward(float(errors @ errors) / len(y), errors @ x / len(y))
    model.weights -= 0.2 * (1 - step / {STEPS}) * model.gradient
    if (notes / "hold").exists():
        with open(notes / "steps", "a") as file:
            print(step, file=file)
        time.sleep(0.05)
if run.is_main:
    pathlib.Path("loss").write_text(str(np.square((model.weights - truth) * scales).sum()))
"""


def undisturbed_loss(directory: Path, seed: int) -> float:
    (directory / "train.py").write_text(SCRIPT)
    train(directory, "--workers", "3", *LOCAL_STEPS, "train.py", str(seed))
    return float((directory / "loss").read_text())


def test_the_loss_stays_within_the_spread_of_the_seeds(tmp_path: Path) -> None:
    with open_lab(3) as lab:
        driver, *others = lab.hosts
        lab.laptop.write({"project/train.py": SCRIPT})
        arguments = [*lab.on_ssh(), *ELECTION_OPTIONS, "--json", "--cpus", "1", "--detach"]
        lab.laptop.run("run", *arguments, *LOCAL_STEPS, "--output", "out", "train.py")
        lab.wait_for_steps(others[0], 45)
        scripts = [p for p, words in others[0].processes().items() if "worker" in words]
        max(scripts, key=lambda process: process.create_time()).kill()
        lab.wait_for_steps(others[0], 45)

        lab.laptop.run("runs", "stop", "out")
        lab.wait_for_end()
        lab.laptop.run("runs", "download", "out")
        lab.laptop.run("run", *arguments, "--resume", "out", "train.py")
        lab.wait_for_steps(others[1], 45)

        wait_for_standby(lab, others, steps_of(others[1])[-1])
        driver.power_off()
        lab.wait_for_steps(others[1], 45)

        driver.power_on()
        attached = lab.laptop.start("runs", "attach", "out", "--json")
        lab.wait_for_steps(driver, 5)
        release(*lab.hosts)
        code, result = attached.finish(START_TIMEOUT)
        assert code == 0, attached.stderr
        assert (result["status"], result["steps"]) == ("done", STEPS)
        loss = float((lab.laptop.project / "loss").read_text())
    seeds = [undisturbed_loss(tmp_path, seed) for seed in range(3)]
    print(f"loss {loss:.5f}; undisturbed seeds {seeds}")
    assert abs(loss - seeds[0]) <= max(seeds) - min(seeds)
