"""The choice of the driver's host, and the commands that find a run by its record."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.cli.runs import listing
from nodes.cli.runs.selection import find_record
from nodes.run import RunRecord, RunSettings, choose_driver, find_records
from nodes.run.detached.marker import Marker
from nodes.run.detached.origin import RunOrigin
from nodes.run.detached.ssh.record import FORMAT, RECORD_FILE, SshRunInfo
from nodes.run.driver.hosts import Survey
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.config import ClusterConfig, ScriptRunSpec, SshConfig
from paramserver.errors import NotReady, UserError
from paramserver.launch import Packages, PeerTemplates, SurveyedHost
from paramserver.remote import DaemonSettings, StoredRun
from paramserver.rpc import PROTOCOL
from paramserver.training import RunDirectory
from tests.harness.command import run_in_process
from tests.unit.paramserver.remote.test_stored_run import SUBMISSION

HOSTS = {
    "localhost": SurveyedHost("localhost", is_ready=True),
    "down": SurveyedHost("down"),
    "closed": SurveyedHost("closed", is_ready=True),
    "a": SurveyedHost("a", is_ready=True, address="10.0.0.1"),
    "b": SurveyedHost("b", is_ready=True, address="10.0.0.2"),
}


@pytest.fixture(autouse=True)
def _machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def survey(settings: RunSettings, *_: object) -> Survey:
        return Survey([HOSTS[name] for name in settings.launch.ssh.hosts], Packages((), {}))

    monkeypatch.setattr("nodes.run.detached.ssh.submitting.survey_for", survey)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


def choose(hosts: str, driver: str | None = None, *, detach: bool = False) -> str | None:
    settings = RunSettings.model_validate(
        {"launch": {"on": "ssh", "ssh": {"hosts": hosts, "driver": driver}}}
    )
    session: Any = SimpleNamespace(
        location=Path(), directory=Path(), result=SimpleNamespace(run="r")
    )
    return choose_driver(session, settings, None, detach=detach)


@pytest.mark.parametrize(
    ("hosts", "driver", "expected"),
    [
        ("localhost,down,closed,b,a", None, "b"),
        ("a,b", "b", "b"),
        ("a,b", "localhost", None),
        ("localhost,down", None, None),
        ("closed", None, None),
    ],
)
def test_the_user_is_told_exactly_if_the_driver_stays(
    hosts: str, driver: str | None, expected: str | None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert choose(hosts, driver) == expected
    assert capsys.readouterr().err.count("must stay on") == (expected is None)


def test_the_driver_never_stays_against_an_option() -> None:
    with pytest.raises(NotReady, match="--detach"):
        choose("closed", detach=True)
    with pytest.raises(NotReady, match="--driver closed"):
        choose("a,closed", "closed")
    with pytest.raises(UserError, match="--detach"):
        choose("a", "localhost", detach=True)
    with pytest.raises(UserError, match="--driver"):
        choose("a", "b")


def submit(directory: str) -> RunRecord:
    record = RunRecord.create("mine")
    daemons = DaemonSettings(
        run="mine",
        submission=record.folder.name,
        cluster=ClusterConfig(),
        secret="00",
        module="",
        templates=PeerTemplates(shard="", worker="", is_script=False, chosen_gpus={}),
        variables={"TOKEN": "hunter2"},
        port=1,
    )
    path = Path(directory).resolve()
    path.mkdir(exist_ok=True)
    Marker(run="mine").write(path)
    record.write(
        SshRunInfo(
            directory=path,
            daemons=daemons,
            config=SshConfig(),
            packages=Packages((), {}),
            status_port=0,
            hosts=HOSTS,
            release="0.0.7",
            protocol=PROTOCOL,
        )
    )
    return record


def test_a_name_means_the_submission_that_the_hosts_still_have() -> None:
    first = submit("first")
    second = submit("second")
    with pytest.raises(UserError, match="second"):
        find_record("mine")
    assert find_record("first").folder == first.folder
    first.close()
    first.forget_hosts(HOSTS)
    assert find_record("mine").folder == second.folder
    submit("third")
    assert {one.read().directory.name for one in find_records()} == {"second", "third"}


def test_a_record_is_private_and_forgets_the_variables() -> None:
    record = submit("out")
    assert record.folder.stat().st_mode & 0o077 == 0
    (other,) = find_records("mine")
    record.close()
    record.forget_hosts(HOSTS.keys() - {"a"})
    assert list(other.read().hosts) == ["a"]
    assert not any("hunter2" in file.read_text() for file in record.folder.iterdir())


def test_a_run_on_its_hosts_is_not_resumed_a_second_time() -> None:
    submit("out")
    done = run_in_process("paramserver", "train", "--resume", "out")
    assert done.returncode == 2
    assert "runs attach out" in done.stderr


@pytest.fixture
def followed(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """Replace the watcher, and list the run's directory and the copy's for each that is created."""
    directories = []

    def watcher(run: Any, _: object, download: Any) -> None:
        directories.append((str(run.directory), str(download.directory)))
        raise NotReady("followed")

    monkeypatch.setattr("nodes.cli.attached.RunWatcher", watcher)
    return directories


@pytest.mark.parametrize(
    "command",
    ["runs attach new", "runs attach mine --output new", "train iris --output new --resume auto"],
)
def test_a_run_follows_its_directory(command: str, followed: list[tuple[str, str]]) -> None:
    submit("out")
    run_in_process("paramserver", "runs", "attach", "mine", "--output", "copy")
    Path("out").rename("new")
    run_in_process("paramserver", *command.split())
    assert followed == [("out", "copy"), ("new", "new")]


def test_a_command_that_was_killed_after_its_download_is_completed(
    followed: list[tuple[str, str]],
) -> None:
    submit("out")
    state = StoredRun(LocalDirectory(Path()), "mine").submit(SUBMISSION, 1.0)
    Marker(run="mine", final=state.updated(status="done")).write(Path("out"))
    run_in_process("paramserver", "runs", "attach", "out")
    assert followed == [("out", "out")]


@pytest.mark.parametrize("was_killed", [False, True])
def test_a_run_that_is_given_up_frees_its_directory(was_killed: bool) -> None:
    record = submit("out")
    with record.editing() as info:
        info.hosts = {}
        if was_killed:
            info.is_submitting = True
    if was_killed:
        assert "repeat it" in run_in_process("paramserver", "runs", "attach", "out").stderr
        with RunDirectory(Path("out")):  # as if that command were still at work
            run_in_process("paramserver", "run", "--output", "out", "absent.py")
        assert not record.read().is_closed
    else:
        run_in_process("paramserver", "runs", "delete", "mine", "--yes")
    done = run_in_process("paramserver", "run", "--output", "out", "absent.py")
    assert "absent.py" in done.stderr
    assert record.read().is_closed


def test_the_listed_command_resumes_a_script_over_ssh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "read_checkpoint_spec", lambda _: ScriptRunSpec)
    monkeypatch.setattr(listing, "_outcome", lambda *_: listing.Outcome(status="stopped"))
    Path("runs/out/checkpoints").mkdir(parents=True)
    origin = RunOrigin(name="t", settings={"launch": {"on": "ssh"}}, recipe={})
    Marker(run="mine", origin=origin).write(Path("runs/out"))
    listed = run_in_process("paramserver", "runs", "list").stdout
    assert "paramserver run --resume runs/out --on ssh SCRIPT ARGS  # and your options" in listed


def test_a_deleted_run_is_not_sought_on_another_cluster() -> None:
    submit("out").close()
    assert "no longer on its hosts" in run_in_process("paramserver", "runs", "logs", "mine").stderr


def test_a_record_in_another_format_is_listed_and_its_deletion_can_be_retried() -> None:
    record = submit("out")
    values = record.read().model_dump(mode="json")
    values["hosts"] = {name: {"is_ready": True} for name in ("localhost", "gone")}
    values["config"] |= {"options": ["-oProxyCommand=false"], "new": 1}
    del values["packages"]
    (record.folder / RECORD_FILE).write_bytes(replace(FORMAT, version=99).encode(values))
    assert "paramserver 0.0.7" in run_in_process("paramserver", "runs", "list").stdout
    assert "paramserver 0.0.7" in run_in_process("paramserver", "runs", "attach", "out").stderr
    for command in ("stop out", "delete out --yes --force", "delete mine --yes"):
        done = run_in_process("paramserver", "runs", *command.split())
        assert done.returncode == 75, done.stderr
        assert "gone may still have" in done.stderr
    assert record.read().holders == {"gone"}
