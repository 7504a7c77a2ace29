"""Starting and queueing runs that share a cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from paramserver.cluster.leader.admission import MAX_ACTIVE_RUNS, MAX_QUEUED_RUNS
from paramserver.cluster.leader.decisions import decide
from paramserver.cluster.leader.recovery_timer import RecoveryTimer
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap, read_map
from paramserver.cluster.map_entries import PAUSED, TableStorage
from paramserver.config.spec.run import TableRunSpec, WorkerScope
from paramserver.config.spec.table import Compression, Optimizer, TableSpec
from paramserver.coordination.member_info import Member, MemberInfo
from tests.harness.registrations import registration

MIB = 1 << 20


class Cluster:
    """One shard and some workers, with a leader that acts until it has nothing left to do."""

    def __init__(self, workers: int, memory: int | None = None) -> None:
        self.present: dict[str, MemberInfo] = {}
        self.runs: dict[str, TableRunSpec] = {}
        self.map = ClusterMap()
        self.join("shard", "shard", memory=memory)
        for index in range(workers):
            self.join(f"w{index}")

    def settle(self, **more: Any) -> None:
        for _ in range(2 * MAX_QUEUED_RUNS):
            if (new := decide(LeaderView(self.present, self.map, self.runs, **more)).map) is None:
                return
            assert new.revision == self.map.revision + 1
            self.map = read_map(new.dump())
        raise AssertionError("the leader keeps changing the map")

    def join(self, name: str, role: str = "worker", **more: Any) -> None:
        member = Member(name=name, incarnation=1, address=f"{name}:7000")
        self.present[name] = registration(member, (role,), **more)
        self.settle()

    def submit(self, name: str, mib: int = 1, **more: Any) -> None:
        table = TableSpec(size=mib * MIB // 12)  # ASP with SGD: two float32 copies, one checkpoint
        self.runs[name] = TableRunSpec(name=name, table=table, examples=1, **more)
        self.settle()

    def withdraw(self, name: str) -> None:
        del self.runs[name]
        self.settle()

    @property
    def shares(self) -> dict[str, list[str]]:
        """The workers that each active run gets, as the workers themselves decide it."""
        shares: dict[str, list[str]] = {name: [] for name in self.map.runs}
        for name, peer in self.present.items():
            if (
                "worker" in peer.roles
                and (run := self.map.run_for(name, WorkerScope(peer.task, peer.run))) is not None
            ):
                shares[run.name].append(name)
        return shares

    @property
    def queue(self) -> list[tuple[str, str, bool]]:
        return [(run.name, run.waits_for, run.behind_others) for run in self.map.queue]


def test_runs_share_the_workers_and_the_last_one_takes_all() -> None:
    cluster = Cluster(4)
    cluster.submit("a")
    revision = cluster.map.revision
    cluster.join("w4")
    assert cluster.map.revision == revision, "the only run needs no allotment"
    cluster.submit("b", max_workers=1)
    cluster.submit("c")
    assert cluster.shares == {"a": ["w0", "w1"], "b": ["w4"], "c": ["w2", "w3"]}
    cluster.withdraw("a")
    cluster.withdraw("c")
    assert cluster.shares == {"b": ["w4"]}
    cluster.submit("d")
    cluster.withdraw("b")
    assert cluster.shares == {"d": ["w0", "w1", "w2", "w3", "w4"]}


def test_small_runs_do_not_overtake_a_large_one() -> None:
    cluster = Cluster(4)
    cluster.submit("running", min_workers=2)
    cluster.submit("large", min_workers=3)
    cluster.submit("a-small-one")
    assert cluster.queue == [
        ("large", "3 workers, has 2: other runs need the rest", True),
        ("a-small-one", "run large, which is ahead in the queue", True),
    ]
    cluster.withdraw("running")
    assert {run: len(share) for run, share in cluster.shares.items()} == {
        "large": 3,
        "a-small-one": 1,
    }
    assert cluster.queue == []


def test_run_that_could_not_start_alone_holds_up_no_other() -> None:
    cluster = Cluster(2, memory=10 * MIB)
    cluster.submit("wide", min_workers=3)
    cluster.submit("huge", mib=11)
    cluster.submit("orphan", driver=("gone", 1))
    cluster.submit("small")
    assert list(cluster.shares) == ["small"]
    memory = "memory on shard (needs 11.0 MiB, has 10.0 MiB)"
    assert cluster.queue == [
        ("wide", "3 workers, has 2", False),
        ("huge", f"{memory}: add a shard, or raise its cluster.shard_memory", False),
        ("orphan", "its driver gone", False),
    ]
    cluster.join("another", "shard", memory=10 * MIB)
    assert list(cluster.shares) == ["small", "huge"]


def test_views_need_memory() -> None:
    cluster = Cluster(1, memory=MIB)
    plain = TableSpec(size=MIB // 4)
    compressed = TableSpec(size=MIB // 4, compression=Compression(codec="int8"))
    for name, table in ("a", plain), ("b", compressed):
        cluster.runs[name] = TableRunSpec(name=name, table=table, examples=1)
    cluster.settle()
    assert [reason.split()[4] for _, reason, _ in cluster.queue] == ["3.0", "6.0"]


@pytest.mark.parametrize(("microbatches", "needs"), [(1, "5.0"), (2, "6.0"), (8, "6.0")])
def test_steps_between_hosts_need_memory_for_gradients(microbatches: int, needs: str) -> None:
    table = TableSpec(size=MIB // 4, consistency="bsp", microbatches=microbatches)
    cluster = Cluster(1, memory=MIB)
    cluster.runs["run"] = TableRunSpec(name="run", table=table, examples=8, batch_size=8)
    cluster.settle()
    assert f"(needs {needs} MiB" in cluster.queue[0][1]


def test_run_waits_for_memory_that_runs_and_tables_hold() -> None:
    cluster = Cluster(4, memory=10 * MIB)
    shard = cluster.present["shard"].member
    cluster.map = cluster.map.with_table("mine", TableSpec(size=MIB // 4), [shard])
    cluster.submit("first", mib=5)
    cluster.submit("second", mib=4)
    cluster.submit("tiny")
    assert cluster.queue == [
        ("second", "another run to free memory on shard (needs 4.0 MiB, has 3.0 MiB)", True),
        ("tiny", "run second, which is ahead in the queue", True),
    ]
    cluster.withdraw("first")
    assert list(cluster.shares) == ["second", "tiny"]


@pytest.mark.parametrize(("durable", "free"), [(False, "5.0"), (True, "2.0")])
def test_checkpoints_of_runs_and_durable_tables_count_on_their_primaries(
    durable: bool, free: str
) -> None:
    cluster = Cluster(1, memory=9 * MIB)
    adam = TableSpec(size=MIB // 4, optimizer=Optimizer(name="adam"))  # 4 MiB, and 3 to save it
    placed = cluster.map.with_table("mine", adam, [cluster.present["shard"].member])
    storage = TableStorage(identity="id", folder="mine", checkpointed=0.0) if durable else None
    entry = placed.tables["mine"].model_copy(update={"storage": storage})
    cluster.map = placed.model_copy(update={"tables": {"mine": entry}})
    cluster.runs["run"] = TableRunSpec(name="run", table=adam, examples=1)
    cluster.settle()
    assert f"(needs 7.0 MiB, has {free} MiB)" in cluster.queue[0][1]


def test_runs_with_their_own_workers_do_not_wait_for_the_shared_ones() -> None:
    cluster = Cluster(1)
    cluster.submit("first")
    cluster.submit("second")
    for run in "st":
        cluster.join(f"of-{run}", task="custom", run=run)
        cluster.submit(run, task="custom")
    assert cluster.shares == {"first": ["w0"], "s": ["of-s"], "t": ["of-t"]}
    assert [name for name, *_ in cluster.queue] == ["second"]


def test_run_that_lost_its_last_worker_is_served_before_the_queue() -> None:
    cluster = Cluster(2)
    for name in "abc":
        cluster.submit(name)
    del cluster.present["w0"]
    cluster.settle(quiesced=False)
    assert cluster.map.runs["a"].workers == ("w0",), "it may only have lost its session"
    cluster.settle()
    assert [run.starved for run in cluster.map.runs.values()] == [True, False]
    cluster.join("new")
    assert cluster.shares == {"a": ["new"], "b": ["w1"]}
    del cluster.present["new"], cluster.present["w1"]
    cluster.settle()
    assert not any(run.starved for run in cluster.map.runs.values()), "both must time out"


def test_worker_that_declined_a_run_is_swapped() -> None:
    cluster = Cluster(2)
    cluster.submit("a")
    cluster.submit("b")
    cluster.present["w0"] = replace(cluster.present["w0"], declined=(("a", 1),))
    cluster.settle()
    assert cluster.shares == {"a": ["w1"], "b": ["w0"]}


def test_active_and_queued_runs_are_bounded() -> None:
    cluster = Cluster(MAX_ACTIVE_RUNS + 1)
    spec = TableRunSpec(name="r", table=TableSpec(size=1), examples=1)
    names = [f"r{index:03}" for index in range(MAX_ACTIVE_RUNS + MAX_QUEUED_RUNS + 1)]
    cluster.runs = {name: spec.model_copy(update={"name": name}) for name in names}
    cluster.settle()
    assert [*cluster.map.runs, *(run.name for run in cluster.map.queue)] == names[:-1]
    assert cluster.queue[0][1] == f"one of the {MAX_ACTIVE_RUNS} active runs to end"


def test_queued_run_waits_for_its_driver_only_for_the_recovery_timeout() -> None:
    cluster = Cluster(1)
    cluster.submit("orphan", driver=("gone", 1), recovery_timeout=3.0)
    timer = RecoveryTimer(0.0, 60.0)
    view = LeaderView(cluster.present, cluster.map, cluster.runs)
    assert [timer.awaited_peers(view, now) for now in (0, 2, 4)] == [{("gone", 1)}] * 2 + [set()]


def test_run_without_its_driver_gives_up_its_workers_until_the_pause_timeout() -> None:
    cluster = Cluster(2)
    cluster.join("driver", "none")
    cluster.submit("paused", driver=("driver", 1), recovery_timeout=1.0, pause_timeout=3.0)
    del cluster.present["driver"]
    cluster.settle(quiesced=False)
    assert cluster.shares == {"paused": ["w0", "w1"]}, "the driver may be about to register again"
    cluster.settle()
    assert (cluster.shares, cluster.map.runs["paused"].waits_for) == ({"paused": []}, PAUSED)
    cluster.submit("other", min_workers=2)
    assert cluster.shares == {"paused": [], "other": ["w0", "w1"]}
    timer = RecoveryTimer(0.0, 60.0)
    view = LeaderView(cluster.present, cluster.map, cluster.runs)
    assert [len(timer.awaited_peers(view, now)) for now in (0, 2, 4)] == [1, 1, 0]
    cluster.withdraw("other")
    cluster.join("successor", "none")
    cluster.submit("paused", driver=("successor", 1), tenure=1, pause_timeout=3.0)
    assert (cluster.shares, cluster.map.runs["paused"].tenure) == ({"paused": ["w0", "w1"]}, 1)
