"""The copy of a run on the user's machine: how a download fills it, and how it reaches a new host."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from nodes.run.detached.downloading import Download
from nodes.run.detached.marker import final_state
from paramserver.checkpoint import BEST_FILE, load_latest
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.errors import BadCheckpoint, InvalidDocument, LockLost, StorageFull
from paramserver.remote import CachedInput, SubmitterCopy
from paramserver.remote.detached.stored import part_of
from tests.harness.checkpoints import act_like_a_fuse_mount
from tests.harness.stored_runs import StorageHost
from tests.unit.paramserver.remote.test_stored_run import save_checkpoint, take_over

SIZE = 1 << 20


class World:
    """The user's machine, the driver's host, and a host that has nothing of the run."""

    def __init__(self, root: Path, seed: int) -> None:
        self.root = root
        self.noise = random.Random(seed).randbytes
        self.driver = StorageHost(root / "driver")
        self.spare = StorageHost(root / "spare")
        self.runs = self.driver.client()
        self.storage = LocalDirectory(root).sub("copy")
        self.copy = SubmitterCopy(self.storage, "run", root / "copy")
        self.home = root / "home"
        self.data = root / "data"
        self.data.write_bytes(self.noise(5 * SIZE))

    async def submit(self) -> None:
        await self.copy.submit(
            self.runs, {}, {"data/x": CachedInput(self.data.read_bytes, self.data)}
        )
        self.writer = take_over(self.driver.stored, self.root / "work")
        save_checkpoint(self.writer, 5)

    async def download(self) -> None:
        self.writer.sync({})
        view = await self.runs.view("run")
        with Download("run", self.home) as download:
            assert download.try_lock()
            download.copy = self.copy
            download.begin(view.state)
            methods = (download.copy_checkpoint, download.copy_logs, download.copy_models)
            await asyncio.gather(*(method(view) for method in methods))

    def checkpoint_file(self) -> Path:
        return min(load_latest(self.home).directory.iterdir())


@pytest.fixture
async def world(tmp_path: Path, seed: int) -> AsyncIterator[World]:
    world = World(tmp_path, seed)
    yield world
    world.copy.close()
    world.driver.close()
    world.spare.close()


async def test_a_new_host_continues_from_the_copy_and_nothing_travels_twice(world: World) -> None:
    await world.submit()
    (world.writer.directory / BEST_FILE).unlink()
    model = world.noise(9 * SIZE)  # in three parts
    (world.writer.directory / BEST_FILE).write_bytes(model)
    for _ in range(2):  # the writer merges the two halves into one part
        with (world.writer.directory / "driver-2.log").open("ab") as log:
            log.write(world.noise(SIZE // 2))
        await world.download()
    checkpoint = sum(load_latest(world.home).manifest.sizes.values())
    assert (world.home / BEST_FILE).read_bytes() == model
    assert 0 < world.runs.received - 10 * SIZE - checkpoint < 20_000
    assert world.data.stat().st_nlink == world.checkpoint_file().stat().st_nlink == 2
    spare = world.spare
    for _ in range(2):
        spare.sent.clear()
        await world.copy.push(spare.client())
    assert set(spare.sent) == {len(world.writer.state.model_dump_json())}
    assert spare.on_change.call_count == 2
    state = await spare.copy.promote(2)
    assert state is not None
    assert spare.stored.has_inputs(state.submission)
    resumed = spare.stored.log(state).latest()
    assert resumed is not None
    resumed.verify()
    with pytest.raises(LockLost):
        await world.copy.push(spare.client())
    assert (resumed.step, spare.stored.state()) == (5, state)


async def test_a_download_is_incomplete_if_the_disk_fails_to_store_its_folder(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.submit()
    await world.download()
    view = await world.runs.view("run")
    with Download("run", world.home) as download:
        assert download.try_lock()
        download.begin(view.state)
        act_like_a_fuse_mount(monkeypatch, errno.EIO)
        with pytest.raises(OSError, match="Input/output error"):
            download.finish(view, b"", None)
    assert final_state(world.home, "run") is None


async def test_a_damaged_checkpoint_is_never_committed(world: World) -> None:
    await world.submit()
    await world.download()
    path = world.checkpoint_file()
    path.write_bytes(bytes(path.stat().st_size))
    with pytest.raises(BadCheckpoint, match=path.name):
        await world.copy.push(world.spare.client())
    assert world.spare.stored.state() is None
    world.spare.on_change.assert_not_called()


async def test_a_damaged_output_holds_up_no_checkpoint(world: World) -> None:
    await world.submit()
    world.writer.replace_returned({"returned/pack": lambda: b"intact"})
    (part,) = world.writer.returned["returned/pack"]
    world.driver.stored.write_part(part, b"broken")
    await world.download()
    assert load_latest(world.home).step == 5


async def test_a_host_cannot_replace_the_inputs(world: World) -> None:
    await world.submit()
    forged = b'{"recipe": {"script": "planted"}}'
    world.driver.stored.write_part(part_of(forged, 0), forged)
    world.writer.sync({"submission": part_of(forged, 0)})
    with pytest.raises(InvalidDocument, match="inputs"):
        await world.download()


@pytest.mark.parametrize("tenure", [2, 7])
async def test_a_damaged_state_is_replaced(world: World, tenure: int) -> None:
    await world.submit()
    await world.download()
    for suffix in ("", ".copy"):
        world.storage.write(f"detached/states/run/{tenure}{suffix}", b"damaged")
    await world.download()
    assert world.copy.stored.state() == world.writer.state


@pytest.mark.parametrize("is_full_at_first", [False, True])
async def test_without_room_the_download_goes_on_and_no_stale_copy_stays(
    world: World, is_full_at_first: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    if not is_full_at_first:
        await world.submit()
        assert world.copy.stored.state() is not None
    full = mock.Mock(side_effect=StorageFull("no space"))
    with mock.patch.multiple(world.storage, write=full, write_file=full):
        if is_full_at_first:
            await world.submit()
        await world.download()
    assert (load_latest(world.home).step, world.copy.stored.state()) == (5, None)
    assert "keeps no copy" in capsys.readouterr().err
