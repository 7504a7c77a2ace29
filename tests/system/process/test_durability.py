"""Tables survive the end of all their shards, whether by SIGKILL or by SIGTERM."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.client.table import TableClient
from paramserver.errors import ParamserverError, StorageFailed
from tests.harness.command import run_in_process
from tests.harness.disk import fill, small_disk
from tests.harness.durable import GRADIENT, TIMEOUT, Shards, count_pushes, open_counter, shards
from tests.harness.standalone import status

pytestmark = pytest.mark.usefixtures("no_orphans")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A file system with room for three checkpoints, which outlives the shards."""
    mount = tmp_path / "disk"
    command = [*small_disk(mount, "7m"), "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        yield Path(f"/proc/{holder.pid}/root{mount}")


class Load:
    """Pushes and checkpoints without a break, and counts the pushes."""

    def __init__(self, table: TableClient, count: int) -> None:
        self._table = table
        self.saved = self.acknowledged = self.sent = count

    async def push(self) -> None:
        self.sent += 1
        await self._table.push(GRADIENT)
        self.acknowledged += 1

    async def checkpoint(self) -> None:
        before = self.acknowledged
        await self._table.checkpoint()
        self.saved = before

    async def keep_pushing(self) -> None:
        while True:
            await self.push()

    async def keep_checkpointing(self) -> None:
        while True:
            with contextlib.suppress(StorageFailed):
                await self.checkpoint()


async def cancel(*tasks: asyncio.Task[None]) -> None:
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        assert isinstance(result, asyncio.CancelledError | ParamserverError), result


def is_writing(disk: Path) -> bool:
    """Return True if a checkpoint has files, but no manifest yet."""
    with contextlib.suppress(FileNotFoundError):
        newest = max((path.name for path in disk.glob("*/tables/*/[0-9]*")), default="")
        return newest[:17] > max((path.stem for path in disk.glob("*/*/*/log/*.json")), default="")
    return False


def fill_up(disk: Path, leave: int) -> Path:
    """Fill the disk, also the space that the next checkpoint would get by deleting an old one."""
    (log,) = disk.glob("*/tables/*/log")
    CheckpointLog(LocalDirectory(log.parent)).collect(1)
    return fill(disk, leave)


@pytest.mark.parametrize(
    "kills", [2, pytest.param(30, marks=pytest.mark.long)], ids=lambda kills: f"{kills}-kills"
)
async def test_restart_after_sigkill_has_the_acknowledged_checkpoint_or_a_later_one(
    tmp_path: Path, disk: Path, rng: np.random.Generator, kills: int
) -> None:
    """Kills take turns: during a checkpoint, on a full disk, and at any moment."""
    least = most = 0
    filler = None
    for turn in range(kills + 1):
        size = int(rng.integers(1, 4)) if kills > 2 else (2, 1, 1)[turn]
        with shards(tmp_path, str(disk), size, "cluster.checkpoint_interval=0.2") as cluster:
            async with paramserver.connect(cluster.address, timeout=TIMEOUT) as client:
                table = await open_counter(client)
                count = await count_pushes(table)
                assert least <= count <= most
                if filler is not None:  # only now: the restore must work on the full disk
                    filler.unlink()
                load = Load(table, count)
                filler = None
                await load.push()
                assert await count_pushes(table) == count + 1
                await load.checkpoint()
                if turn % 3 == 1:
                    filler = fill_up(disk, leave=int(rng.integers(1 << 20)))
                    await load.push()
                    with pytest.raises(StorageFailed, match="No space left on device"):
                        await load.checkpoint()
                tasks = [
                    *map(asyncio.create_task, (load.keep_pushing(), load.keep_checkpointing()))
                ]
                await asyncio.wait(tasks, timeout=rng.uniform(0, 0.5))
                while turn % 3 == 0 and not is_writing(disk):
                    assert not (await asyncio.wait(tasks, timeout=0.001))[0]
                cluster.stop(signal.SIGKILL)
                assert not any(task.done() for task in tasks)
                await cancel(*tasks)
                least = load.saved
                most = load.sent
                if filler is not None:
                    fill(disk)


async def test_a_missing_mount_neither_hides_a_table_nor_loses_a_checkpoint(tmp_path: Path) -> None:
    """A symbolic link stands in for the mount."""
    storage = str(tmp_path / "mount/storage")
    bare = tmp_path / "bare"

    def mount(name: str) -> None:
        (tmp_path / name).mkdir(exist_ok=True)
        (tmp_path / "next").symlink_to(name)
        (tmp_path / "next").replace(tmp_path / "mount")

    mount("nfs")
    with shards(tmp_path, storage, 1) as cluster:
        async with paramserver.connect(cluster.address, timeout=TIMEOUT) as client:
            load = Load(await open_counter(client), 0)
            await load.checkpoint()
            await load.push()
            mount("bare")
            with pytest.raises(StorageFailed, match="not mounted"):
                await load.checkpoint()
            mount("nfs")
            await load.checkpoint()
        cluster.stop(signal.SIGKILL)
    mount("bare")
    start = "start", "--embedded", f"--set=cluster.storage={storage}"
    assert run_in_process("paramserver", *start).returncode == 3
    assert os.listdir(bare) == []
    mount("nfs")
    with shards(tmp_path, storage, 1) as cluster:
        async with paramserver.connect(cluster.address, timeout=TIMEOUT) as client:
            assert await count_pushes(await open_counter(client)) == 1


async def test_sigterm_of_all_shards_loses_no_acknowledged_push(tmp_path: Path) -> None:
    await check_shutdown(tmp_path, None)


@pytest.mark.long
@pytest.mark.parametrize("first", [0, 1], ids=["host", "other"])
async def test_sigterm_of_one_shard_after_the_other_loses_no_acknowledged_push(
    tmp_path: Path, first: int
) -> None:
    await check_shutdown(tmp_path, None, first)


@pytest.mark.long
async def test_sigterm_loses_no_acknowledged_push_with_zookeeper(
    tmp_path: Path, zookeeper: str
) -> None:
    await check_shutdown(tmp_path, f"{zookeeper}/durable-{secrets.token_hex(4)}")


async def check_shutdown(tmp_path: Path, zookeeper: str | None, first: int | None = None) -> None:
    """Stop two shards under load; the one numbered ``first`` exits before the other's signal."""
    storage = str(tmp_path / "storage")
    with shards(tmp_path, storage, 2, zookeeper=zookeeper) as cluster:
        async with paramserver.connect(cluster.address, timeout=TIMEOUT) as client:
            load = Load(await open_counter(client), 0)
            await load.push()
            pushing = asyncio.create_task(load.keep_pushing())
            groups = [cluster.processes]
            if first is not None:
                groups = [[cluster.processes[first]], [cluster.processes[1 - first]]]
            for group in groups:
                await asyncio.to_thread(Shards(group).stop, signal.SIGTERM)
            await cancel(pushing)
        logs = [running.stderr for running in cluster.processes]
    assert any("table team/counter is saved in" in log for log in logs), logs
    with shards(tmp_path, storage, 1, zookeeper=zookeeper) as cluster:
        async with paramserver.connect(cluster.address, timeout=TIMEOUT) as client:
            assert await client.tables() == {"team/counter": GRADIENT.size}
            table = await client.open_table("team/counter")
            assert load.acknowledged <= await count_pushes(table) <= load.sent, logs
        (shard,) = cluster.processes
        assert status(shard, "/status")[1]["map"]["tables"]["team/counter"]["checkpoint_age"] > 0
        metric = 'paramserver_checkpoint_age_seconds{table="team/counter"}'
        assert metric in status(shard, "/metrics")[1]
