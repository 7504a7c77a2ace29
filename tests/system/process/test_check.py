"""`paramserver check` passes a correct script, explains a careless one, and leaves nothing behind."""

import json
import shutil
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.harness.numpy_scripts import checked
from tests.harness.process import Running, run, wait_for_exit

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(600)]


@pytest.fixture
def home(tmp_path: Path) -> Path:
    shutil.copy(checked.__file__, tmp_path / "fit.py")
    np.save(tmp_path / "targets.npy", np.arange(160, dtype=np.float32).reshape(20, 8))
    (tmp_path / "best.npy").write_text("an earlier model")
    (tmp_path / "tmp").mkdir()
    return tmp_path


def check(home: Path, *script: str, exit_code: int) -> dict[str, Any]:
    """Return the results of the scenarios by name."""
    before = set(home.iterdir())
    done = run(
        "paramserver", "check", "--json", *script, cwd=home, seconds=580, TMPDIR=str(home / "tmp")
    )
    assert done.returncode == exit_code, done.stderr
    assert done.stderr.startswith("This executes the script")
    assert set(home.iterdir()) == before
    assert (home / "best.npy").read_text() == "an earlier model"
    assert not list(home.glob("tmp/paramserver-check-*"))
    return {scenario["name"]: scenario for scenario in json.loads(done.stdout)["scenarios"]}


@pytest.mark.long  # the README's example is checked in integration/managers/ssh/test_readme.py
def test_a_correct_script_passes(home: Path) -> None:
    results = check(home, "-m", "fit", exit_code=0)
    assert results["alone"]["summary"] == "18 steps in 3 epochs, 3 files written"
    for name in ("join", "main worker killed", "resume"):
        assert "bit for bit (disturbed after step 9 of 18)" in results[name]["summary"]
    (remark,) = results["alone again"]["findings"]
    assert "`run.state.seconds`" in remark["text"]


@pytest.mark.long  # test_comparison.py judges such differences without processes
def test_a_plain_counter_and_one_workers_metric_are_named(home: Path) -> None:
    results = check(home, "fit.py", "--careless", exit_code=1)
    assert [one["status"] for one in results.values()] == ["passed"] * 2 + ["failed"] * 4
    assert "differs in `run.state.largest`" in str(results["two workers"]["findings"])
    assert "turned away" in str(results["join"]["findings"])
    assert "the weights differ" in str(results["resume"]["findings"])
    assert "main.iteration" in results["resume"]["suspects"]


@pytest.mark.long
def test_a_lack_of_memory_does_not_hide_a_wrong_average(home: Path) -> None:
    results = check(home, "fit.py", "--average", "--large", exit_code=1)
    statuses = [one["status"] for one in results.values()]
    assert statuses == ["passed"] * 2 + ["inconclusive"] * 3 + ["failed"]
    assert "two copies" in str(results["two workers"]["findings"])
    assert "wrong at the end: `main.average`" in str(results["resume"]["findings"])


def test_an_interrupt_ends_the_run_and_removes_the_copy(home: Path) -> None:
    pid = home / "pid"
    (home / "hang.py").write_text(
        f"import os, signal\nos.symlink(str(os.getpid()), {str(pid)!r})\nsignal.pause()\n"
    )
    with Running("paramserver", "check", "hang.py", cwd=home, TMPDIR=str(home / "tmp")) as running:
        running.wait_until(pid.is_symlink)
        running.signal(signal.SIGINT)
        assert running.process.wait(60) == -signal.SIGINT
    assert not wait_for_exit([int(pid.readlink().name)], 30)
    assert not list(home.glob("tmp/paramserver-check-*"))
