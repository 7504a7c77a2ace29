"""A project's files on their way to hosts and back, with the driver's service in the same process."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.frameworks.driver.project import DriverProject
from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.project.copy import WorkingCopy
from nodes.frameworks.project.manifest import BLOB_BYTES, FileChanges
from nodes.frameworks.project.messages import PutBatch, ReturnFiles, Term
from nodes.frameworks.project.outputs import Baseline, Outputs
from nodes.frameworks.project.service import ProjectService
from nodes.frameworks.project.snapshot import ProjectSnapshot
from nodes.frameworks.settings import ProjectConfig, ScriptConfig
from nodes.run import Cache
from paramserver.base import content_hash
from paramserver.errors import BadMessage, Fenced, StorageFailed
from paramserver.training.blobs.messages import FetchBatch


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read(directory: Path) -> dict[str, str]:
    """Return the text of each file, except for the script and the run's directory."""
    paths = {str(path.relative_to(directory)): path for path in directory.rglob("*")}
    return {
        name: path.read_text()
        for name, path in paths.items()
        if path.is_file() and name != "train.py" and not name.startswith("out/")
    }


class Run:
    """A driver, which gets every request twice, and the earlier lists of files again."""

    def __init__(self, project: Path) -> None:
        config = ScriptConfig(project=ProjectConfig(in_place=False))
        driver = DriverProject(config, ["train.py"], Path("out"), Path("out"))
        self.project, self.snapshot, self.token = project, driver.snapshot, os.urandom(8).hex()
        folder = project.parent / self.token
        self.service = ProjectService(self.snapshot, driver.destination, folder, lambda: 1, 60)
        self.client = ProjectClient(self.request)
        self.requests, self.bytes = Counter[type](), Counter[type]()
        self._late: list[Any] = []

    async def request(self, message: Any, body: bytes = b"", into: memoryview | None = None) -> Any:
        self.requests[type(message)] += 1
        self.bytes[type(message)] += len(into or body)
        handler: Any = self.service.handlers[type(message)]
        request = SimpleNamespace(message=message, body=memoryview(body))
        response, _ = await asyncio.gather(handler(request), handler(request))
        if isinstance(message, ReturnFiles):
            for late in self._late:
                with contextlib.suppress(Fenced):
                    await handler(late)
            self._late.append(request)
        if into is not None:
            into[:] = response.body[0]
        return response.message

    async def copy_to(self, host: str, limit: int = 1 << 30) -> WorkingCopy:
        loop, cache = asyncio.get_running_loop(), Cache(self.project.parent / host, limit)
        copy = WorkingCopy(cache, self.token)

        def download(*arguments: Any) -> None:
            asyncio.run_coroutine_threadsafe(self.client.download(*arguments), loop).result()

        def create() -> None:
            entry = cache.hold(copy.name)
            copy.create(ProjectSnapshot(self.snapshot.manifest, cache), download, print, 60)
            entry.release()

        await asyncio.to_thread(create)
        return copy

    async def main_worker(self, host: str, generation: int = 1) -> tuple[Outputs, Path]:
        copy = await self.copy_to(host)
        outputs = Outputs(copy, self.client, Baseline(term=Term(host, 1, generation), stamps={}))
        await outputs.take_over(self.snapshot.manifest, time.time_ns())
        return outputs, Path(copy.locate(str(self.project)))


async def sweep(outputs: Outputs) -> None:
    outputs.capture()
    await outputs.upload()


async def test_a_host_fetches_in_batches_and_only_what_it_lacks(project: Path) -> None:
    write(project, {f"data/{index}": str(index) for index in range(100)} | {"empty": ""})
    first = Run(project)
    await asyncio.gather(first.copy_to("a"), first.copy_to("a"))
    assert first.requests[FetchBatch] == 1
    _, there = await first.main_worker("a")
    write(there, {"data/0": "changed by the script"})
    write(project, {"data/1": "edited"})
    write(project.parent / "a/datasets" / first.snapshot.digest, {content_hash(b"2"): "?"})
    second = Run(project)
    copy = await second.copy_to("a", limit=1)
    assert second.bytes[FetchBatch] == len("edited") + len("2")
    assert read(Path(copy.locate(str(project)))) == read(project)
    assert set(os.listdir(copy.folder.parent)) == {copy.name, second.snapshot.digest}


async def test_a_worker_accepts_only_the_snapshot_that_it_was_started_for(project: Path) -> None:
    run = Run(project)
    assert await run.client.fetch_manifest(run.snapshot.digest) == run.snapshot.manifest
    with pytest.raises(BadMessage, match="other code"):
        await run.client.fetch_manifest(64 * "0")


async def test_appended_renamed_and_deleted_files_follow(project: Path) -> None:
    write(project, {"mine": "kept"})
    run, long = Run(project), BLOB_BYTES * "x"
    outputs, there = await run.main_worker("a")
    write(there, {"log": long, "step-1/model": "one", "old": "renamed"})
    await sweep(outputs)
    run.bytes.clear()
    write(there, {"log": long + "more"})
    (there / "old").rename(there / "new")
    (there / "step-1/model").unlink()
    (there / "mine").unlink()
    await sweep(outputs)
    assert read(project) == {"log": long + "more", "new": "renamed", "mine": "kept"}
    assert run.bytes[PutBatch] == len("more")
    assert not (project / "step-1").exists()


