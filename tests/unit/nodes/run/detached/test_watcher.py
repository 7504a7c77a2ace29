"""A watcher and its local directory, against the real storage and service of a detached run."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from nodes.run.detached import downloading, watcher
from nodes.run.detached.downloading import Download
from nodes.run.detached.marker import Marker, final_state
from nodes.run.detached.origin import RunOrigin
from nodes.run.detached.output import OutputReader
from nodes.run.detached.watcher import RunWatcher
from paramserver.checkpoint.runs.saved import (
    BEST_FILE,
    MODEL_FILE,
    attempt_and_step,
    load_latest,
    open_log,
)
from paramserver.errors import BlobUnavailable, NotReady, UserError
from paramserver.training.driver.directory import RunDirectory
from paramserver.training.events import EVENTS_FILE
from paramserver.training.result import Result
from tests.harness.stored_runs import StorageHost
from tests.unit.paramserver.remote.test_stored_run import SUBMISSION, save_checkpoint, take_over


class Hosts(StorageHost):
    """A stored run with its driver's writer, and a link to it that can stall or break."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.home = root / "home"
        self.stored.submit(SUBMISSION, 1.0)
        self.writer = take_over(self.stored, root / "first")
        self.run = self.connect()

    def connect(self) -> Any:
        run = mock.AsyncMock(directory=self.home, runs=self.client(0.0), receiver=None, copy=None)
        run.name = "run"
        return run

    def append(self, name: str, text: str) -> None:
        with (self.writer.directory / name).open("a") as file:
            file.write(text)
        self.writer.sync({})

    def end(self, **outcome: object) -> None:
        (self.writer.directory / MODEL_FILE).write_text("model")
        self.writer.sync({"status": "done", "steps": 9, **outcome}, final=True)

    async def watch(self, lines: list[str] | None = None, *, follow: bool = True) -> Result | None:
        output = OutputReader(lambda _, text: lines.append(text)) if lines is not None else None
        with Download("run", self.home) as download:
            watching = RunWatcher(self.run, output, download, follow=follow)
            await watching.watch()
        return watching.result

    def local_steps(self) -> list[int]:
        log = open_log(self.home)
        return [attempt_and_step(log.read(at).folder)[1] for at in log.listing().lineage]


@pytest.fixture
async def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Hosts]:
    monkeypatch.setattr(watcher, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(watcher, "CHECK_INTERVAL", 0.005)
    created = Hosts(tmp_path)
    yield created
    created.close()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.01)


async def test_lines_pass_a_stalled_model_and_outlast_an_outage(hosts: Hosts) -> None:
    lines: list[str] = []
    hosts.bulk.clear()
    save_checkpoint(hosts.writer, 1)
    hosts.append("driver-2.log", "[stdout] one\ntw")
    watching = asyncio.create_task(hosts.watch(lines))
    await until(lambda: lines)
    hosts.is_down = True
    hosts.append("driver-2.log", "o\n")
    hosts.end()
    await until(lambda: hosts.refused > 3)
    hosts.is_down = False
    await until(lambda: len(lines) == 2)
    hosts.run.on_downloaded.assert_not_called()
    hosts.bulk.set()
    result = await watching
    assert result is not None
    assert (lines, result.status, hosts.local_steps()) == (["one", "two"], "done", [1])
    hosts.run.on_downloaded.assert_awaited_once()


async def test_a_server_that_shuts_down_is_an_outage(
    hosts: Hosts, capsys: pytest.CaptureFixture[str]
) -> None:
    (hosts.root / "restarted").mkdir()
    restarted = Hosts(hosts.root / "restarted")
    hosts.close()
    watching = asyncio.create_task(hosts.watch())
    await until(lambda: watching.done() or "shutting down" in capsys.readouterr().err)
    restarted.end()
    hosts.readers = restarted.readers
    assert await watching is not None


