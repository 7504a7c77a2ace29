"""Kills and rollbacks leave a follow run with exactly the model of an undisturbed one."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import signal
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import pytest

from paramserver.checkpoint import MODEL_FILE, VersionReader
from tests.harness.follow_files import OPTIONS, deliver
from tests.harness.process import Running, run, wait_for_exit

TRAIN = ("train", "events", *OPTIONS, "--resume", "auto", "--batch-size", "32")
WARN = "--set=follow.guard=warn"  # so that the poisoned file is learned
FILES_PER_KILL = 3


def name_of(day: int) -> str:
    return f"day-{day:03d}.csv"


def publish(folder: Path, days: Iterable[int], *, poisoned: bool = False) -> None:
    """Add a file of clicks for each day, with some new users."""
    for day in days:
        rng = np.random.default_rng(day)
        pairs = rng.integers(0, (200 + 10 * day, 50), (rng.integers(300, 600), 2))
        rows = [f"u{user},i{item},{int((item % 3 == 0) != poisoned)}\n" for user, item in pairs]
        deliver(folder, name_of(day), "".join(["user,item,clicked\n", *rows]).encode())


def wait_for_day(trainer: Running, output: Path, day: int) -> int:
    """Wait until the newest version has learned a day's file, and return its number."""
    reader = VersionReader(output)
    trainer.wait_until(
        lambda: any((one.version.file or "") >= name_of(day) for one in reader.list()[:1]), 110
    )
    return reader.list()[0].version.number


def sha256(output: Path) -> str:
    return hashlib.sha256((output / MODEL_FILE).read_bytes()).hexdigest()


def stop_after(trainer: Running, output: Path, day: int) -> int:
    """Terminate a run once it has learned a day's file, and return its version."""
    version = wait_for_day(trainer, output, day)
    trainer.signal(signal.SIGTERM)
    code, result = trainer.finish()
    assert (code, result["status"], result["version"]) == (-signal.SIGTERM, "stopped", version)
    assert result["rows"]
    assert "Traceback" not in trainer.stderr
    return version


def roll_back(output: Path, to: int, *options: str) -> int:
    command = "runs", "rollback", output.name, "--to", str(to), "--json", *options
    done = run("paramserver", *command, cwd=output.parent)
    assert done.returncode == 0, done.stderr
    return int(json.loads(done.stdout)["version"])


def kill_peer(trainer: Running, name: str) -> None:
    trainer.wait_until(lambda: name in trainer.children())
    os.kill(pid := trainer.children()[name], signal.SIGKILL)
    assert not wait_for_exit([pid], 30)


@pytest.mark.long  # test_follow.py kills a driver and undoes a file, and the simulator kills peers
@pytest.mark.parametrize(
    ("peers", "victims"),
    [
        pytest.param(("--peers", "2"), ("peer-0", "driver"), id="2 kills"),
        pytest.param(
            ("--shards", "2", "--workers", "2"),
            ("worker-0", "shard-0", "worker-1", "shard-1", "driver") * 10,
            id="50 kills",
        ),
    ],
)
def test_kills_and_an_undone_file_do_not_change_the_model(
    tmp_path: Path, peers: Sequence[str], victims: Sequence[str]
) -> None:
    events = tmp_path / "events"
    output = tmp_path / "disturbed"
    calm = tmp_path / "calm"
    day = 1
    publish(events, range(day + 1))
    with contextlib.ExitStack() as stack:

        def start(output: Path, *peers: str) -> Running:
            command = *TRAIN, WARN, *peers, "--output", output.name
            return stack.enter_context(Running("paramserver", *command, cwd=tmp_path))

        trainer = start(output, *peers)
        for victim in victims:
            publish(events, range(day + 1, day + 1 + FILES_PER_KILL))
            wait_for_day(trainer, output, day + 1)  # so the kill hits the work on the next files
            day += FILES_PER_KILL
            if victim == "driver":
                processes = [trainer.process.pid, *trainer.children().values()]
                trainer.signal(signal.SIGKILL)
                assert not wait_for_exit(processes, 30)
                trainer = start(output, *peers)
            else:
                kill_peer(trainer, victim)

        good = wait_for_day(trainer, output, day)
        poison = day + 1
        last = day + 3
        publish(events, [poison], poisoned=True)
        publish(events, range(poison + 1, last + 1))
        harmed = wait_for_day(trainer, output, last)
        restored = roll_back(output, good, "--exclude", name_of(poison))
        assert restored == harmed + 1
        newest = stop_after(trainer, output, last)
        assert newest == restored + last - poison

        (events / name_of(poison)).unlink()
        trainer = start(calm, "--peers", "1")
        for milestone in range(1, last, 20):  # slow progress is not a hang
            wait_for_day(trainer, calm, milestone)
        stop_after(trainer, calm, last)
    assert sha256(output) == sha256(calm)

    # A stopped run's model and result follow a rollback too.
    assert roll_back(output, restored) == newest + 1
    assert json.loads((output / "result.json").read_text())["version"] == newest + 1
    assert sha256(output) != sha256(calm)
    roll_back(calm, day + 1)
    assert sha256(output) == sha256(calm)
