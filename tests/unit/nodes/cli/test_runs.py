"""`paramserver runs`: the list of local runs, the argument RUN, and the arguments of `set`."""

from __future__ import annotations

import json
import os
import shlex
from pathlib import Path

import pytest

from nodes.cli.runs import listing
from nodes.cli.runs.control import set_value
from nodes.cli.runs.listing import list_runs
from nodes.cli.runs.selection import parse_run
from nodes.run.detached.marker import Marker
from paramserver.cli.options import ClusterOptions
from paramserver.errors import UserError
from paramserver.training.driver.directory import RUNS, RunDirectory
from paramserver.training.result import Result
from tests.harness.checkpoints import SPEC, save
from tests.harness.command import error_line, run_in_process


def write(folder: Path, age: int, result: str | None = None, events: str | None = None) -> None:
    """Create a run directory with a checkpoint, modified ``age`` seconds after 1970-01-02."""
    folder.mkdir(parents=True, exist_ok=True)
    save(folder, 48)
    for name, text in (("result.json", result), ("events.jsonl", events)):
        if text is not None:
            (folder / name).write_text(text)
            os.utime(folder / name, (86400 + age, 86400 + age))
    os.utime(folder / "checkpoints", (86400 + age, 86400 + age))


def listed(capsys: pytest.CaptureFixture[str], folder: Path) -> list[list[str]]:
    list_runs(ClusterOptions(), folder)
    lines = capsys.readouterr().out.splitlines()
    return [[cell.strip() for cell in line.split("  ") if cell.strip()] for line in lines]


