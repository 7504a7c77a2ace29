"""`paramserver run`, with a NumPy script: its workers, their failures, and the code after the loop."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.numpy_scripts import cut_off, regression, saving, tracking
from tests.harness.numpy_scripts.runs import (
    ENV,
    STEPS_PER_EPOCH,
    assert_trained,
    copy_script,
    events,
    main_worker,
    passed,
    start,
)
from tests.harness.process import Running, children_of, environment, run, wait_for_exit

pytestmark = pytest.mark.usefixtures("no_orphans")

SMALL = ("--peers", "1", "--output", "out")


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return copy_script(tmp_path)


def complete(home: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run("paramserver", "run", *arguments, cwd=home, seconds=110, **ENV)


def alone(home: Path) -> bytes:
    """Return the file of weights that the script saves when plain ``python`` runs it."""
    (folder := home / "alone").mkdir()
    command = [sys.executable, "../code/fit.py"]
    subprocess.run(command, cwd=folder, env=environment(), timeout=110, check=True)
    assert not (folder / "runs").exists()
    return (folder / "weights.npy").read_bytes()


def advance(running: Running, home: Path, workers: int) -> None:
    """Wait until the run has had ``workers`` joins in all, and has then trained another epoch."""
    running.wait_until(lambda: len(events(home, "joined") + events(home, "recovered")) >= workers)
    epochs = len(events(home, "epoch"))
    # A newcomer enters at the start of a short epoch, and may just miss the next one.
    running.wait_until(lambda: len(events(home, "epoch")) > epochs + 2)


def test_a_flipped_bit_costs_a_worker_and_not_the_run(home: Path) -> None:
    (home / "flip").touch()
    done = complete(home, "--workers=3", "--shards=1", "--output=out", "code/fit.py")
    assert done.returncode == 0, done.stderr
    assert "differs from the other workers in Model.weights" in done.stderr
    assert (home / "weights.npy").read_bytes() == alone(home)


def test_the_result_is_that_of_one_process_whatever_is_killed(home: Path) -> None:
    (home / "slow").touch()
    options = ("--workers=3", "--shards=2", "--output=out", "--set=checkpoint.every=1")
    with start(home, *options, "code/fit.py") as running:

        def kill(*names: str) -> None:
            for pid in [running.children()[name] for name in names]:
                os.kill(pid, signal.SIGKILL)

        advance(running, home, 3)
        children = running.children()
        main = main_worker(home)
        kill(next(name for name in ("worker-1", "worker-2") if children[name] != main))
        advance(running, home, 4)
        kill("shard-0")
        advance(running, home, 4)
        running.wait_until(lambda: any(home.glob("out/checkpoints/log/*.ack")))
        kill("worker-0", "worker-1", "worker-2")
        running.wait_until(lambda: "(restart 1/" in running.stderr)
        (home / "slow").unlink()
        code, result = running.finish()
    assert (code, result["steps"]) == (0, regression.EPOCHS * STEPS_PER_EPOCH), running.stderr
    assert "; resuming from" in running.stderr
    assert running.stderr.count("loading from code") == 1
    assert events(home, "epoch")[-1]["epoch"] == regression.EPOCHS
    assert events(home, "validation")[-1]["metrics"].keys() == {"val_norm"}
    assert (home / "weights.npy").read_bytes() == alone(home)


def test_saver_only_in_the_first_main_and_tracker_started_in_main(home: Path) -> None:
    done = complete(home, "--workers=2", "--output=out", saving.__file__)
    assert done.returncode == 0, done.stderr
    closed = [str((epoch + 1) * saving.STEPS_PER_EPOCH) for epoch in range(saving.EPOCHS)]
    assert (home / "log").read_text().splitlines() == [*closed, f"end {closed[-1]}"]
    assert done.stdout.count("finished epoch") == saving.EPOCHS
    assert "the run has no main worker" in done.stderr
    assert "code under is_main may not have completed in step 5:" in done.stdout


@pytest.mark.parametrize("in_place", ["true", pytest.param("false", marks=pytest.mark.long)])
def test_saves_skipped_without_a_main(home: Path, in_place: str) -> None:
    shutil.copy(tracking.__file__, home)
    options = ("--json", "--workers=2", "--output=out", f"--set=project.in_place={in_place}")
    done = complete(home, *options, "tracking.py")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert len(list(home.glob("step-*"))) == tracking.STEPS // 3
    assert (home / "best").read_text() == str(tracking.BEST_STEP)
    assert (home / "log").read_text().split() == [str(step) for step in range(tracking.STEPS)]
    ((first, last),) = result["main_gaps"]
    assert last == tracking.KILLED_IN
    assert first == last or in_place == "false"
    assert result["interrupted_files"] == ([] if in_place == "true" else ["log"])


@pytest.mark.parametrize("in_place", ["true", "false"])
@pytest.mark.parametrize("last_save", [cut_off.KILLED_IN, pytest.param(5, marks=pytest.mark.long)])
def test_a_save_that_is_cut_off_is_repeated_or_named(
    home: Path, in_place: str, last_save: int
) -> None:
    shutil.copy(cut_off.__file__, home)
    options = ("--json", "--workers=2", "--output=out", f"--set=project.in_place={in_place}")
    done = complete(home, *options, "cut_off.py", str(last_save))
    result = json.loads(done.stdout)
    assert result["steps"] == cut_off.STEPS
    if last_save == cut_off.KILLED_IN:
        assert (done.returncode, result["cause"]) == (1, "ScriptFailed"), done.stderr
        assert result["error"].startswith("best.bin: ")
        assert (home / "out/model.safetensors").exists()
    else:
        assert done.returncode == 0, done.stderr
        assert (home / "best.bin").stat().st_size == cut_off.SIZE


def test_arguments_reach_only_private_files_and_a_worker_is_no_rank(home: Path) -> None:
    (home / "leak.py").write_text(
        "import sys\n"
        "from tests.harness.numpy_scripts.adapter import Model, NumpyRun\n"
        "run = NumpyRun(Model(1))\n"
        "for step in run.steps(2):\n"
        "    if step: raise ValueError(sys.argv[1])\n"
    )
    arguments = ("paramserver", "run", *SMALL, "leak.py", "sesame")
    done = run(*arguments, cwd=home, seconds=110, RANK="0", WORLD_SIZE="2", **ENV)
    assert "ValueError: sesame" in done.stderr.splitlines()[-1], done.stderr
    files = filter(Path.is_file, (home / "out").rglob("*"))
    modes = {path.name: path.stat().st_mode for path in files if b"sesame" in path.read_bytes()}
    assert {"result.json", "events.jsonl", "worker-0.log"} <= modes.keys()
    assert {name for name, mode in modes.items() if mode & 0o077} == set()


def test_the_run_stops_with_a_checkpoint_if_no_new_main_worker_is_admitted(home: Path) -> None:
    done = complete(home, "--json", "--workers=2", "--output=out", saving.__file__, "unregistered")
    result = json.loads(done.stdout)
    assert (done.returncode, result["status"]) == (75, "stopped"), done.stderr
    assert "it has no main worker" in done.stderr.splitlines()[-1]
    assert "rollouts" in done.stderr
    assert (result["steps"], result["main_gaps"]) == (7, [[5, 6]])
    assert "step7" in result["checkpoint"]


@pytest.mark.long  # tests/unit/nodes/frameworks/project/test_snapshot.py imports edited modules
def test_a_replacement_executes_the_snapshot_after_the_script_was_edited(home: Path) -> None:
    (home / "slow").touch()
    with start(home, "--workers=2", "--output=out", "code/fit.py") as running:
        advance(running, home, 2)
        with (home / "code/fit.py").open("a") as file:
            file.write("syntax error\n")
        workers = {running.children()[name] for name in ("worker-0", "worker-1")}
        os.kill((workers - {main_worker(home)}).pop(), signal.SIGKILL)
        advance(running, home, 3)
        (home / "slow").unlink()
        assert running.finish()[0] == 0, running.stderr
    assert_trained(home)


@pytest.mark.long
def test_a_frozen_worker_is_evicted_and_starts_its_script_again(home: Path) -> None:
    (home / "slow").touch()
    options = ("--workers=2", "--shards=1", "--output=out", "--set=cluster.timeout=4")
    with start(home, *options, "code/fit.py", "--children") as running:
        advance(running, home, 2)
        frozen = main_worker(home)
        forked = list(children_of(frozen))
        os.kill(frozen, signal.SIGSTOP)
        running.wait_until(lambda: bool(events(home, "evicted")))
        os.kill(frozen, signal.SIGCONT)
        advance(running, home, 3)
        assert frozen in running.children().values()
        assert not wait_for_exit(forked, 30)
        (home / "slow").unlink()
        code, result = running.finish()
    assert (code, result["replaced_peers"]) == (0, 0), running.stderr
    assert (home / "weights.npy").read_bytes() == alone(home)


@pytest.mark.long
def test_the_last_worker_saves_before_it_obeys_sigterm(home: Path) -> None:
    (home / "slow").touch()
    with start(home, *SMALL, "code/fit.py") as running:
        advance(running, home, 1)
        os.kill(running.children()["worker-0"], signal.SIGTERM)
        code, result = running.finish()
    assert code == 75, running.stderr
    (home / "slow").unlink()
    resumed = run(*shlex.split(result["resume"]), cwd=home, **ENV)
    assert resumed.returncode == 0, resumed.stderr
    (steps,) = re.findall(r", after (\d+) steps", resumed.stderr)
    assert int(steps) >= result["steps"] > 0
    assert (home / "weights.npy").read_bytes() == alone(home)


def test_a_script_that_fails_in_all_workers_ends_the_run_with_one_traceback(home: Path) -> None:
    (home / "bug").touch()
    failed = complete(home, "--workers=2", "--output=out", "--json", "code/fit.py", "--epochs", "6")
    result = json.loads(failed.stdout)
    assert (failed.returncode, result["status"]) == (1, "failed"), failed.stderr
    assert failed.stderr.count("Traceback") == 1
    files = re.findall(r'File "(.*?)"', failed.stderr)
    assert set(files) == {str(home / "code/fit.py")}
    assert re.match(
        r"paramserver: worker-\d: ValueError: bad batch", failed.stderr.splitlines()[-1]
    )
    assert not passed(home)


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "shown", "error"),
    [
        ("--help", "Fits a line.", "code/fit.py ended without training"),
        ("--depth 3", "unrecognized arguments: --depth", "exited with code 2 before it joined"),
        ("--mistake alone", "", r"without training: add `run = paramserver.torch.prepare\("),
        (
            "--mistake log",
            "",
            r"code/fit.py:\d+: run.log\(\): the run reports .*at `run.log\(loss",
        ),
        ("--mistake width", "", "does not match run .*: it has parameters = "),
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
    assert "turned away" not in done.stderr
    assert not shown or done.stderr.count(shown) == 1
    assert json.loads(done.stdout)["replaced_peers"] == 0
    assert not shown or not (home / "runs").exists()


@pytest.mark.long
def test_an_error_after_the_loop_keeps_a_checkpoint_and_a_resume_repeats_that_code(
    home: Path,
) -> None:
    script = ("code/fit.py", "--epochs", "2")
    failed = complete(home, *SMALL, *script, "--mistake", "after")
    assert failed.returncode == 1
    assert failed.stderr.count("Traceback") == 1
    assert "worker-0: OSError: the disk is full" in failed.stderr.splitlines()[-1]
    assert len(passed(home)) == 2

    other = complete(home, *SMALL, "--resume", "out", *script, "--width", "4")
    assert other.returncode == 2, other.stderr
    assert (
        "paramserver run --resume out" in run("paramserver", "runs", "list", "out", cwd=home).stdout
    )
    wrong = run("paramserver", "train", "--resume", "out", cwd=home)
    assert (wrong.returncode, "paramserver run --resume out" in wrong.stderr) == (2, True)

    assert complete(home, *SMALL, "--resume", "out", *script).returncode == 0
    assert_trained(home, 2)


@pytest.mark.long
def test_a_worker_that_was_added_by_hand_fails_if_its_driver_is_killed(home: Path) -> None:
    (home / "slow").touch()
    with start(home, *SMALL, "code/fit.py") as running:
        running.wait_until(lambda: bool(events(home, "epoch")))
        (command,) = re.findall(r"on this machine with: (.*)", running.stderr)
        with Running(*shlex.split(command), cwd=home) as newcomer:
            advance(running, home, 2)
            children = list(running.children().values())
            running.signal(signal.SIGKILL)
            newcomer.wait_until(lambda: "paramserver: " in newcomer.stderr)
            assert newcomer.process.wait(60) == 75
        assert not wait_for_exit(children, 60)


@pytest.mark.long
def test_workers_join_by_hand_drain_and_stop_with_the_run(home: Path) -> None:
    (home / "slow").touch()
    with start(home, *SMALL, "code/fit.py") as running:
        running.wait_until(lambda: bool(events(home, "epoch")))
        (command,) = re.findall(r"on this machine with: (.*)", running.stderr)
        refused = run(*shlex.split(command), "--width", "7", cwd=home)
        assert refused.returncode == 2
        assert "parameters = 7" in refused.stderr
        running.wait_until(lambda: "parameters = 7" in running.stderr)
        assert "argument 1 (--width)" in refused.stderr
        refused = run(*shlex.split(command), cwd=home, OTHER_DATA="1")
        assert refused.returncode == 2, refused.stderr
        running.wait_until(lambda: running.stderr.count("was turned away") == 2)
        joins = len(events(home, "joined") + events(home, "recovered"))
        with Running(*shlex.split(command), cwd=home) as newcomer:
            advance(running, home, joins + 1)
            os.kill(running.children()["worker-0"], signal.SIGTERM)
            running.wait_until(lambda: "worker-0" not in running.children())
            epochs = len(events(home, "epoch"))
            running.wait_until(lambda: len(events(home, "epoch")) > epochs)
            running.signal(signal.SIGINT)
            code, result = running.finish()
            assert newcomer.process.wait(60) == 75
    assert (code, result["status"]) == (-signal.SIGINT, "stopped")
    assert [event["worker"] for event in events(home, "left")] == ["worker-0"]
    assert len({event["worker"] for event in events(home, "rejected")}) == 1  # with other data
    assert not passed(home)

    (home / "slow").unlink()
    assert run(*shlex.split(result["resume"]), cwd=home, **ENV).returncode == 0
    assert (home / "weights.npy").read_bytes() == alone(home)
    assert len(set((home / "set_up").read_text().splitlines())) == 1


@pytest.mark.long
def test_a_run_waits_for_a_slow_start_and_for_its_only_workers_replacement(home: Path) -> None:
    (home / "slow").touch()
    (home / "start").touch()
    with start(home, *SMALL, "--set", "cluster.recovery_timeout=8", "code/fit.py") as running:
        running.wait_until(lambda: "waiting for worker-0 to join the run" in running.stderr)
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
        running.wait_until(lambda: bool(passed(home)) and len(events(home, "epoch")) == 2)
        running.signal(signal.SIGINT)
        code, result = running.finish()
    # The checkpoint with which a loop closes lies before its last step.
    assert (code, result["status"], result["steps"]) == (-signal.SIGINT, "stopped", 9)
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
        with Running(*join, "--secret-file", "secret", "code/fit.py", cwd=home) as newcomer:
            running.wait_until(lambda: len(events(home, "joined")) == 2)
            (home / "slow").unlink()
            assert running.finish()[0] == 0, running.stderr
            assert newcomer.process.wait(60) == 0
    assert len(passed(home)) == 1
    assert_trained(home)
