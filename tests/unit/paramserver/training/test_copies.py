"""A scheduler, a driver's keeper and the peers' stores agree on whether one host may train alone."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from xxhash import xxh3_64_intdigest

from paramserver.checkpoint import RunLog, load_latest, open_log
from paramserver.config import ScriptRunSpec
from paramserver.coordination.member_info import MemberInfo
from paramserver.files import FileServer
from paramserver.files.messages import WriteBlobs
from paramserver.scheduler.machine import safeguard
from paramserver.scheduler.machine.handlers import add_worker, dispatch_shared
from paramserver.scheduler.machine.report import build_directive
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import CheckpointDone, SetSafeguard
from paramserver.training import CopyStore, DriverSite, Plan
from paramserver.training.copies import keeper
from tests.harness.checkpoints import SPEC, prepare
from tests.harness.runs import A, B, report, start_run


@pytest.fixture(autouse=True)
def _small_and_quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(keeper, "POLL_INTERVAL", 0.001)
    monkeypatch.setattr("paramserver.files.messages.CHUNK_SIZE", 3000)


class World:
    """A run with a worker on each of the hosts a and b, and a shard on c. Its driver is on a."""

    def __init__(self, directory: Path, **plan: Any) -> None:
        self.run = TableRun(SPEC, 0.0)
        start_run(self.run, A, B)
        for worker in self.run.workers.enabled:
            worker.host = worker.id.name
        self.log = RunLog(open_log(directory))
        self.copies = directory / "paramserver/copies"
        self.error: str | None = None
        self.corrupts = False
        self.members = {
            name: MemberInfo(name=name, incarnation=1, address=f"{name}:1", roles=[role])
            for name, role in {"a": "shard", "b": "worker", "c": "shard"}.items()
        }
        files = FileServer()
        self._handlers = files.handlers | CopyStore().serve(files)
        peer = mock.Mock(address="a:2", pool=self, blob_pool=self)
        peer.coordinator.members.current = self.members
        planned = replace(Plan(mock.Mock(), SPEC.name, 60, 2, log=self.log), **plan)
        self.keeper = keeper.CopyKeeper(planned, SPEC, peer)

    async def request(self, _: str, message: Any, body: Sequence[bytes] = (), **__: Any) -> Any:
        handler: Any = self._handlers.get(type(message))
        if handler is None:
            return dispatch_shared(self.run, message, 0.0)
        content = b"".join(body)
        if self.corrupts and isinstance(message, WriteBlobs):
            content = bytes(len(content))
            message = replace(message, checksum=xxh3_64_intdigest(content))
        return (await handler(SimpleNamespace(message=message, body=content))).message

    def save(self) -> None:
        number = self.run.checkpoints.number + 1
        if self.error is None:
            self.log.commit(*prepare(self.log, number))
        dispatch_shared(self.run, CheckpointDone("run", number, None, self.error), 0.0)

    @contextlib.asynccontextmanager
    async def driving(self) -> AsyncIterator[None]:
        async with asyncio.timeout(30), asyncio.TaskGroup() as self._group:
            yield
            self.keeper.stop()

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            directive = build_directive(self.run, 0.0)
            self.keeper.observe(directive, self._group)
            if directive.checkpoint_requested:
                self.save()
            await asyncio.sleep(0.001)

    async def ask(self, host: str) -> bool:
        assert not safeguard.may_train_alone(self.run, host, 0.0)
        await self.until(lambda: self.run.safeguard.place or self.run.safeguard.obstacles)
        return safeguard.may_train_alone(self.run, host, 0.0)

    def copied_step(self) -> int:
        (copy,) = self.copies.iterdir()
        checkpoint = load_latest(copy)
        checkpoint.verify()
        return checkpoint.step

    def hints(self) -> list[str]:
        return [one["message"] for one in self.run.journal.notices if one["kind"] == "hint"]


async def test_a_fresh_copy_precedes_the_switch_and_follows_the_run(tmp_path: Path) -> None:
    world = World(tmp_path)
    run = world.run
    world.save()
    async with world.driving():
        assert await world.ask("a")
        assert world.copied_step() == 2
        assert safeguard.describe_risk(run) is None
        run.set_spares({"b": "slow"}, 0.0)
        for now in (1.0, 2.0):
            safeguard.review_safeguard(run, now)
        (line,) = (one for one in world.hints() if "would now repeat the steps" in one)
        assert f"kept in {next(world.copies.iterdir())} on c" in line
        assert build_directive(run, 0.0).state["crash_risk"] == line
        world.save()
        await world.until(lambda: world.copied_step() == 3)
        del world.members["c"]
        await world.until(lambda: str(run.safeguard.place).endswith("on b"))
        world.error = "disk full"
        world.save()
        await world.until(lambda: safeguard.lone_hosts(run) == {"b"})
    await world.keeper.delete_copy()
    assert not [*world.copies.iterdir()]


@pytest.mark.parametrize(
    ("host", "plan"),
    [
        ("b", {}),
        ("a", {"url": "s3://runs"}),
        ("a", {"site": DriverSite(lambda _: None, bool, mock.AsyncMock(return_value="on b"))}),
    ],
)
async def test_no_copy_is_sent_if_a_second_machine_has_one(
    host: str, plan: dict[str, Any], tmp_path: Path
) -> None:
    world = World(tmp_path, **plan)
    async with world.driving():
        assert await world.ask(host)
    assert world.log.newest is not None
    assert not world.copies.exists()


@pytest.mark.parametrize("cause", ["disk full", "is damaged", "no peer on another", "may leave"])
async def test_an_obstacle_is_explained_and_expires(cause: str, tmp_path: Path) -> None:
    obstacle = cause if cause == "may leave" else None
    site = DriverSite(lambda _: obstacle, lambda _: cause == "no peer on another")
    world = World(tmp_path, site=site)
    world.error = cause if cause == "disk full" else None
    world.corrupts = cause == "is damaged"
    async with world.driving():
        assert not await world.ask("a")
    assert cause in world.hints()[-1]
    assert safeguard.lone_hosts(world.run) == {"b"}
    world.run.time += safeguard.OBSTACLE_SECONDS
    assert safeguard.lone_hosts(world.run) == {"a", "b"}


def test_a_late_answer_about_another_host_permits_nothing(tmp_path: Path) -> None:
    run = World(tmp_path).run
    safeguard.may_train_alone(run, "b", 0.0)
    assert run.safeguard.lone is not None
    answer = SetSafeguard("run", run.safeguard.lone.number, "on the driver's machine", None)
    safeguard.may_train_alone(run, "a", 0.0)
    dispatch_shared(run, answer, 0.0)
    assert not safeguard.may_train_alone(run, "a", 0.0)


def test_a_script_with_one_worker_in_use_says_so_once_and_takes_a_checkpoint() -> None:
    run = ScriptRun(ScriptRunSpec(name="run"), 0.0)
    for peer in (A, B):
        add_worker(run, peer, report(peer), 0.0)
    run.workers.spares = {"b": "slow"}
    for now in (1.0, 1000.0):
        safeguard.review_safeguard(run, now)
    assert sum("only a trains" in one["message"] for one in run.journal.notices) == 1
    assert run.checkpoints.requested == 1