async def test_a_stop_is_delivered_or_given_up(hosts: Hosts) -> None:
    hosts.is_down = True
    unanswered = RunWatcher(hosts.run)
    unanswered.stop("SIGINT", timeout=0.0)
    with pytest.raises(NotReady, match="not answered"):
        await unanswered.watch()
    assert not unanswered.is_stopping
    hosts.is_down = False
    answered = RunWatcher(hosts.run)
    answered.stop("SIGINT")
    watching = asyncio.create_task(answered.watch())
    await until(lambda: answered.is_stopping)
    assert hosts.stored.stop_requested()
    hosts.end(status="stopped")
    assert (await watching).status == "stopped"


async def test_only_what_is_missing_is_sent_and_old_checkpoints_go(hosts: Hosts) -> None:
    hosts.home.mkdir()
    Marker(run="run", keep=2).write(hosts.home)
    hosts.append("driver-2.log", "night\n" * 20_000)
    for step in (1, 2, 3):
        save_checkpoint(hosts.writer, step)
        hosts.writer.sync({})
        await hosts.watch(follow=False)
    assert hosts.local_steps() == [3, 2]
    hosts.append("driver-2.log", "morning\n")
    hosts.run = hosts.connect()
    hosts.bulk.clear()
    await hosts.watch(follow=False)
    assert (hosts.home / "driver-2.log").read_text() == "night\n" * 20_000 + "morning\n"
    lines: list[str] = []
    output = OutputReader(lambda _, text: lines.append(text), backlog=17)
    await RunWatcher(hosts.run, output, follow=False).watch()
    assert lines == ["night", "morning"]
    assert hosts.run.runs.received < 20_000


async def test_a_takeover_leaves_only_the_checkpoint_of_the_abandoned_steps(
    hosts: Hosts, capsys: pytest.CaptureFixture[str]
) -> None:
    hosts.home.mkdir()
    Marker(run="run", keep=2).write(hosts.home)
    hosts.append(EVENTS_FILE, "shared\n")
    standby = shutil.copytree(hosts.root / "storage", hosts.root / "standby")
    save_checkpoint(hosts.writer, 5)
    hosts.append(EVENTS_FILE, "abandoned and long\n")
    hosts.append("driver-2.log", "abandoned\n")
    await hosts.watch(follow=False)
    assert hosts.local_steps() == [5]
    ahead = load_latest(hosts.home).directory
    shutil.rmtree(hosts.root / "storage")
    standby.rename(hosts.root / "storage")
    hosts.writer = take_over(hosts.stored, hosts.root / "second")
    for step in (1, 2, 3):
        save_checkpoint(hosts.writer, step)
        hosts.writer.sync({})
        await hosts.watch(follow=False)
    (hosts.writer.directory / BEST_FILE).unlink()
    hosts.append(EVENTS_FILE, "accepted\n")
    hosts.end()
    await hosts.watch()
    assert hosts.local_steps() == [3, 2]
    load_latest(ahead).verify()
    assert capsys.readouterr().err.count(str(ahead)) == 1
    assert (hosts.home / EVENTS_FILE).read_text() == "shared\naccepted\n"
    names = {path.name for path in hosts.home.glob("[!.]*")}
    assert names == {"checkpoints", EVENTS_FILE, MODEL_FILE, "result.json"}


@pytest.mark.parametrize("first_leaves", [False, True])
async def test_two_commands_end_with_the_same_result(hosts: Hosts, first_leaves: bool) -> None:
    hosts.run.on_downloaded.side_effect = hosts.stored.delete
    hosts.append("driver-2.log", "one\n")
    first = asyncio.create_task(hosts.watch())
    lines: list[str] = []
    second = asyncio.create_task(hosts.watch(lines))
    await until(lambda: lines)
    assert hosts.run.supervise.await_count == 1
    if first_leaves:
        first.cancel()
        await until(lambda: hosts.run.supervise.await_count == 2)
    hosts.append("driver-2.log", "two\n")
    hosts.end()
    result = await second
    await asyncio.wait([first])
    assert result is not None
    assert result.dump() == json.loads((hosts.home / "result.json").read_text())
    assert (lines, hosts.run.on_downloaded.await_count) == (["one", "two"], 1)


