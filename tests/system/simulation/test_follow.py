"""A follow run learns each file once, in order, through faults and rollbacks."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.checkpoint import Checkpoint, RunLog, VersionReader, open_log
from paramserver.errors import BlobUnavailable, StorageFailed, TryAgain, UserError
from paramserver.monitor.events.progress import format_activity
from paramserver.scheduler.messages import DataFile, StartFilePass
from paramserver.training import NewFile, RunDirectory, roll_back
from paramserver.training.driver.rollback import apply_rollback, read_answer, request_rollback
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.file_arithmetic import NAN_GRADIENT, FileArithmetic
from tests.harness.simulation.follow import FollowedRun, FollowScenario
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import simulate, unwind
from tests.harness.simulation.trace import Trace


@pytest.mark.parametrize(
    "seeds",
    [
        range(4),
        pytest.param(range(4, 200), marks=pytest.mark.long),
    ],
    ids=lambda seeds: str(seeds.start),
)
def test_the_model_is_that_of_one_pass_over_the_good_files(seeds: range) -> None:
    results = [simulate(seed, follow=True) for seed in seeds]
    assert not "\n".join(
        f"scripts/simulate --follow --seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )
    assert any(result.events.get("rollbacks") for result in results)
    assert any(result.events.get("held files") for result in results)
    assert any(result.events.get("quarantined files") for result in results)


def arrive(run: FollowedRun, *numbers: int) -> None:
    for number in numbers:
        run.feed.files.append(NewFile(len(run.feed.files) + 1, str(number), str(number), 16))


def follow(
    output: Path,
    *numbers: int,
    then: Callable[[FollowedRun, Cluster], Awaitable[None]] | None = None,
) -> FollowedRun:
    """Learn some files on two peers, await ``then``, and stop the run after its last file."""
    loop = SimulatedLoop(0)
    spec = FollowScenario.generate(0).spec
    fabric = Fabric(loop, Trace())
    peers = [(True, True)] * 2
    cluster = Cluster(fabric, peers, timeout=2.0, recovery_timeout=10.0, work=0.01, replicas=2)
    run = FollowedRun(
        spec.model_copy(update={"recovery_timeout": 10.0}), cluster, output, Counter()
    )

    async def main() -> None:
        for member in (cluster.host, *cluster.members):
            member.start()
            await member.running()
        arrive(run, *numbers)
        async with asyncio.timeout(200), asyncio.TaskGroup() as group:
            group.create_task(run.supervise())
            if then is not None:
                await then(run, cluster)
            await run.finish()

    try:
        loop.run_until_complete(main())
    finally:
        unwind(loop)
        loop.close()
    return run


def test_waiting_is_healthy_but_bad_files_and_outages_are_not(tmp_path: Path) -> None:
    async def check(run: FollowedRun, cluster: Cluster) -> None:
        host = await cluster.host.running()
        await asyncio.sleep(5)
        repeated = StartFilePass("run", 1, 0, DataFile("1", "1", 16), trains=True)
        await host.pool.request(host.runs.address("run"), repeated, timeout=2.0)
        await asyncio.sleep(15)
        assert (state := run.state) is not None
        assert format_activity(state) == "version 2, waiting for a new file"
        assert state["follow"] is not None
        assert (state["attempt"], state["follow"]["files"], state["stragglers"]) == (1, 1, {})
        assert state["seconds"] < 5
        assert not host.health.problems()
        assert not host.health.checkpoints(), "the age of the first fit's would raise an alert"

        arrive(run, NAN_GRADIENT, 2)
        await asyncio.sleep(5)
        run.feed.is_down = True
        await asyncio.sleep(15)
        assert [one["kind"] for one in host.health.problems()] == ["follow_stalled", "bad_input"]
        run.feed.is_down = False

    follow(tmp_path, 1, then=check)


def test_a_worker_survives_a_file_that_is_no_longer_offered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_data = FileArithmetic.use_data
    asked = set[object]()

    def fail_once(compute: FileArithmetic, fingerprint: str) -> None:
        if (compute, fingerprint) not in asked:
            asked.add((compute, fingerprint))
            raise BlobUnavailable("the driver has moved on")
        use_data(compute, fingerprint)

    monkeypatch.setattr(FileArithmetic, "use_data", fail_once)
    follow(tmp_path, 1, 2)
    assert VersionReader(tmp_path).open(3).spec.attempt == 1


def test_a_rollback_keeps_the_settings_of_a_later_resume(tmp_path: Path) -> None:
    feed = follow(tmp_path, 1, 2).feed
    reader = VersionReader(tmp_path)
    log = RunLog(open_log(tmp_path))
    last = reader.open(3)
    settings = {"recipe": {"data": {"path": "moved"}}, "batch_size": 2 * last.spec.batch_size}
    resumed = log.recommit(replace(last, spec=last.spec.model_copy(update=settings)))
    request_rollback(log.checkpoints.directory, 2, [])
    apply_rollback(log, feed.rewind, lambda _: None)
    restored = reader.open(5)
    assert restored.spec == resumed.spec
    assert restored.run == {**reader.open(2).run, "batch_size": settings["batch_size"]}
    assert reader.list()[0].version.examples == 16


def test_an_interrupted_rollback_stays_pending_until_it_is_finished(tmp_path: Path) -> None:
    feed = follow(tmp_path, 1, 2, 3).feed
    directory = open_log(tmp_path).directory

    def export(version: Checkpoint, path: Path) -> None:
        raise StorageFailed("the disk is full")

    with RunDirectory(tmp_path, resuming=True), pytest.raises(TryAgain, match="driver"):
        roll_back(tmp_path, 2, ["2"], rewind=feed.rewind, export=export, timeout=0)
    with pytest.raises(StorageFailed):
        roll_back(tmp_path, 2, ["2"], rewind=feed.rewind, export=export, timeout=0)
    with pytest.raises(TryAgain, match="version 2"):
        request_rollback(directory, 1, [])

    request = request_rollback(directory, 2, ["2"])
    assert read_answer(directory, request) is None
    apply_rollback(RunLog(open_log(tmp_path)), feed.rewind, lambda _: None)
    assert read_answer(directory, request) == 6
    assert [one.version.number for one in VersionReader(tmp_path).list() if one.state == "ok"] == [
        6,
        2,
        1,
    ]
    with pytest.raises(UserError, match="undone"):
        roll_back(tmp_path, 3, [], rewind=feed.rewind, export=export, timeout=0)
