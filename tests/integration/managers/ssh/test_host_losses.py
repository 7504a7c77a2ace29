"""A script's run loses several SSH hosts at once, and its survivors go on.

With ``-rP``, pytest shows the pause of each case. `scripts/simulate --scripts` covers the same losses
in virtual time, so only one case is not marked `long`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.ssh import Host, open_ssh
from tests.harness.process import Running, run

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

STEPS = 100
SCRIPT = f"""
import os, sys, time
import torch
from torch import nn
import paramserver.torch

saves = "--save" in sys.argv
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(512, 1024), nn.ReLU(), nn.Dropout(0.1), nn.Linear(1024, 1))
run = paramserver.torch.prepare(model)
if saves and run.is_main:
    open(os.path.expanduser("~/main"), "w").close()
for step in run.steps({STEPS}):
    model.zero_grad()
    for x in run.split(torch.randn(32, 512)):
        run.backward((model(x) - x[:, :1]).square().mean())
        if step >= 12 and os.path.exists(sys.argv[1]):
            time.sleep(0.2)
    for parameter in model.parameters():
        parameter.data.add_(parameter.grad, alpha=-1e-3)
    if saves and step % 10 == 9 and run.is_main:
        torch.save(model.state_dict(), f"step-{{step}}.pt")
    with open(os.path.expanduser("~/steps"), "a") as file:
        print(step, time.time(), file=file)
"""
OPTIONS = ("--json", "--microbatches", "8", "--cpus", "1", "--output", "out")
OPTIONS += ("--set", "device.select=numpy")  # otherwise each new host would probe its OpenCL device
MODEL = "out/model.safetensors"


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a run on one local worker."""
    pytest.importorskip("torch")
    directory = tmp_path_factory.mktemp("undisturbed")
    (directory / "train.py").write_text(SCRIPT)
    command = ("run", "--peers", "1", *OPTIONS, "train.py", "absent", "--save")
    done = run("paramserver", *command, cwd=directory, seconds=START_TIMEOUT, HOME=str(directory))
    assert done.returncode == 0, done.stderr
    return directory


def steps_of(host: Host) -> list[tuple[int, float]]:
    """Return each step that a host's workers have taken, with the time at which it ended."""
    path = host.home / "steps"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [(int(step), float(time)) for step, time in map(str.split, lines)]


def train_through_loss(
    directory: Path,
    hosts: int,
    choose_victims: Callable[[Sequence[Host]], Sequence[Host]],
    *,
    silently: bool,
    options: Sequence[str] = (),
    arguments: Sequence[str] = (),
) -> dict[str, Any]:
    """Train in ``directory/project``, check that no survivor repeats a step, and return the result."""
    project = directory / "project"
    hold = directory / "shared/hold"
    for path, text in ((project / "train.py", SCRIPT), (hold, "")):
        path.parent.mkdir()
        path.write_text(text)
    with open_ssh(hosts, shared=[hold.parent]) as network:
        on_ssh = (*network.options, "--driver", "localhost")  # so that any host may be lost
        command = ("run", *on_ssh, *OPTIONS, *options, "train.py", str(hold), *arguments)
        with Running(
            "paramserver", *command, cwd=project, prefix=network.sandbox.prefix
        ) as running:
            running.wait_until(
                lambda: all(len(steps_of(host)) > 12 for host in network.hosts), START_TIMEOUT
            )
            victims = choose_victims(network.hosts)
            network.lose(victims, silently=silently)
            hold.unlink()
            code, result = running.finish(START_TIMEOUT)
        assert (code, result["status"], result["restarts"]) == (0, "done", 0), running.stderr
        assert all(steps_of(host)[-1][0] < STEPS - 1 for host in victims)
        for host in set(network.hosts) - set(victims):
            steps, times = zip(*steps_of(host), strict=True)
            assert steps == tuple(range(STEPS)), running.stderr
    print(running.stderr)
    print(f"pause: {max(b - a for a, b in itertools.pairwise(times)):.1f} s")
    return result


def losses() -> list[Any]:
    subsets = [(4, lost) for count in (2, 3) for lost in itertools.combinations(range(4), count)]
    cases = [(*subset, silently) for subset in subsets for silently in (False, True)]
    cases.append((8, tuple(range(7)), True))
    return [
        pytest.param(
            hosts,
            lost,
            silently,
            id=f"{''.join(map(str, lost))}-of-{hosts}-{'power' if silently else 'kill'}",
        )
        for hosts, lost, silently in cases
    ]


# test_any_one_host_carries_the_run_on simulates this, and test_local_driver.py reboots a host.
@pytest.mark.long
@pytest.mark.parametrize(("hosts", "lost", "silently"), losses())
def test_survivors_repeat_no_step(
    hosts: int, lost: Sequence[int], silently: bool, tmp_path: Path, undisturbed: Path
) -> None:
    train_through_loss(tmp_path, hosts, lambda every: [every[i] for i in lost], silently=silently)
    assert (tmp_path / "project" / MODEL).read_bytes() == (undisturbed / MODEL).read_bytes()


@pytest.mark.long
def test_driver_stands_in_for_the_only_shard(tmp_path: Path, undisturbed: Path) -> None:
    options = ("--workers", "3", "--shards", "1")
    train_through_loss(tmp_path, 3, lambda every: every[:1], silently=True, options=options)
    assert (tmp_path / "project" / MODEL).read_bytes() == (undisturbed / MODEL).read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("silently", [False, True], ids=["kill", "power"])
def test_all_files_are_saved_after_losing_the_main_worker_and_another_host(
    silently: bool, tmp_path: Path, undisturbed: Path
) -> None:
    def main_and_another(hosts: Sequence[Host]) -> Sequence[Host]:
        return sorted(hosts, key=lambda host: not (host.home / "main").exists())[:2]

    train_through_loss(tmp_path, 4, main_and_another, silently=silently, arguments=["--save"])
    project = tmp_path / "project"
    assert (project / MODEL).read_bytes() == (undisturbed / MODEL).read_bytes()
    for step in range(9, STEPS, 10):
        (saved,) = project.rglob(f"step-{step}.pt")
        assert saved.read_bytes() == (undisturbed / saved.name).read_bytes()