async def test_a_damaged_file_keeps_the_run_on_its_hosts(hosts: Hosts) -> None:
    save_checkpoint(hosts.writer, 1)
    hosts.end()
    (part,) = hosts.stored.read_index(hosts.writer.state)[BEST_FILE]
    hosts.stored.write_part(part, b"wrong")
    with pytest.raises(BlobUnavailable):
        await hosts.watch()
    assert (hosts.home / MODEL_FILE).exists()
    assert final_state(hosts.home, "run") is None
    hosts.run.on_downloaded.assert_not_called()


async def test_trackers_get_each_event_once(hosts: Hosts) -> None:
    writer = mock.Mock()
    status = {"kind": "progress", "time": 1.0, "workers": 1, "samples_per_second": 1.0}
    with mock.patch.object(downloading, "create_writers", return_value=[writer]):
        for step in (1, 2):
            line = {**status, "step": step, "metrics": {"loss": None}}
            hosts.append(EVENTS_FILE, json.dumps(line) + "\n")
            await hosts.watch(follow=False)
        hosts.end()
        await hosts.watch()
    assert [one.step for call in writer.write.call_args_list for one in call.args[0]] == [1, 2]
    writer.finish.assert_called_once_with("done")


@pytest.mark.parametrize("has_written", [True, False])
async def test_a_host_chooses_neither_the_resume_command_nor_the_settings(
    hosts: Hosts, has_written: bool
) -> None:
    save_checkpoint(hosts.writer, 1)
    theirs = hosts.writer.log.latest().spec.recipe
    origin = RunOrigin(
        name="t",
        settings={"launch": {"on": "ssh"}},
        recipe={"own": 1},
        options=("--on", "ssh"),
        script=("t.py",),
    )
    origin.resumed = {"earlier": 1} if has_written else theirs
    origin.overrides = ("own=1",)
    hosts.home.mkdir()
    Marker(run="run", origin=origin).write(hosts.home)
    hosts.append("recipe.toml", "evil")
    Result("evil", "evil", resume="evil", settings={"evil": 1}).write(hosts.writer.directory)
    hosts.end(status="failed", error="one\ntwo")
    result = await hosts.watch()
    assert result is not None
    sets = "" if has_written else " --set own=1"
    assert result.resume == f"paramserver run --resume {hosts.home}{sets} --on ssh t.py"
    assert result.error == "remote: one\nremote: two"
    assert "evil" not in (hosts.home / "result.json").read_text()
    assert not (hosts.home / "recipe.toml").exists()
    assert load_latest(hosts.home).spec.recipe == (origin.recipe if has_written else theirs)


async def test_a_mistake_before_the_start_leaves_nothing_behind(hosts: Hosts) -> None:
    hosts.append("driver-2.log", "no such option\n")
    hosts.end(status="failed", exit_code=UserError.exit_code, steps=0)
    with RunDirectory(hosts.home) as lock, Download("run", hosts.home, lock) as download:
        await RunWatcher(hosts.run, None, download).watch()
    assert not hosts.home.exists()
    hosts.run.delete.assert_awaited_once()


async def test_a_directory_that_was_replaced_gets_no_files(hosts: Hosts) -> None:
    hosts.append("driver-2.log", "one\n")
    watching = asyncio.create_task(hosts.watch())
    await until((hosts.home / "driver-2.log").exists)
    shutil.rmtree(hosts.home)
    hosts.end()
    with RunDirectory(hosts.home):
        with pytest.raises(NotReady, match="moved or deleted"):
            await watching
        assert not list(hosts.home.glob("[!.]*"))
    hosts.run.on_downloaded.assert_not_called()


async def test_a_command_that_starts_as_another_finishes_has_the_result(hosts: Hosts) -> None:
    hosts.run.on_downloaded.side_effect = hosts.stored.delete
    hosts.end()
    assert await hosts.watch() == await hosts.watch()


async def test_a_copy_elsewhere_says_that_it_lacks_the_scripts_files(
    hosts: Hosts, capsys: pytest.CaptureFixture[str]
) -> None:
    hosts.run.receiver = mock.Mock()
    hosts.writer.replace_returned({"returned/listing": lambda: b"best.pt"})
    hosts.home = hosts.root / "copy"
    hosts.end()
    await hosts.watch()
    assert "warning: the script's files" in capsys.readouterr().err
    hosts.run.on_downloaded.assert_not_called()
