"""``--env`` and ``--env-file``: the peers get the values, and everything else only the names."""

import os
from pathlib import Path

import pytest

from nodes.cli.options import LaunchOptions
from nodes.frameworks import ScriptSession, load_script_config
from nodes.run import describe_changes, resume_options
from nodes.run.variables import read_variables, sent_variables, with_variables
from paramserver.config import LaunchConfig
from paramserver.errors import UserError
from paramserver.launch import LaunchJob, PeerCommand
from paramserver.training import Result
from tests.harness.command import error_line, run_in_process


@pytest.mark.parametrize("hosts", [None, "localhost"])
def test_only_the_environment_of_the_peers_has_the_values(
    hosts: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EXPORTED", "hush-1")
    Path("train.py").touch()
    file = tmp_path / "values.txt"
    file.write_text("# a comment\nexport FILED='hush 2'\nGIVEN=overridden\n")
    options = LaunchOptions(
        on=hosts and "ssh", hosts=hosts, env=["EXPORTED", "GIVEN=hush=3"], env_file=[file]
    )
    config = load_script_config(["project.in_place=false"], options.flags(), None)
    with ScriptSession(Result(run="a", recipe="a")) as session:
        session.prepare(config, ["train.py"], print)
        assert session._launched is not None
        job = session._launched.peers.job
    expected = {"EXPORTED": "hush-1", "FILED": "hush 2", "GIVEN": "hush=3"}
    if hosts:
        assert session._launched.launcher.variables == expected
    else:
        assert all(expected.items() <= one.environment.items() for one in job.commands.values())
    printed = capsys.readouterr().err
    resume = " ".join(resume_options(config))
    assert "hush" not in f"{job} {config} {session.result} {resume} {printed}"
    assert f"--env EXPORTED --env GIVEN --env-file {file}" in resume
    assert "not sent without --include: values.txt" in printed
    assert ("not sent without --env" in printed) == bool(hosts)
    assert "GIVEN" not in os.environ

    resumed = load_script_config([], LaunchOptions(env=["EXPORTED", "GIVEN=4"]).flags(), None)
    (warning,) = describe_changes(config, resumed, local=False)
    assert "given FILED before" in warning


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("iris --env NEVER_SET", "NEVER_SET"),
        ("iris --env hush-1", "NAME=VALUE"),
        ("iris --env-file absent", "absent"),
        ("iris --env-file broken", "line 2"),
        ("iris --env A=hush --on slurm", "slurm"),
        ("iris --env A=hush --join localhost:1", "standing cluster"),
        ("iris --env PYTHONPATH=hush --on ssh --hosts a", "PYTHONPATH"),
        ("theirs.toml", "launch.env"),
    ],
)
def test_variable_that_cannot_be_sent_is_refused(
    arguments: str, named: str, tmp_path: Path
) -> None:
    (tmp_path / "a.csv").write_text("x,y\n1,0\n2,1\n")
    (tmp_path / "broken").write_text("A=1\nB='hush\n")
    (tmp_path / "theirs.toml").write_text('data.path = "a.csv"\nlaunch.env = ["HOME"]')
    done = run_in_process("paramserver", "train", *arguments.split(), cwd=tmp_path)
    assert named in error_line(done, 2)
    assert "hush" not in done.stderr


def test_variable_cannot_put_all_workers_on_one_gpu() -> None:
    commands = {"worker-0": PeerCommand("paramserver", (), {"CUDA_VISIBLE_DEVICES": "0"})}
    job = LaunchJob("a", commands, 1, LaunchConfig(env=["CUDA_VISIBLE_DEVICES"]), Path())
    with pytest.raises(UserError, match="CUDA_VISIBLE_DEVICES"):
        with_variables(job, {"CUDA_VISIBLE_DEVICES": "2,3"})


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_quoted_values_are_unchanged(tmp_path: Path, encoding: str) -> None:
    lines = [
        *("A='ab${x}cd'", 'export B = "${A}§" # "c"', r"C='\\server\new'", r'D="C:\new \"a\""'),
        *("E=${A}/bin", "F='two", "lines'"),
    ]
    (file := tmp_path / ".env").write_bytes("\r\n".join(lines).encode(encoding))
    names = read_variables([], [file])["launch.env_from_files"]
    assert sent_variables(LaunchConfig(env_from_files=names)) == {
        "A": "ab${x}cd",
        "B": "${A}§",
        "C": r"\\server\new",
        "D": r'C:\new "a"',
        "E": "ab${x}cd/bin",
        "F": "two\nlines",
    }
