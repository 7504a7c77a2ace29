"""`paramserver run` with workers in a copy of the project, as on hosts without the user's files."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.harness.numpy_scripts.runs import ENV, start

pytestmark = pytest.mark.usefixtures("no_orphans")

OPTIONS = ("--set=project.in_place=false", "--shards=1", "--output=out")
SCRIPT = """
import atexit, os, subprocess, sys, time
from pathlib import Path

import numpy as np

from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from words import WORD

data, control = Path(sys.argv[1]), Path(sys.argv[2])
text = data.read_text()
run = NumpyRun(Model(1), microbatches=2)
run.state.folder = os.getcwd()  # a resumed run has another working copy
for epoch in run.epochs(4):
    for batch in run.steps([np.arange(2)] * 2):
        for rows in batch:
            run.backward(0.0, np.zeros(1, np.float32))
    if run.is_main:
        while epoch == 2 and (control / "hold").exists():
            (control / f"pid-{os.getpid()}").touch()
            time.sleep(0.05)
        with open("epochs.log", "a") as log:
            print(epoch, file=log)
if run.is_main:
    unclosed = open(f"{run.state.folder}/unclosed.txt", "w")
    unclosed.write(f"{WORD} {text}")
    atexit.register(Path("../at_exit.txt").write_text, "done")
    orphan = f"while kill -0 {os.getpid()}; do sleep 0.1; done; sleep 0.5; echo late"
    subprocess.Popen(orphan, shell=True, stdout=open("child.txt", "w"))
    if (control / "die").exists():
        atexit.register(os.kill, os.getpid(), 9)
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """Return a subdirectory of a repository, with a script and ignored data."""
    (home := tmp_path / "project/experiment").mkdir(parents=True)
    subprocess.run(["git", "init", "-q", home.parent], check=True)
    (home.parent / ".gitignore").write_text("*.csv\n*.log\n")
    (home / "train.py").write_text(SCRIPT)
    (home / "words.py").write_text("WORD = 'original'")
    (home / "rows.csv").write_text("rows")
    return home


def test_a_new_main_worker_has_the_snapshot_and_all_files_come_home(
    home: Path, tmp_path: Path
) -> None:
    (tmp_path / "hold").touch()
    script = ("-m", "train", str(home / "rows.csv"), str(tmp_path))
    with start(home, *OPTIONS, "--workers=1", "--include=rows.csv", *script) as running:
        log = home / "epochs.log"
        running.wait_until(lambda: log.exists() and log.read_text() == "0\n1\n")
        running.wait_until(lambda: any(tmp_path.glob("pid-*")))
        (home / "words.py").write_text("WORD = 'edited'")
        (home / "rows.csv").unlink()
        os.kill(int(next(tmp_path.glob("pid-*")).name.removeprefix("pid-")), signal.SIGKILL)
        (tmp_path / "hold").unlink()
        code, result = running.finish()
    assert (code, result["replaced_peers"]) == (0, 1), running.stderr
    assert log.read_text().startswith("0\n1\n0\n"), (
        "the new main worker appends to the returned file"
    )
    assert log.read_text().endswith("2\n3\n")
    assert (home / "unclosed.txt").read_text() == "original rows"
    assert (home / "child.txt").read_text() == "late\n"
    assert (home.parent / "at_exit.txt").read_text() == "done"
    assert "returned by the main worker: ../at_exit.txt, child.txt" in running.stderr


def test_forgotten_data_is_named_and_the_traceback_has_the_users_paths(home: Path) -> None:
    (home / "train.py").write_text("import os\nassert os.path.exists('rows.csv')")
    with start(home, *OPTIONS, "--workers=1", "train.py") as running:
        code, result = running.finish()
    assert code == 1
    assert "not sent (rows.csv), add --include" in result["error"]
    assert f'File "{home}/train.py", line 2' in running.stderr


def test_lost_files_fail_the_run_and_a_resume_writes_them(home: Path, tmp_path: Path) -> None:
    (tmp_path / "die").touch()
    arguments = (*OPTIONS, "--include=rows.csv", "train.py", "rows.csv", str(tmp_path))
    with start(home, "--workers=2", *arguments) as running:
        code, result = running.finish()
    assert (code, result["status"]) == (75, "failed"), running.stderr
    assert "unclosed.txt" in result["error"]
    assert "--include rows.csv" in result["resume"]
    assert not (home / "unclosed.txt").exists()
    (tmp_path / "die").unlink()
    (home / "words.py").write_text("WORD = 'edited'")
    with start(home, "--workers=1", "--resume=auto", *arguments) as running:
        assert running.finish()[0] == 0, running.stderr
    assert "code has changed" in running.stderr
    assert (home / "unclosed.txt").read_text() == "edited rows"
    assert (home / "epochs.log").read_text().startswith("0\n1\n2\n3\n")


TWO_HOSTS = """
import os, sys
from pathlib import Path

import numpy as np

from nodes.frameworks.worker.setup import current_group
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

if current_group().claim_main():  # as accelerate does before prepare()
    Path("vocabulary").write_text("words")
current_group().offer_files()
seen = [Path("vocabulary").read_text()]
run = NumpyRun(Model(1), microbatches=2)
for epoch in run.epochs(2):
    for batch in run.steps([np.arange(2)]):
        for rows in batch:
            run.backward(0.0, np.zeros(1, np.float32))
    if run.is_main:
        Path("best.pt").write_text(str(epoch))
    run.broadcast(None) if epoch else run.barrier()
    seen.append(Path("best.pt").read_text())
with open(sys.argv[1], "a") as report:
    print(*seen, os.getcwd(), file=report)
"""


def test_workers_in_other_copies_read_the_main_workers_files(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "train.py").write_text(TWO_HOSTS)
    (home / "best.pt").write_text("earlier")
    (tmp_path / "sitecustomize.py").write_text(
        "import os, socket\nsocket.gethostname = lambda pid=os.getpid(): f'box{pid}'"
    )
    report = tmp_path / "report"
    monkeypatch.setitem(ENV, "PARAMSERVER_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setitem(ENV, "PYTHONPATH", f"{tmp_path}:{Path(__file__).parents[3]}")
    with start(home, *OPTIONS, "--workers=2", "train.py", str(report)) as running:
        assert running.finish()[0] == 0, running.stderr
    lines = set(report.read_text().splitlines())
    assert [line.split()[:3] for line in lines] == 2 * [["words", "0", "1"]]
    assert not list(tmp_path.glob("cache/datasets/*/files")), "only the blobs stay"
