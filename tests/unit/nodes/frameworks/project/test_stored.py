"""A project's way to a driver on a host, and the way of its returned files to the user."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from nodes.frameworks.driver.session import ScriptSession
from nodes.frameworks.driver.successor import ScriptSuccessor
from nodes.frameworks.project.copy import WorkingCopy
from nodes.frameworks.project.destination import Destination, returned_earlier
from nodes.frameworks.project.receiver import FileReceiver
from nodes.frameworks.project.snapshot import ProjectSnapshot
from nodes.frameworks.project.store import BlobStore
from nodes.frameworks.project.stored import StoredProject
from nodes.frameworks.settings import ScriptConfig, load_script_config
from nodes.run import LaunchedPeers, StoredInputs, inputs_for_hosts, plan_peers
from paramserver.base import content_hash
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.config import parse_strict
from paramserver.errors import UserError
from paramserver.files import Cache, CachedBlobs
from paramserver.remote import Claim, RunWriter, StoredCopy, StoredRun
from paramserver.remote.detached.messages import FilePart
from paramserver.training import Result
from tests.harness.stored_runs import StorageHost

SSH = {"launch.on": "ssh", "launch.ssh.hosts": ["box"]}


class Host(StorageHost):
    """A host's storage and drivers. ``sent`` has the size of each body that crosses the user's link."""

    def __init__(self, root: Path, submission: str = "first", limit: int = 1 << 30) -> None:
        entry = content_hash(submission.encode())
        self.cache = Cache(root / "host-cache", limit, entry, str(root / f"links-{submission}"))
        self.entry = CachedBlobs(self.cache, entry)
        super().__init__(root, self.entry)

    async def submit(self, name: str = "run") -> None:
        self.sent.clear()
        self.stored = StoredRun(self.storage, name)
        config = load_script_config([], SSH)
        session = ScriptSession(Result(name, "train"), output=Path("out"))
        with session, session.inputs(config, ["train.py"], self.root / "private") as inputs:
            await self.client().submit(name, inputs.recipe, inputs.files)
            self.templates = inputs.templates

    def start_driver(self) -> dict[str, bytes]:
        """Replace the driver, and return the files that its workers get."""
        state = self.stored.claim(self.stored.latest_tenure()[0] + 1, Claim(owner=None))
        assert state is not None
        self.writer = RunWriter(self.stored, state, self.root / f"driver-{state.tenure}")
        self.writer.restore()
        with mock.patch.object(Cache, "default", return_value=self.cache):
            self.project = StoredProject(StoredInputs(self.writer), in_place=False)
        self.blobs = BlobStore(self.writer.directory / "blobs")
        self.blobs.directory.mkdir(parents=True)
        snapshot = self.project.snapshot
        assert snapshot.manifest.pinned_hash() in self.templates.worker
        return {
            snapshot.manifest.label(path): b"".join(map(snapshot.store.read, version.blobs))
            for path, version in snapshot.manifest.files.items()
        }

    def write(self, files: dict[str, bytes | None]) -> None:
        versions = {
            str(Path(name).resolve()): None if content is None else self.blobs.add_bytes(content)
            for name, content in files.items()
        }
        self.project.apply(versions, self.blobs)

    async def attach(self) -> FileReceiver:
        async def read(part: FilePart) -> bytes:
            self.sent.append(part.size)
            return self.stored.read_part(part)

        self.sent.clear()
        files = self.stored.read_index(self.writer.state)
        receiver = FileReceiver(self.root / "private", Path("out"))
        await receiver.receive(files, read)
        return receiver


def write(files: dict[str, bytes]) -> None:
    for name, content in files.items():
        Path(name).write_bytes(content)


def at_home(folder: str = ".") -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path(folder).iterdir() if path.is_file()}


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    write({"train.py": b"pass", "notes": b"mine"})
    host = Host(tmp_path)
    yield host
    host.close()


async def test_a_second_launch_sends_only_what_is_new_or_damaged(host: Host, seed: int) -> None:
    content = random.Random(seed).randbytes
    write({f"{index}.txt": content(100) for index in range(500)} | {"data": content(9 << 20)})
    await host.submit("first")
    assert len(host.sent) < 20
    (damaged,) = (p for p in host.entry.directory.iterdir() if p.stat().st_size == 1 << 20)
    damaged.write_bytes(bytes(1 << 20))
    write({"train.py": b"edited"})
    with contextlib.closing(Host(host.root, "second", limit=0)) as again:
        host.entry._entry.release()  # the first daemon has exited
        await again.submit("second")
        assert 1 << 20 < sum(again.sent) < 2 << 20
        assert not host.entry.directory.exists()
        assert again.start_driver() == at_home()


async def test_each_host_keeps_a_project_once(host: Host, seed: int) -> None:
    content = random.Random(seed).randbytes
    write({f"{index}.jpg": content(8 << 10) for index in range(128)} | {"data": content(1 << 20)})
    await host.submit()
    host.start_driver()
    served = host.project.snapshot

    def work(cache: Cache) -> int:
        """Run a worker, and return the number of blobs that it has downloaded."""
        downloads: list[object] = []

        def download(sizes: Any, keep: Any) -> None:
            downloads.extend(keep(served.store.read(digest)) for digest in sizes)

        copy = WorkingCopy(cache, "token")
        lock = cache.hold(copy.name)
        copy.create(ProjectSnapshot(served.manifest, cache, cache.run_entry), download, print, 60)
        assert at_home(copy.locate(os.getcwd())) == at_home()
        lock.release()
        cache.discard(copy.name)
        return len(downloads)

    def copies_in(*folders: Path) -> float:
        files = [path.stat() for one in folders for path in one.rglob("*") if path.is_file()]
        return sum({file.st_ino: file.st_size for file in files}.values()) / (2 << 20)

    other = Cache(host.root / "other-host")
    assert work(host.cache) == 0
    assert work(Cache.default()) == 0, "the user's own machine has every blob"
    assert 0 < work(other) < 30
    assert 1 <= copies_in(other.directory) < 1.1
    assert 1 <= copies_in(host.cache.directory, Path(host.storage.location)) < 1.1
    pack = other.path(served.digest) / next(iter(served.manifest.packs))
    pack.write_bytes(bytes(pack.stat().st_size))
    assert work(other) == 1
    linked = {link.resolve() for link in (host.root / "links-first").iterdir() if link.exists()}
    assert linked == {path for _, path in host.cache.entries()}


async def test_a_standby_downloads_the_same_inputs_only_once(host: Host) -> None:
    await host.submit()
    cache = CachedBlobs(Cache(host.root / "standby"), 64 * "a")
    for folder, downloads in (("first", True), ("second", False)):
        source = host.client()
        replica = StoredCopy(LocalDirectory(host.root).sub(folder), "run", host.root, cache)
        await replica.pull(source)
        replica.close()
        state = replica.stored.state()
        assert state is not None
        assert replica.stored.has_inputs(state.submission)
        assert bool(source.received) == downloads


async def test_a_successor_has_every_acknowledged_file_and_the_submitted_code(host: Host) -> None:
    await host.submit()
    host.start_driver()
    host.write({"best.pt": b"1", "empty": b"", "notes": None, "train.py": b"planted"})
    for blob in host.project.snapshot.store.directory.iterdir():  # as after a power failure
        size = blob.stat().st_size
        blob.unlink()  # the storage has synced the files to which it has links
        blob.write_bytes(bytes(size))
    assert host.start_driver() == {"train.py": b"pass", "best.pt": b"1", "empty": b""}
    host.write({"last.pt": b"2", "../outside": b"3"})
    await host.attach()
    returned = {"best.pt": b"1", "empty": b"", "last.pt": b"2"}
    assert at_home() == {"train.py": b"pass", "notes": b"mine", **returned}
    assert not (host.root / "outside").exists()
    assert {Path(path).name for path in returned_earlier(Path("out"))} == returned.keys()


async def test_only_the_new_tail_of_a_log_comes_home(host: Host, seed: int) -> None:
    log = random.Random(seed).randbytes(1 << 20)
    await host.submit()
    host.start_driver()
    host.write({"log": log, "best.pt": log[::-1]})
    await host.attach()
    host.write({"log": log + b"more"})
    await host.attach()
    assert at_home()["log"] == log + b"more"
    assert sum(host.sent) < 1000


async def test_what_only_a_deposed_driver_has_returned_is_undone(host: Host) -> None:
    await host.submit()
    host.start_driver()
    host.write({"best.pt": b"1"})
    copied = host.writer.state
    with mock.patch.object(StoredRun, "delete_unused"):
        host.write({"best.pt": b"2", "late.pt": b"2", "edited": b"2", "notes": b"2"})
    await host.attach()
    assert at_home()["notes"] == b"2"
    write({"edited": b"work"})
    host.stored.write_state(copied)
    host.start_driver()
    await host.attach()
    assert at_home() == {"train.py": b"pass", "notes": b"mine", "best.pt": b"1", "edited": b"work"}


async def test_a_file_that_a_killed_command_has_written_stays_the_runs_own(host: Host) -> None:
    await host.submit()
    host.start_driver()
    host.write({"best.pt": b"1", "notes": None})
    with mock.patch.object(Destination, "_delete", side_effect=EOFError), pytest.raises(EOFError):
        await host.attach()
    assert at_home()["best.pt"] == b"1"
    host.write({"best.pt": b"2"})
    await host.attach()
    assert at_home()["best.pt"] == b"2"


@pytest.mark.parametrize("counts", [{}, {"cluster.peers": 2}, {"cluster.workers": 3}])
def test_a_host_gets_only_the_counts_that_were_set_and_no_local_key(counts: dict[str, int]) -> None:
    local = ["cluster.port=7000", "cluster.secret_file=secret", "status.token_file=token"]
    inputs = inputs_for_hosts(load_script_config(local, {**SSH, **counts}), {}, "", Path())
    config = parse_strict(ScriptConfig, inputs.recipe)
    given = config.cluster.model_fields_set & {"peers", "workers", "shards", "port", "secret_file"}
    assert {f"cluster.{key}" for key in given} == counts.keys()
    assert config.status.token_file is None


@pytest.mark.parametrize("stays_attached", [False, True])
async def test_every_file_is_at_home_before_the_hosts_delete_it(
    host: Host, stays_attached: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    await host.submit()
    host.start_driver()
    host.write({"best.pt": b"1", "last.pt": b"2", "made.py": b"3"})
    receiver = await host.attach()
    write({"best.pt": b"of another run"})
    os.unlink("last.pt")
    shutil.rmtree("out")
    if not stays_attached:
        shutil.rmtree(host.root / "private/blobs")
        receiver = await host.attach()
    capsys.readouterr()
    receiver.finish()
    assert (at_home()["best.pt"], at_home().get("last.pt")) == (b"of another run", b"2")
    assert at_home("out/diverted") == {"best.pt": b"1", "made.py": b"3"}
    report = capsys.readouterr().err
    assert "returned by the main worker: last.pt\n" in report
    assert "warning: best.pt: " in report


async def test_a_moved_project_is_not_created_again(host: Host) -> None:
    await host.submit()
    host.start_driver()
    host.write({"best.pt": b"1"})
    project = Path.cwd()
    moved = project.rename(host.root / "moved")
    with pytest.raises(UserError, match="move it back"):
        await host.attach()
    moved.rename(project)
    await host.attach()
    assert at_home()["best.pt"] == b"1"


async def test_a_successor_with_fewer_workers_keeps_the_first_microbatches(host: Host) -> None:
    def spec(workers: int, microbatches: int | None, **_: object) -> object:
        return SimpleNamespace(microbatches=microbatches or workers, elastic_microbatches=True)

    await host.submit()
    for workers in (3, 2):
        host.start_driver()
        config = load_script_config([], {**SSH, "cluster.peers": workers})
        launch = mock.Mock(peers=plan_peers(config, "run", Path()))
        peers = LaunchedPeers(config.cluster, launch, mock.Mock(), mock.Mock())
        plan: Any = SimpleNamespace(spec=spec)
        assert (await ScriptSuccessor(host.writer)._launched_spec(peers, plan)).microbatches == 3
