"""A run's slices suit its hosts, unless that could change its weights."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.cluster import ClusterMap
from paramserver.config import Compression, Optimizer, TableRunSpec, TableSpec
from paramserver.coordination.member_info import Member
from paramserver.training.driver.spreading import HostGrowth, spread_over


def run_of(megabytes: float, **table: Any) -> TableRunSpec:
    spec = TableSpec(size=int(megabytes * 250_000), **{"consistency": "bsp", **table})
    return TableRunSpec(name="run", table=spec, examples=64, elastic_microbatches=False)


@pytest.mark.parametrize("megabytes", [1, 3, 50, 300])
@pytest.mark.parametrize("named", [4, 16, 32])
def test_any_number_of_the_hosts_sends_about_the_bytes_of_a_ring(
    megabytes: int, named: int
) -> None:
    spec = spread_over(run_of(megabytes), named, has_trained=False)
    shares = np.diff(spec.table.bounds) / spec.table.size
    for hosts in range(2, named + 1):
        shards = [Member(name=f"s{i}", incarnation=1, address=f"h{i}:1") for i in range(hosts)]
        chains = np.array(
            ClusterMap().with_run(spec, shards, replicas=2).tables[spec.table_name].chains
        )
        busiest = 1 + (hosts - 2) * np.bincount(chains[:, 0], shares).max()
        assert busiest < 1.16 * 2 * (hosts - 1) / hosts
        assert np.ptp(np.bincount(chains.ravel())) <= 2


def test_two_hosts_and_tiny_models_keep_their_few_slices() -> None:
    assert spread_over(run_of(3), 2, has_trained=False).table.slices == 2
    assert spread_over(run_of(0.1), 16, has_trained=False).table.slices == 1


@pytest.mark.parametrize(
    "table", [{"optimizer": Optimizer(clip_norm=1.0)}, {"compression": Compression(codec="int8")}]
)
def test_slices_that_affect_the_rounding_follow_fixed_microbatches(table: dict[str, Any]) -> None:
    spec = run_of(3, microbatches=4, **table)
    assert {spread_over(spec, hosts, has_trained=False).table.slices for hosts in (1, 16)} == {12}


@pytest.mark.parametrize(("hosts", "slices"), [(1, 2), (2, 8), (3, 9), (5, 10), (8, 8), (13, 13)])
def test_asynchronous_hosts_get_equally_few_slices(hosts: int, slices: int) -> None:
    spec = spread_over(run_of(3, consistency="asp"), hosts, has_trained=False)
    assert spec.table.slices == slices


def test_the_slices_of_an_exchange_have_one_primary_and_one_backup() -> None:
    spec = run_of(3, consistency="asp", compression=Compression(codec="int2"))
    spec = spread_over(spec, 4, has_trained=False)
    shards = [Member(name=f"s{i}", incarnation=1, address=f"h{i}:1") for i in range(4)]
    entry = ClusterMap().with_run(spec, shards, replicas=2).tables[spec.table_name]
    assert [block.chain for block in entry.blocks] == [(0, 1), (1, 2), (2, 3), (3, 0)]


def test_an_asynchronous_run_is_cut_again_only_if_a_host_has_far_more_than_its_share() -> None:
    spec = spread_over(run_of(3, consistency="asp"), 2, has_trained=False)
    slices = {n: spread_over(spec, n, has_trained=True).table.slices for n in (1, 3, 7, 9, 16)}
    assert slices == {1: 8, 3: 8, 7: 14, 9: 8, 16: 16}


def test_a_restart_waits_for_the_last_host_and_backs_off() -> None:
    growth = HostGrowth()
    spec = run_of(3)
    tries = [now for now in range(90) if growth.needs_restart(spec, min(now, 12), now)]
    assert tries == [22, 42, 82]
