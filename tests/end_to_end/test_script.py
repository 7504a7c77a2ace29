"""`paramserver run` trains with a NumPy script, and replaces the workers that are killed."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.harness.command import run_in_process
from tests.harness.numpy_scripts import regression
from tests.harness.numpy_scripts.runs import (
    STEPS_PER_EPOCH,
    assert_trained,
    copy_script,
    events,
    main_worker,
    passed,
    start,
)
from tests.harness.process import children_of, wait_for_exit

pytestmark = pytest.mark.usefixtures("no_orphans")


def test_killed_main_workers_are_replaced_in_and_after_the_loop(tmp_path: Path) -> None:
    home = copy_script(tmp_path)
    (home / "slow").touch()
    (home / "finish").touch()
    with start(home, "--workers", "2", "--output", "out", "code/fit.py", "--children") as running:
        # A new main worker may repeat the line that its predecessor has only just printed.
        running.wait_until(lambda: "finished epoch 1" in running.stderr)
        victim = main_worker(home)
        forked = [pid for pid, words in children_of(victim).items() if "--name" in words]
        os.kill(victim, signal.SIGKILL)
        running.wait_until(lambda: bool(events(home, "recovered")))
        assert len(forked) == 1
        assert not wait_for_exit(forked, 30)
        (home / "slow").unlink()
        # The checkpoint before the last step is written in the background. Without it, epochs would be
        # repeated. Its event may come before or after that step, so only its directory identifies it.
        last = f"-step{regression.EPOCHS * STEPS_PER_EPOCH - 1}-"
        running.wait_until(
            lambda: any(last in one["directory"] for one in events(home, "checkpoint"))
        )
        running.wait_until(lambda: len(passed(home)) == 1)
        os.kill(passed(home)[0], signal.SIGKILL)
        running.wait_until(lambda: len(passed(home)) == 2)
        (home / "finish").unlink()
        code, result = running.finish()
    assert (code, result["status"]) == (0, "done"), running.stderr
    assert result["examples"] == regression.EXAMPLES * regression.EPOCHS
    assert_trained(home)
    assert len(passed(home)) == 2
    assert running.stderr.count("loading --children from code\n") == 1
    assert running.stderr.count("saved the weights\n") == 1
    assert running.stderr.count("finished epoch 0\n") == 1
    assert running.stderr.count("finished epoch 30\n") == 1
    assert len(set((home / "set_up").read_text().splitlines())) == 1
    assert not list(home.glob("out/.states-*"))
    exported = run_in_process("paramserver", "runs", "export", "out", cwd=home).stdout.strip()
    assert (home / exported).read_bytes() == (home / "out/model.safetensors").read_bytes()
