"""A script that a laptop runs on SSH hosts, and the checks of what it leaves on each machine.

Each worker notes its steps in ``~/test/steps``, so no check relies on the run's own account. While
``~/test/hold`` exists, each step is slower than the one before. A test thus reaches the first steps at
once, and has several minutes until the last one.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.harness.managers import intruder
from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.laptop import Laptop, open_laptop
from tests.harness.managers.machine import Machine
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.ssh import Host, open_ssh
from tests.harness.process import Running, run
from tests.harness.users import FIRST_UID

STEPS = 200
WEIGHTS = 100_000
CLEANUP_TIMEOUT = 30.0
OPTIONS = ("--json", "--microbatches", "4", "--cpus", "1", "--set", "device.select=numpy")
RESULTS = ("out/model.safetensors", "best.pt")
FRAMEWORKS = ["numpy", pytest.param("torch", marks=pytest.mark.long)]
MODELS = {
    "numpy": f"""
import numpy as np
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

model = Model({WEIGHTS})
run = NumpyRun(model)
direction = np.cos(np.arange({WEIGHTS}, dtype="float32"))

def train(step):
    for x in run.split(np.sin(np.arange(8.0) + step)):
        run.backward(float(x.mean()), model.weights - direction * float(x.mean()))
    model.weights -= 0.01 * model.gradient

def save(path):
    model.weights[:100].tofile(path)
""",
    "torch": f"""
