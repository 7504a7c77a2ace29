"""A project's files on their way to hosts and back, with the driver's service in the same process."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import time
from pathlib import Path
from unittest import mock

import pytest

from nodes.frameworks.project.copy import explain_git
from nodes.frameworks.project.manifest import BLOB_BYTES, FileChanges, FileVersion
from nodes.frameworks.project.outputs import Outputs
from nodes.frameworks.project.sharing import fetch_shared_files
from paramserver.base import content_hash
from paramserver.errors import BadMessage, Fenced, StorageFailed
from paramserver.files.messages import ReadBlobs, WriteBlobs
from tests.harness.project_files import Run, read, sweep, write


async def test_a_host_fetches_in_batches_and_only_what_it_lacks(project: Path) -> None:
    write(project, {f"data/{index}": str(index) for index in range(100)} | {"empty": ""})
    first = Run(project)
    await asyncio.gather(first.copy_to("a"), first.copy_to("a"))
    assert first.requests[ReadBlobs] == 1
    _, there = await first.main_worker("a")
    write(there, {"data/0": "changed by the script"})
    write(project, {"data/1": "edited"})
    write(project.parent / "a/datasets" / first.snapshot.digest, {content_hash(b"2"): "?"})
    second = Run(project)
    copy = await second.copy_to("a", limit=1)
    assert second.bytes[ReadBlobs] == len("edited") + len("2")
    assert read(Path(copy.locate(str(project)))) == read(project)
    assert set(os.listdir(copy.folder.parent)) == {copy.name, second.snapshot.digest}


async def test_a_worker_accepts_only_the_snapshot_that_it_was_started_for(project: Path) -> None:
    run = Run(project)
    assert (
        await run.client.fetch_manifest(run.snapshot.manifest.pinned_hash())
        == run.snapshot.manifest
    )
    with pytest.raises(BadMessage, match="other code"):
        await run.client.fetch_manifest(64 * "0")


async def test_a_hostile_driver_changes_only_the_data_of_a_working_copy(project: Path) -> None:
    write(project, {"src/model.py": "", "tool": "#!/bin/sh", "data": "1"})
    (project / "tool").chmod(0o755)
    run = Run(project)
    copy = await run.copy_to("laptop")
    manifest = run.snapshot.manifest
    forged = FileVersion(7, [content_hash(b"planted")])
    code = [
        "train.py",
        "torch.py",
        "src",
        "SRC",
        "tool",
        ".git/config",
        "a.dist-info/entry_points.txt",
    ]
    for name in (*code, "data", "best.pt"):
        change = {str(project / name): forged}
        offered = manifest.model_copy(update={"files": manifest.files | change})
        is_accepted = manifest.decode(offered.encode()).pinned_hash() == manifest.pinned_hash()
        assert is_accepted == bool(copy.find_stale(change)) == (name not in code), name
    for update in (
        {"search_path": ["/a.zip"]},
        {"arguments": {"train.py": "/a"}},
        {"programs": []},
    ):
        assert manifest.model_copy(update=update).pinned_hash() != manifest.pinned_hash()


async def test_appended_renamed_and_deleted_files_follow(project: Path) -> None:
    write(project, {"mine": "kept"})
    run = Run(project)
    long = BLOB_BYTES * "x"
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
    assert run.bytes[WriteBlobs] == len("more")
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
async def test_a_new_main_worker_gets_the_returned_files_and_fences_its_predecessor(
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


async def test_a_file_that_git_tracks_changes_only_if_the_user_allows_it(project: Path) -> None:
    def track(directory: Path, *names: str) -> None:
        for command in (["init", "-q"], ["add", *names]):
            subprocess.run(["git", "-C", directory, *command], check=True)

    mine = dict.fromkeys(["uv.lock", "base.txt", "inner/justfile"], "mine\n")
    write(project, mine | dict.fromkeys(["plots/a", "absent", "best.pt"], "old"))
    track(project, "uv.lock", "base.txt", "plots", "absent")
    track(project / "inner", ".")
    (project / "absent").unlink()
    outputs, there = await Run(project, overwrite=["plots"]).main_worker("a")
    theirs = dict.fromkeys([*mine, "absent", "UV.lock"], "mine\nand more\n")
    accepted = dict.fromkeys(["plots/a", "best.pt", "inner/new", "added"], "new")
    write(there, theirs | accepted)
    await sweep(outputs)
    track(project, "added")
    (there / "added").unlink()
    await sweep(outputs)
    assert read(project / "out/diverted") == theirs
    assert {name: (project / name).read_text() for name in mine | accepted} == mine | accepted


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


async def test_a_file_with_the_same_content_is_left_alone_until_it_differs(project: Path) -> None:
    write(project, {"credentials.csv": "not in the snapshot"})
    before = (project / "credentials.csv").stat()
    outputs, there = await Run(project).main_worker("a")
    write(there, {"credentials.csv": "not in the snapshot"})
    await sweep(outputs)
    assert (project / "credentials.csv").stat().st_ctime_ns == before.st_ctime_ns
    assert not (project / "out/replaced").exists()
    outputs, there = await Run(project).main_worker("a")
    assert read(there) == read(project), "a resumed run has it"
    write(there, {"credentials.csv": "other"})
    await sweep(outputs)
    assert read(project / "out/replaced") == {"credentials.csv": "not in the snapshot"}


async def test_a_model_whose_writer_was_killed_is_neither_returned_nor_kept(project: Path) -> None:
    write(project, {"best.pt": "complete"})
    run = Run(project)
    outputs, there = await run.main_worker("a")
    write(there, dict.fromkeys(("best.pt", "last.pt"), "PK\x03\x04 half"))
    await sweep(outputs)
    await run.main_worker("a", 2)
    assert read(project) == read(there) == {"best.pt": "complete"}


async def test_a_barrier_reaches_each_host_once_and_newcomers_too(project: Path) -> None:
    write(project, {"best.pt": "earlier run", "deleted": ""})
    run = Run(project)
    outputs, there = await run.main_worker("a")

    async def fetch(host: str, *, at_barrier: bool = True) -> Path:
        copy = await run.copy_to(host)
        await fetch_shared_files(copy, run.client, 60, at_barrier=at_barrier)
        return Path(copy.locate(str(project)))

    write(there, {"step-1/model": "one"})
    await sweep(outputs)
    assert read(await fetch("b"))["step-1/model"] == "one"
    shared = {"best.pt": 10_000 * "x"}
    write(there, shared)
    shutil.rmtree(there / "step-1")
    (there / "deleted").unlink()
    (there / "plots").mkdir()
    await sweep(outputs)
    run.bytes.clear()
    other, _ = await asyncio.gather(fetch("b"), fetch("b"))
    assert read(other) == shared
    assert {*os.listdir(other)} == {*os.listdir(there)}
    assert run.bytes[ReadBlobs] < 20_000
    assert outputs.take_unshared()
    await sweep(outputs)
    assert not outputs.take_unshared()
    write(there, {"best.pt": "after the barrier"})
    await sweep(outputs)
    assert read(await fetch("c", at_barrier=False)) == shared
    assert read(await fetch("a", at_barrier=False)) == {"best.pt": "after the barrier"}


async def test_paths_outside_the_project_are_named_with_each_main_workers_host(
    project: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = Run(project, "/srv/a", "--out=/srv/b", "--log=~/c", "~/d", f"{project}/e", "/dev/null")
    for generation, host in enumerate(("box1", "box2")):
        monkeypatch.setattr("socket.gethostname", mock.Mock(return_value=host))
        await run.main_worker(host, generation)
        line = capsys.readouterr().err.splitlines()[-1]
        assert re.match(f"/srv/a, /srv/b, ~/c.* ~/d: outside .* stays on {host};", line)


async def test_the_remedy_for_a_script_that_asks_git_works(project: Path) -> None:
    await asyncio.to_thread(subprocess.run, ["git", "init", "-q", "-b", "mine"], check=True)
    command = ["git", "branch", "--show-current"]
    error = str(subprocess.CalledProcessError(128, command))
    manifest = Run(project).snapshot.manifest
    assert "add --include .git," in explain_git(error, manifest)
    assert not explain_git('File "/home/me/git/digit.py"', manifest)
    run = Run(project, include=[Path(".git")])
    _, there = await run.main_worker("a")
    assert await asyncio.to_thread(subprocess.check_output, command, cwd=there) == b"mine\n"
    assert not explain_git(error, run.snapshot.manifest)


async def test_a_new_main_workers_setup_erases_nothing(project: Path) -> None:
    run = Run(project)
    first, here = await run.main_worker("a")
    files = {"results/best": "model", "loss.csv": "loss\n0.9\n", "starts": "a"}
    write(here, files)
    await sweep(first)
    second, there = await run.main_worker("b", 2)
    second.protect()
    shutil.rmtree(there / "results")
    write(there, {"loss.csv": "loss\n", "starts": "ab"})
    await sweep(second)
    assert read(project) == files
    await second.repair(60)
    assert read(there) == files | {"starts": "ab"}
    (there / "results/best").unlink()
    await sweep(second)
    assert read(project) == read(there)
