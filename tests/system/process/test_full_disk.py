"""Checkpoints survive a full file system and a writer that is killed."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.disk import fill, small_disk
from tests.harness.process import ROOT, THROTTLED_ENV, Running, environment

pytestmark = pytest.mark.usefixtures("no_orphans")

LOOP = """
import os, random, signal, sys
from pathlib import Path
from paramserver.errors import NotReady
from tests.harness.checkpoints import save, step_at
from tests.harness.disk import fill

parent, rounds, chance = Path(sys.argv[1]), int(sys.argv[2]), random.Random(sys.argv[3])
STEPS = ("open", "os.mkdir", "os.rename", "os.link", "os.remove", "os.rmdir", "os.listdir")

save(parent, 1, keep=2)
step, killed, full = 1, 0, 0
for number in range(rounds):
    kills = number % 2 == 1
    filler = fill(parent, leave=400_000 if kills else chance.randrange(8_000))
    child = os.fork()
    if child == 0:
        left = [number]  # each round is killed two file operations later

        def hook(event, arguments):
            if event in STEPS:
                left[0] -= 1
                if left[0] == -1:
                    os.kill(os.getpid(), signal.SIGKILL)

        if kills:
            sys.addaudithook(hook)
        try:
            save(parent, step + 1, keep=2)
        except NotReady:
            os._exit(3)
        os._exit(0)
    _, status = os.waitpid(child, 0)
    killed += os.WIFSIGNALED(status)
    full += os.waitstatus_to_exitcode(status) == 3
    found = step_at(parent)
    assert found in ((step + 1,) if status == 0 else (step, step + 1)), (number, step, found)
    filler.unlink()
    step = found + 1
    save(parent, step, keep=2)
    assert step_at(parent) == step
print(killed, full)
"""


def test_last_checkpoint_survives_fifty_full_disks_and_kills(tmp_path: Path, seed: int) -> None:
    disk = tmp_path / "disk"
    done = subprocess.run(
        [*small_disk(disk, "400k"), sys.executable, "-c", LOOP, str(disk), "50", str(seed)],
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    killed, full = map(int, done.stdout.split())
    assert killed > 15, "a save has dozens of file operations"
    assert full == 25


def steps(running: Running) -> int:
    """Return the step count in the last progress line."""
    return int(re.findall(r"step ([\d,]+)", running.stderr)[-1].replace(",", ""))


def test_training_continues_while_the_disk_is_full(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    arguments = [
        *("train", "digits", "--epochs", "100000", "--json"),
        *("--output", str(disk / "out"), "--set", "checkpoint.every=0.3"),
    ]
    prefix = small_disk(disk, "4m")
    with Running(
        "paramserver", *arguments, cwd=tmp_path, prefix=prefix, **THROTTLED_ENV
    ) as running:
        there = Path(f"/proc/{running.process.pid}/root{disk}")
        made = there / "out" / "checkpoints"
        running.wait_until(lambda: any(made.glob("log/*.ack")))
        filler = fill(there)
        running.wait_until(lambda: "checkpoint skipped" in running.stderr)
        running.wait_until(lambda: "  step " in running.stderr)
        reached = steps(running)
        running.wait_until(lambda: steps(running) > reached)
        before = {path.name for path in made.glob("log/*.ack")}
        assert before
        filler.unlink()
        running.wait_until(lambda: {path.name for path in made.glob("log/*.ack")} - before != set())
        running.signal(signal.SIGTERM)
        _, result = running.finish()
    assert result["status"] == "stopped"
    assert result["checkpoint"] is not None