async def test_an_open_file_stays_at_its_captured_version_and_is_named(project: Path) -> None:
    run = Run(project)
    outputs, there = await run.main_worker("a")
    write(there, {"best.pt": "complete"})
    outputs.capture()
    with (there / "best.pt").open("w") as file:
        print("half", file=file, flush=True)
        assert not await outputs.finish(0)
    assert read(project) == {"best.pt": "complete"}
    assert "best.pt" in str(await run.service.wait_for_last_files(lambda _: True, 60))


@pytest.mark.parametrize("host", ["a", "b"])
async def test_a_successor_gets_the_returned_files_and_fences_its_predecessor(
    host: str, project: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = Run(project)
    old, there = await run.main_worker("a")
    write(there, {"best.pt": "first"})
    await sweep(old)
    write(there, {"best.pt": "hal", "last.pt": "hal"})
    new, there = await run.main_worker(host, 2)
    assert read(there)["best.pt"] == "first"
    assert "last seconds, is lost" in capsys.readouterr().err
    write(there, {"best.pt": "second"})
    new.capture()
    await new.upload("ended")
    for stale in (sweep(old), run.main_worker("c", 1), run.main_worker("c", 3)):
        with pytest.raises(Fenced):
            await stale
    assert read(project) == {"best.pt": "second"}
    assert "gone" in str(await run.service.wait_for_last_files(lambda _: False, 60))


async def test_the_users_changes_are_never_overwritten(
    project: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(project, {"edited": "before", "untouched": "before"})
    outputs, there = await Run(project).main_worker("a")
    write(there, {"returned": "first", "deleted": "first"})
    await sweep(outputs)
    theirs = dict.fromkeys(("edited", "created", "returned"), "the worker's")
    write(project, mine := dict.fromkeys((*theirs, "deleted"), "the user's"))
    write(there, theirs | {"untouched": "after"})
    (there / "deleted").unlink()
    await sweep(outputs)
    assert read(project) == mine | {"untouched": "after"}
    assert read(project / "out/diverted") == theirs
    assert read(project / "out/replaced") == {"untouched": "before"}
    assert "out/diverted" in capsys.readouterr().err


async def test_replaced_files_keep_their_mode_and_every_backup(
    project: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for text in ("original", "edited before a resume"):
        write(project, {"scores": text, "old-shard": ""})
        (project / "scores").chmod(0o600)
        outputs, there = await Run(project).main_worker("a")
        write(there, {"scores": "new"})
        (there / "old-shard").unlink()
        await sweep(outputs)
    assert read(project / "out/replaced") == {"scores": "original", "scores~": text}
    assert (project / "scores").stat().st_mode & 0o777 == 0o600
    notes = capsys.readouterr().err
    assert "old-shard: deleted by the script" in notes
    assert "scores: workers on other hosts keep the old version" in notes


async def test_a_rewrite_is_noticed_if_files_have_times_in_whole_seconds(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outputs, there = await Run(project).main_worker("a")
    slept: list[float] = []
    monkeypatch.setattr(time, "sleep", slept.append)
    for text in ("old", "new"):
        write(there, {"best.pt": text})
        os.utime(there / "best.pt", (0, int(sum(slept))))
        await sweep(outputs)
    assert read(project) == {"best.pt": "new"}


async def test_a_worker_plants_no_code_and_cannot_leave_the_project(project: Path) -> None:
    write(project, before := {"net.py": "mine", "env/pyvenv.cfg": ""})
    write(outside := project.parent / "outside", {"private": "mine"})
    (project / "link").symlink_to(outside)
    outputs, there = await Run(project).main_worker("a")
    names = ["net.py", "numpy.py", ".bashrc", ".git/hooks/pre-commit", "env/lib/a.pth", "Makefile"]
    names += ["link/private", "../outside/private", "out/checkpoints/log/1"]
    write(there, dict.fromkeys(names, "planted"))
    (there / "stolen").symlink_to(outside / "private")
    (there / "all").symlink_to(outside)
    await sweep(outputs)
    assert (read(project), read(outside)) == (before, {"private": "mine"})
    assert list(read(project / "out").values()).count("planted") == len(names)
    assert not (project / "out/checkpoints").exists()


@pytest.mark.parametrize("path", ["", "a", "../a", "/a/../../b", "/a//b", "/a/", "/a\0", "/\ud800"])
def test_a_path_that_is_not_normalized_is_refused(path: str) -> None:
    with pytest.raises(BadMessage):
        FileChanges.decode(json.dumps({"files": {path: None}}).encode())


async def test_a_file_that_the_driver_cannot_write_is_named_and_sent_again(project: Path) -> None:
    run = Run(project)
    outputs, there = await run.main_worker("a")
    write(project, {"out/diverted": "in the way"})
    write(there, {".hidden": "text"})
    with pytest.raises(StorageFailed, match="hidden"):
        await sweep(outputs)
    (project / "out/diverted").unlink()
    parent = Outputs(await run.copy_to("a"), run.client, outputs.baseline())
    assert await parent.finish(0)
    assert await run.service.wait_for_last_files(lambda _: False, 60) is None
    assert read(project / "out/diverted") == {".hidden": "text"}
