"""The leader takes a run's replicas and reducers off its spare hosts, as far as that is safe."""

from __future__ import annotations

from dataclasses import replace

from paramserver.cluster.leader.decisions import add_table
from paramserver.cluster.leader.spares import set_spare_hosts
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import SetSpareHosts
from paramserver.config.spec.rows import RowsSpec
from paramserver.config.spec.run import ScriptRunSpec
from paramserver.config.spec.table import TableSpec
from tests.harness.registrations import registration
from tests.unit.paramserver.cluster.leader.test_placement_groups import (
    RUN,
    TABLE,
    A,
    B,
    C,
    D,
    labeled,
    settled,
    used,
)
from tests.unit.paramserver.cluster.leader.test_scenarios import member, registered

START = LeaderView(registered(A, B, C, D), ClusterMap(), {"r": RUN}, replicas=2)


def with_spare_hosts(view: LeaderView, hosts: str) -> LeaderView:
    """Start the run, and then let its scheduler set aside the hosts with these letters."""
    view = settled(view)
    scheduler = view.map.scheduler("r")
    assert scheduler is not None
    request = SetSpareHosts("r", 1, *scheduler.id, [*hosts], 4 - len(hosts))
    return replace(view, map=set_spare_hosts(view, request))


def test_only_the_runs_own_chains_leave_a_spare_host_and_they_return() -> None:
    view = replace(START, map=add_table(START, "t", TABLE, 1 << 20))
    view = settled(with_spare_hosts(view, "ab"))
    assert {m.host for chain in view.map.chains_of_run("r") for m in chain.members} == {*"cd"}
    assert {m.host for chain in view.map.chains_of("t") for m in chain.members} == {*"abcd"}
    view = settled(with_spare_hosts(view, ""))
    assert {chain.members[0].host for chain in view.map.chains_of_run("r")} == {*"abcd"}


def test_explicit_replicas_keep_a_second_host() -> None:
    view = replace(START, has_explicit_replicas=True)
    assert used(settled(with_spare_hosts(view, "abc"))) == {*"ad"}


def test_a_spare_host_in_the_preferred_group_is_replaced_from_outside_it() -> None:
    assert used(settled(with_spare_hosts(labeled(START, "d"), "ab"))) == {*"cd"}


def test_a_deposed_scheduler_changes_nothing() -> None:
    view = settled(START)
    assert view.map.scheduler("r") != D
    assert set_spare_hosts(view, SetSpareHosts("r", 1, *D.id, ["a"], 3)) is view.map


def test_a_scripts_reducers_and_rows_leave_until_the_rows_need_the_memory() -> None:
    driver = member("driver", "a")
    rows = TableSpec(size=0, consistency="bsp", rows={"rows": RowsSpec(dim=8)}, row_slices=8)
    spec = ScriptRunSpec(name="r", table=rows, driver=tuple(driver.id))
    present = {name: replace(peer, memory=10**7) for name, peer in START.present.items()}
    present["driver"] = registration(driver, (), driver=True)
    present["w"] = registration(member("w", "b"), ("worker",), task="script")
    view = settled(with_spare_hosts(replace(START, present=present, runs={"r": spec}), "a"))
    assert used(view) == {*"bcd"}
    view = settled(replace(view, row_bytes={spec.table_name: 9 * 10**6}))
    assert used(view) == {*"abcd"}
    assert view.map.reducers("r") == [B, C, D]