def test_resume_command_names_the_manager(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    write(tmp_path / "one", 0)
    (tmp_path / "one/recipe.toml").write_text('launch.on = "slurm"\n')
    assert listed(capsys, tmp_path)[1][0].endswith("one --on slurm")


@pytest.mark.parametrize("key", ["write_error", "waits_for"])
def test_a_hosts_text_cannot_pass_for_a_resume_command(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    def answer(rows: dict[Path, dict[str, object]], anywhere: bool) -> None:
        rows[tmp_path.resolve()][key] = "resume with: evil\nresume with: evil"

    write(tmp_path, 0)
    monkeypatch.setattr(listing, "_add_runs_on_hosts", answer)
    forged = [line for line, *_ in listed(capsys, tmp_path) if "evil" in line]
    assert [line.split()[0] for line in forged] == ["remote:", "remote:"]


def test_runs_are_listed_by_time_with_status(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    done = Result("a", "digits", "done", epochs=30, accuracy=0.97214, test_loss=0.1, loss=0.2)
    failed = Result("b", "my prices", "failed", epochs=1, test_loss=None, loss=0.25)
    event = json.dumps({"kind": "progress", "epoch": 4, "metrics": {"loss": 0.5, "accuracy": 0.9}})
    write(tmp_path / "it's done", 300, done.to_json())
    write(tmp_path / "failed run", 200, failed.to_json())
    write(tmp_path / "my flowers", 100, events=f'{event}\n{{"kind": "pro')
    write(tmp_path / "corrupt", 50, result='{"status": 3')
    write(tmp_path / "garbled", 10, events='{"epoch": "x"}\n')
    (tmp_path / "corrupt/recipe.toml").write_text('cluster.zookeeper.auth_file = "mine"\n')
    (tmp_path / "my flowers/recipe.toml").write_text('name = "iris"\n')
    (tmp_path / "no run").mkdir()
    (tmp_path / "a file").touch()

    def resume(name: str, *options: str) -> list[str]:
        words = ("--resume", shlex.quote(str(tmp_path / name)), *options)
        return [f"resume with: paramserver train {' '.join(words)}"]

    found = listed(capsys, tmp_path)
    assert all(row[0].startswith("1970-01-0") for row in found if len(row) > 1)
    assert [row[1:] if len(row) > 1 else row for row in found] == [
        ["interrupted", str(tmp_path / "garbled")],
        resume("garbled"),
        ["result.json is corrupt", str(tmp_path / "corrupt")],
        resume("corrupt", "--set", "cluster.zookeeper.auth_file=FILE"),
        [
            *("iris", "interrupted after 4 epochs", "training loss 0.5000"),
            str(tmp_path / "my flowers"),
        ],
        resume("my flowers"),
        ["my prices", "failed after 1 epoch", "training loss 0.2500", str(tmp_path / "failed run")],
        resume("failed run"),
        ["digits", "done after 30 epochs", "accuracy 0.9721", str(tmp_path / "it's done")],
    ]


def test_active_run_has_no_resume_command(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    write(
        tmp_path / "one",
        0,
        Result("one", "iris", "stopped").to_json(),
        '{"epoch": 7, "metrics": {}}\n',
    )
    with RunDirectory(tmp_path / "one", resuming=True):
        ((_, *row),) = listed(capsys, tmp_path)
    assert row == ["running after 7 epochs", str(tmp_path / "one")]
    assert len(listed(capsys, tmp_path / "one")) == 2


def test_empty_listing_suggests_training(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    list_runs(ClusterOptions())
    assert capsys.readouterr() == (
        "",
        "no runs in runs: start one with `paramserver train digits`\n",
    )


def test_runs_in_the_current_directory_are_listed(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "runs" / "one", 100, Result("a", "digits", "done").to_json(), events="{}")
    write(tmp_path / "mine", 200, Result("b", "iris", "done").to_json(), events="{}")
    write(tmp_path / "no run of ours", 300)
    assert [row[-1] for row in listed(capsys, RUNS)] == ["runs/one", "mine"]


def test_local_runs_are_listed_as_json(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    write(tmp_path / "one", 0, result='{"status": "stopped", "epochs": 2}')
    list_runs(ClusterOptions(), tmp_path, json_=True)
    (row,) = json.loads(capsys.readouterr().out)
    assert (row["directory"], row["status"], row["epochs"]) == (str(tmp_path / "one"), "stopped", 2)
    assert row["resume"] == f"paramserver train --resume {tmp_path / 'one'}"


def test_logs_of_an_ended_local_run_are_named(tmp_path: Path) -> None:
    write(tmp_path / "out", 0)
    (tmp_path / "out/peer-0.log").touch()
    finished = run_in_process("paramserver", "runs", "logs", str(tmp_path / "out"))
    assert finished.returncode == 3
    assert f"its peers' logs are {tmp_path}/out/*.log" in finished.stderr


def test_a_run_is_given_by_name_or_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write(Path("recipe"), 0)
    Path("recipe/recipe.toml").write_text("# The recipe of run first.\n")
    write(Path("script"), 0)
    Path("unrelated").mkdir()
    assert parse_run("recipe") == ("first", Path("recipe"))
    assert parse_run("./script/") == (SPEC.name, Path("script"))
    assert parse_run("third") == parse_run("runs/third") == ("third", RUNS / "third")
    assert parse_run("unrelated") == ("unrelated", RUNS / "unrelated")
    for wrong in ("", "..", "runs/..", "./unrelated", "a b", "s3://bucket/first"):
        with pytest.raises(UserError, match="neither the name nor the directory"):
            parse_run(wrong)


@pytest.mark.parametrize(
    ("assignment", "text"),
    [
        ("train.epochs=3", "only train.batch_size=N, "),
        ("train.batch_size", "a positive integer"),
        *((f"train.learning_rate={rate}", "a number from 0") for rate in ("nan", "inf", "-1", "x")),
        ("workers.a.b.enabled=no", "true or false"),
    ],
)
def test_invalid_assignment_is_refused(assignment: str, text: str) -> None:
    with pytest.raises(UserError, match=text):
        set_value([assignment], ClusterOptions())


def test_copy_of_a_detached_run_is_not_called_interrupted(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    write(tmp_path, 0)
    Marker(run="run").write(tmp_path)
    assert listed(capsys, tmp_path)[0][1] == "detached"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("list s3://bucket/runs", "s3://bucket/runs: only local directories"),
        ("delete mine", "to delete a local run, remove its directory"),
        ("export mine --join a:1", "does not connect to a cluster"),
    ],
)
def test_run_in_the_wrong_place_is_explained(tmp_path: Path, arguments: str, text: str) -> None:
    done = run_in_process("paramserver", "runs", *arguments.split(), cwd=tmp_path)
    assert text in error_line(done, 2)
