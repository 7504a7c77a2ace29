"""`paramserver run`, with a NumPy script: its workers, their failures, and the code after the loop."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.numpy_scripts.runs import (
    ENV,
    assert_trained,
    copy_script,
    events,
    passed,
    start,
)
from tests.harness.process import Running, environment, run

pytestmark = pytest.mark.usefixtures("no_orphans")

SMALL = ("--peers", "1", "--output", "out")


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return copy_script(tmp_path)


def complete(home: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run("paramserver", "run", *arguments, cwd=home, seconds=110, **ENV)


def test_a_resumed_run_keeps_its_settings(home: Path) -> None:
    sets = "mode=diloco", "train.compression=bf16", "diloco.learning_rate=1", "diloco.momentum=0"
    options = [f"--set={text}" for text in sets]
    done = complete(home, *SMALL, *options, "code/fit.py", "--epochs", "2")
    assert done.returncode == 0, done.stderr
    assert "DiLoCo is not bit-identical" in done.stdout
    assert "but DiLoCo needs dozens" in done.stderr
    assert "steps, diloco with bf16\n" in done.stderr
    assert "local_steps" not in done.stdout, "more would leave even fewer rounds"
    refused = complete(home, "--resume", "out", "--set", "train.compression=int8", "code/fit.py")
    assert refused.returncode == 2
    assert "train.compression: cannot change when resuming" in refused.stderr
    done = complete(home, "--resume", "out", "code/fit.py", "--epochs", "4")
    assert done.returncode == 0, done.stderr
    assert "steps, diloco with bf16\n" in done.stderr
    assert_trained(home, 4, tolerance=0.01)


def test_a_script_that_always_fails_is_given_up_and_resumes_once_fixed(home: Path) -> None:
    (home / "bug").touch()
    failed = complete(home, *SMALL, "--json", "code/fit.py", "--epochs", "6")
    result = json.loads(failed.stdout)
    assert (failed.returncode, result["status"], result["steps"]) == (1, "failed", 20), (
        failed.stderr
    )
    assert result["replaced_peers"] == 2
    assert failed.stderr.count("Traceback") == 1
    files = re.findall(r'File "(.*?)"', failed.stderr)
    assert set(files) == {str(home / "code/fit.py")}
    assert "paramserver: worker-0: ValueError: bad batch" in failed.stderr.splitlines()[-1]
    assert not passed(home)

    (home / "bug").unlink()
    resume = shlex.split(result["resume"])
    assert resume[-3:] == ["code/fit.py", "--epochs", "6"]
    resumed = run(*resume, cwd=home, **ENV)
    assert resumed.returncode == 0, resumed.stderr
    assert resumed.stdout.startswith("loading --epochs 6 from code\nsaved the weights\ndone after")
    assert_trained(home, 6)


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "shown", "error"),
    [
        ("--help", "Fits a line.", "code/fit.py ended without training"),
        ("--depth 3", "unrecognized arguments: --depth", "exited with code 2 before its training"),
        ("--mistake break", "", "instead of `break`, pass max_steps="),
        (
            "--mistake log",
            "",
            r"code/fit.py:\d+: run.log\(\): the loss is .*at `run.log\(loss",
        ),
        ("--mistake width", "", "does not match run .*: the model has parameter weights"),
    ],
)
def test_a_mistake_gets_one_line_and_no_retry(
    home: Path, arguments: str, shown: str, error: str
) -> None:
    done = complete(home, "--workers", "2", "--json", "code/fit.py", *arguments.split())
    assert done.returncode == 2, done.stderr
    assert re.match(rf"paramserver: worker-\d: .*{error}", done.stderr.splitlines()[-1]), (
        done.stderr
    )
    assert "Traceback" not in done.stderr
    assert not shown or done.stderr.count(shown) == 1
    assert json.loads(done.stdout)["replaced_peers"] == 0
    assert not shown or not (home / "runs").exists()


@pytest.mark.long
def test_an_error_after_the_loop_keeps_the_model_and_a_resume_repeats_that_code(home: Path) -> None:
    script = ("code/fit.py", "--epochs", "2")
    failed = complete(home, *SMALL, *script, "--mistake", "after")
    assert failed.returncode == 1
    assert failed.stderr.count("Traceback") == 1
    assert "the code after the loop failed on worker-0: OSError: the disk is full" in failed.stderr
    assert (home / "out/model.safetensors").exists()
    assert len(passed(home)) == 1

    other = complete(home, *SMALL, "--resume", "out", *script, "--width", "4")
    assert other.returncode == 2
    assert "does not match the checkpoint" in other.stderr
    assert (
        "paramserver run --resume out" in run("paramserver", "runs", "list", "out", cwd=home).stdout
    )
    wrong = run("paramserver", "train", "--resume", "out", cwd=home)
    assert (wrong.returncode, "paramserver run --resume out" in wrong.stderr) == (2, True)

    assert complete(home, *SMALL, "--resume", "out", *script).returncode == 0
    assert_trained(home, 2)


@pytest.mark.long
def test_workers_join_by_hand_drain_and_stop_with_the_run(home: Path) -> None:
    (home / "slow").touch()
    with start(home, *SMALL, "code/fit.py") as running:
        running.wait_until(lambda: bool(events(home, "epoch")))
        (command,) = re.findall(r"on this machine with: (.*)", running.stderr)
        refused = run(*shlex.split(command), "--epochs", "7", cwd=home)
        assert refused.returncode == 2
        assert "epochs is 7, but 80 in the run" in refused.stderr
        running.wait_until(lambda: "epochs is 7, but 80 in the run" in running.stderr)
        with Running(*shlex.split(command), cwd=home) as joiner:
            running.wait_until(lambda: len(events(home, "joined")) == 2)
            os.kill(running.children()["worker-0"], signal.SIGTERM)
            running.wait_until(lambda: "worker-0" not in running.children())
            epochs = len(events(home, "epoch"))
            running.wait_until(lambda: len(events(home, "epoch")) > epochs)
            running.signal(signal.SIGINT)
            code, result = running.finish()
            assert joiner.process.wait(60) == 75
    assert (code, result["status"]) == (-signal.SIGINT, "stopped")
    assert [event["worker"] for event in events(home, "left")] == ["worker-0"]
    assert not events(home, "evicted")
    assert not passed(home)

    (home / "slow").unlink()
    assert run(*shlex.split(result["resume"]), cwd=home, **ENV).returncode == 0
    assert_trained(home)


@pytest.mark.long
def test_a_run_waits_for_a_slow_start_and_for_its_only_workers_replacement(home: Path) -> None:
    (home / "slow").touch()
    (home / "start").touch()
    with start(home, *SMALL, "--set", "cluster.recovery_timeout=8", "code/fit.py") as running:
        running.wait_until(lambda: "waiting for worker-0 to reach the training" in running.stderr)
        (home / "start").unlink()
        running.wait_until(lambda: bool(events(home, "epoch")))
        (home / "start").touch()
        os.kill(running.children()["worker-0"], signal.SIGKILL)
        # The notices come after 3, 6 and 12 s.
        running.wait_until(lambda: len(events(home, "preparing")) >= 3)
        (home / "slow").unlink()
        (home / "start").unlink()
        assert running.finish()[0] == 0, running.stderr
    assert_trained(home)


@pytest.mark.long
def test_ctrl_c_ends_the_code_after_the_loop(home: Path) -> None:
    (home / "finish").touch()
    with start(home, *SMALL, "code/fit.py", "--epochs", "2") as running:
        running.wait_until(lambda: bool(passed(home)))
        running.signal(signal.SIGINT)
        code, result = running.finish()
    assert (code, result["status"], result["steps"]) == (-signal.SIGINT, "stopped", 10)
    assert result["resume"] is not None
    assert not (home / "weights.npy").exists()


@pytest.mark.long
def test_a_standing_cluster_provides_the_shards_but_no_workers(home: Path) -> None:
    with Running("paramserver", "start", "--embedded", cwd=home, **ENV) as shard:
        shard.wait_until(lambda: "others join with" in shard.stderr)
        (address,) = re.findall(r"others join with --join ([\d.:]+)", shard.stderr)
        with Running(
            "paramserver", "worker", "--join", address, "--name", "own", cwd=home, **ENV
        ) as own:
            own.wait_until(lambda: "listening on" in own.stderr)
            done = complete(home, "--join", address, "--output", "out", "code/fit.py", "--spawn")
    assert done.returncode == 0, done.stderr
    assert_trained(home)
    workers = {event["worker"] for event in events(home, "joined")}
    assert workers
    assert "own" not in workers
    assert not list(home.glob("out/shard-*.log"))


@pytest.mark.long
def test_a_worker_with_the_secret_joins_by_address(home: Path) -> None:
    (home / "slow").touch()
    (home / "secret").touch(0o600)
    (home / "secret").write_text("a" * 64)
    options = ("--listen", "127.0.0.2:0", "--secret-file", "secret")
    with start(home, *SMALL, *options, "code/fit.py") as running:
        running.wait_until(lambda: bool(events(home, "epoch")))
        (address,) = re.findall(r"--join (127\.0\.0\.2:\d+)", running.stderr)
        join = ("paramserver", "worker", "--join", address)
        assert run(*join, "code/fit.py", cwd=home).returncode == 3
        with Running(*join, "--secret-file", "secret", "code/fit.py", cwd=home) as joiner:
            running.wait_until(lambda: len(events(home, "joined")) == 2)
            (home / "slow").unlink()
            assert running.finish()[0] == 0, running.stderr
            assert joiner.process.wait(60) == 0
    assert len(passed(home)) == 1
    assert (home / "unwound").read_text() == (home / "passed").read_text()
    assert_trained(home)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "code", "text"),
    [
        ("", 0, "done after 6 epochs"),
        ("bug", 1, "ValueError: bad batch"),
        ("break", 2, "pass max_steps="),
    ],
)
def test_python_runs_a_script_by_itself(home: Path, fault: str, code: int, text: str) -> None:
    if fault == "bug":
        (home / "bug").touch()
    mistake = ["--mistake", "break"] if fault == "break" else []
    done = subprocess.run(
        [sys.executable, "code/fit.py", "--epochs", "6", *mistake],
        cwd=home,
        env=environment(**ENV),
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == code, done.stderr
    assert text in done.stderr
    if not fault:
        assert list(home.glob("runs/fit-*/checkpoints/log/*.ack"))
        assert done.stdout.endswith("in step 29\nsaved the weights\n")
        assert_trained(home, 6)