import torch
import paramserver.torch

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear({WEIGHTS // 100}, 100))
optimizer = torch.optim.Adam(model.parameters())
run = paramserver.torch.prepare(model, optimizer)

def train(step):
    optimizer.zero_grad()
    for x in run.split(torch.randn(8, {WEIGHTS // 100})):
        run.backward((model(x) - x[:, :100]).square().mean())
    optimizer.step()

def save(path):
    torch.save(model[1].bias.detach().clone(), path)
""",
}
LOOP = f"""
import os, pathlib, socket, time

notes = pathlib.Path.home() / "test"
(notes / "variable").write_text(os.getenv("TOKEN", "")[::-1])
if run.is_main:
    log = open("train.log", "a", buffering=1)
for step in run.steps({STEPS}):
    train(step)
    if run.is_main:
        print(step, socket.gethostname(), file=log)
        if step % 10 == 9:
            save("best.pt")
    with open(notes / "steps", "a") as file:
        print(step, file=file)
    if (notes / "hold").exists():
        time.sleep((step / 100) ** 2)
print("the script has ended")
"""


@cache
def local_results(framework: str) -> list[bytes]:
    """Return the content of `RESULTS` after a run on one local worker."""
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        (home / "test").mkdir()
        (home / "train.py").write_text(MODELS[framework] + LOOP)
        command = ("run", "--peers", "1", *OPTIONS, "--output", "out", "train.py")
        done = run("paramserver", *command, cwd=home, seconds=START_TIMEOUT, HOME=name)
        assert done.returncode == 0, done.stderr
        return [(home / one).read_bytes() for one in RESULTS]


def _complete_lines(path: Path) -> list[str]:
    return path.read_text().split("\n")[:-1] if path.exists() else []


def steps_of(machine: Machine) -> list[int]:
    """Return the steps that a machine's workers have taken, in order."""
    return list(map(int, _complete_lines(machine.home / "test/steps")))


def release(*machines: Machine) -> None:
    """Let the workers of these machines run at full speed."""
    for machine in machines:
        (machine.home / "test/hold").unlink(missing_ok=True)


def run_name(command: Running) -> str:
    """Wait until a command has printed the name of its run, and return it."""
    pattern = re.compile(r"\brun ([\w-]+-\d{8}-\d{6}-\w{4})")
    command.wait_until(lambda: bool(pattern.search(command.stderr)), START_TIMEOUT)
    return pattern.findall(command.stderr)[0]


def intrude(machine: Machine) -> dict[str, list[str]]:
    """Return what `intruder` finds as another user of a machine."""
    command = [*machine.prefix_of(FIRST_UID), sys.executable, "-I", intruder.__file__]
    command += [str(machine.uid), "/home", "/tmp", "/dev/shm"]
    return json.loads(subprocess.check_output(command, timeout=START_TIMEOUT))


@dataclass(frozen=True)
class Lab:
    """A laptop whose project has the script, and its hosts."""

    laptop: Laptop
    hosts: Sequence[Host]
    framework: str

    def on_ssh(self, hosts: str = "") -> list[str]:
        """Return the options that choose these hosts, or else all of them."""
        hosts = hosts or ",".join(host.name for host in self.hosts)
        return ["--on", "ssh", "--hosts", hosts, "--set", f"launch.ssh.python={sys.executable}"]

    def start(self, *options: str, hosts: str = "") -> Running:
        """Start the script with ``out`` as the run's directory, and wait for the first line."""
        arguments = [*self.on_ssh(hosts), *OPTIONS, "--output", "out", *options]
        command = self.laptop.start("run", *arguments, "train.py")
        command.wait_until(lambda: bool(command.stderr), START_TIMEOUT)
        return command

    def detach(self, *options: str, hosts: str = "") -> str:
        """Run the script with ``--detach``, and return the run's name."""
        command = self.start("--detach", *options, hosts=hosts)
        code, result = command.finish(START_TIMEOUT)
        assert (code, result["status"]) == (0, "detached"), command.stderr
        return result["run"]

    def attach(self, name: str) -> Running:
        """Attach to a run."""
        return self.laptop.start("runs", "attach", name, "--json")

    def log(self) -> list[tuple[int, str]]:
        """Return the steps in the laptop's copy of the script's log, with the hosts that wrote them."""
        lines = _complete_lines(self.laptop.project / "train.log")
        return [(int(step), host) for step, host in map(str.split, lines)]

    def processes(self) -> list[str]:
        """Describe the users' processes on all hosts."""
        return [
            f"{host.name}: {' '.join(words)}"
            for host in self.hosts
            for words in host.processes().values()
        ]

    def wait_for_steps(self, machine: Machine, count: int) -> None:
        """Wait until a machine has taken ``count`` further steps."""
        target = len(steps_of(machine)) + count

        def has_taken_them() -> bool:
            assert self.laptop.processes() or self.processes(), "the run has ended"
            return len(steps_of(machine)) >= target

        wait_for(has_taken_them, self.processes, START_TIMEOUT)

    def wait_for_log(self, command: Running) -> None:
        """Wait until the laptop's copy of the open log has a step that has not been taken yet."""
        taken = max(step for host in self.hosts for step in [0, *steps_of(host)])
        command.wait_until(lambda: any(step > taken for step, _ in self.log()), START_TIMEOUT)

    def wait_for_end(self) -> None:
        """Wait until the peers have exited, and assert that all other processes follow in time."""
        wait_for(lambda: not any(one.peers() for one in self.hosts), self.processes, START_TIMEOUT)
        wait_for(lambda: not self.processes(), self.processes, CLEANUP_TIMEOUT)

    def finish(self, command: Running) -> dict[str, Any]:
        """Assert that a command brings home the results of a local run, and leaves no process.

        The result is what the command has printed.
        """
        code, result = command.finish(START_TIMEOUT)
        assert (code, result["status"], result["steps"]) == (0, "done", STEPS), command.stderr
        wait_for(lambda: not self.processes(), self.processes, CLEANUP_TIMEOUT)
        wait_for(lambda: not self.laptop.processes(), self.laptop.processes, CLEANUP_TIMEOUT)
        for name, expected in zip(RESULTS, local_results(self.framework), strict=True):
            assert (self.laptop.project / name).read_bytes() == expected, name
        return dict(result)

    def assert_undisturbed(self) -> None:
        """Assert that every host has taken each step once, and that the whole log has come home."""
        for host in self.hosts:
            assert steps_of(host) == list(range(STEPS)), f"{host.name}: {steps_of(host)}"
        assert [step for step, _ in self.log()] == list(range(STEPS)), self.log()


@contextlib.contextmanager
def open_lab(hosts: int, framework: str = "numpy") -> Iterator[Lab]:
    """Yield a laptop and hosts that all hold their steps. A failed test shows the hosts' logs."""
    with open_ssh(hosts) as network, open_laptop(network) as laptop:
        laptop.write({"project/train.py": MODELS[framework] + LOOP})
        for machine in (laptop, *network.hosts):
            machine.write({"test/hold": ""})
            (machine.home / "test").chmod(0o700)
        try:
            yield Lab(laptop, network.hosts, framework)
        except BaseException:
            for machine in (laptop, *network.hosts):
                for log in machine.home.rglob("*.log"):
                    if log.name != "train.log":
                        with contextlib.suppress(OSError):
                            print(log, log.read_text()[-3000:], sep="\n")
            raise
