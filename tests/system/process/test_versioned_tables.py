"""Published versions stay whole and in order while shards, readers and the writer are killed."""

from __future__ import annotations

import asyncio
import itertools
import signal
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

import paramserver
from tests.harness.faults import version_clients
from tests.harness.faults.exactly_once.cluster import open_cluster
from tests.harness.faults.version_clients import SIZE, TABLE, WRITER, Journal
from tests.harness.process import Running
from tests.harness.versions import tagged_weights

pytestmark = pytest.mark.usefixtures("no_orphans")

VICTIMS = ("shard", "writer", "reader", "shard", "writer")


@pytest.mark.long  # test_versions_survive_random_faults simulates such kills
@pytest.mark.parametrize(("readers", "kills", "in_process"), [(1, 3, 3), (8, 50, 0)])
async def test_versions_survive_kills(
    tmp_path: Path, seed: int, readers: int, kills: int, in_process: int
) -> None:
    random = Random(seed)
    journal = Journal(tmp_path / "journal")
    names = [f"reader-{index}" for index in range(readers)]
    clients: dict[str, Running] = {}

    def start(name: str) -> None:
        arguments = version_clients.__name__, name, cluster.address, str(journal.path)
        clients[name] = stack.enter_context(Running(*arguments, cwd=tmp_path))

    async def until_all_have_a_new_version() -> None:
        journal.check()
        before = journal.history.newest
        async with asyncio.timeout(90):
            while any(journal.seen.get(name, 0) <= before for name in clients):
                assert not [one.stderr for one in clients.values() if one.process.poll()]
                await asyncio.sleep(0.1)
                journal.check()

    async with open_cluster(tmp_path, None, in_process=in_process) as cluster:
        async with paramserver.connect(cluster.address, timeout=60) as client:
            initial = tagged_weights(0, SIZE)
            await client.create_table(TABLE, initial, versioned=True, min_slice_bytes=SIZE // 2)
        with ExitStack() as stack:
            for name in (WRITER, *names):
                start(name)
            await until_all_have_a_new_version()
            for kind in itertools.islice(itertools.cycle(VICTIMS), kills):
                if kind == "shard":
                    await cluster.until_healthy()
                    cluster.kill(shard := random.choice(sorted(cluster.victims)))
                    cluster.start(shard.name)
                else:
                    name = WRITER if kind == "writer" else random.choice(names)
                    clients[name].signal(signal.SIGKILL)
                    assert clients[name].process.wait() == -signal.SIGKILL, clients[name].stderr
                    start(name)
                await until_all_have_a_new_version()
    print(f"{kills} kills, {journal.history.newest} versions, {journal.pulls} pulls")
