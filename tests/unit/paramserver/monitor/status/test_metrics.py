"""Prometheus metrics derived from a status document: names, values, and missing values."""

from __future__ import annotations

import math
from typing import Any, cast

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.openmetrics.exposition import generate_latest as generate_openmetrics
from prometheus_client.openmetrics.parser import (
    text_string_to_metric_families as parse_openmetrics,
)
from prometheus_client.parser import text_string_to_metric_families

from paramserver.base.identity import PeerId
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.messages import GetHealthReply
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import MemberInfo
from paramserver.monitor.status import metrics
from paramserver.monitor.status.document import describe_cluster, describe_ending
from paramserver.monitor.status.metrics import StatusCollector
from paramserver.monitor.status.overview import RunFacts
from paramserver.scheduler.machine.kinds import TABLE_MACHINE
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Report, StepProgress

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def registry(document: Any) -> CollectorRegistry:
    collectors = CollectorRegistry()
    collectors.register(StatusCollector(document))
    return collectors


def samples(document: Any) -> Samples:
    text = generate_latest(registry(document)).decode()
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def labeled(**labels: str) -> tuple[tuple[str, str], ...]:
    return tuple(sorted(labels.items()))


def run_document() -> dict[str, Any]:
    """Return a real run's document: one worker trained a step, and the other was evicted."""
    run = TableRun(
        TableRunSpec(
            name="mnist",
            table=TableSpec(size=10, consistency="bsp", microbatches=2),
            examples=64,
            batch_size=32,
            epochs=2,
        ),
        0.0,
    )
    one = PeerId("peer-0", 1)
    two = PeerId("peer-1", 1)
    for who in (one, two):
        TABLE_MACHINE.handle(
            run, Report("mnist", who.name, who.incarnation, "numpy", "", True, 1), 0.0
        )
    TABLE_MACHINE.handle(
        run, Report("mnist", one.name, 1, "numpy", "", True, 2, initialized=True), 0.0
    )
    run.evict(two, "left", 1.0)
    TABLE_MACHINE.handle(
        run,
        Report(
            "mnist",
            one.name,
            1,
            "numpy",
            "",
            True,
            3,
            microbatches=[
                (0, 0, 16, {"loss": 8.0, "accuracy": 12}, None),
                (0, 1, 16, {"loss": 24.0, "accuracy": 4}, None),
            ],
            progress=StepProgress(step=1, committed=1, plan=None),
            pushes=(0, 1, 0),
        ),
        2.0,
    )
    return describe(run, 4.0)


def document(**other: Any) -> dict[str, Any]:
    roles = {"peer-0": ["shard", "worker"], "peer-1": ["worker"], "candidate": []}
    members = [MemberInfo(name=n, incarnation=1, address="a:1", roles=roles[n]) for n in roles]
    return {
        **describe_cluster("local", ClusterMap(), members, GetHealthReply([], {}, {})),
        "peer": {
            "name": "peer-0",
            "incarnation": 7,
            "address": "",
            "uptime": 12.5,
            "sent": {"frames": 3, "bytes": 200},
            "received": {"bytes": 300},
            "pulls": 4,
            "requests": {"Pull": {"seconds": 20.5, "buckets": [1, 2, *[0] * 10, 1]}},
            "draining": True,
            "drained": False,
            "replication": {"sent_bytes": 120, "replayed_updates": 5, "mismatched_updates": 1},
            "device": "pocl",
        },
        "coordinator": {"state": "connected", "leader": "peer-0", "is_leader": True},
        "map": {
            "revision": 3,
            "tables": {
                "mnist/model": {
                    "size": 1000,
                    "slices": 17,
                    "replicas": 1,
                    "target_replicas": 2,
                    "checkpoint_age": None,
                    "rows": {},
                    "updates": 10,
                    "local_slices": 9,
                    "step": 12,
                    "applied": 100,
                    "duplicate": 1,
                    "rejected": 2,
                    "staleness": {"mean": 0.25, "max": 3},
                }
            },
        },
        "run": None,
        **other,
    }


def test_peer_and_cluster_metrics() -> None:
    values = samples(document())
    assert values["paramserver_uptime_seconds", ()] == 12.5
    assert values["paramserver_sent_frames_total", ()] == 3
    assert values["paramserver_sent_bytes_total", ()] == 200
    assert values["paramserver_replication_sent_bytes_total", ()] == 120
    assert values["paramserver_replication_replayed_updates_total", ()] == 5
    assert values["paramserver_replication_mismatched_updates_total", ()] == 1
    assert values["paramserver_is_leader", ()] == 1
    assert values["paramserver_coordinator_connected", ()] == 1
    assert values["paramserver_members", ()] == 3
    assert values["paramserver_members_by_role", labeled(role="shard")] == 1
    assert values["paramserver_members_by_role", labeled(role="worker")] == 2
    assert values["paramserver_map_revision", ()] == 3
    info = labeled(cluster="local", name="peer-0", incarnation="7", address="", device="pocl")
    assert values["paramserver_peer_info", info] == 1


def test_request_durations_are_a_cumulative_histogram() -> None:
    values = samples(document())
    for bound, count in (("2.5e-05", 1), ("0.0001", 3), ("10.0", 3), ("+Inf", 4)):
        assert values["paramserver_request_seconds_bucket", labeled(kind="Pull", le=bound)] == count
    assert values["paramserver_request_seconds_count", labeled(kind="Pull")] == 4
    assert values["paramserver_request_seconds_sum", labeled(kind="Pull")] == 20.5


@pytest.mark.parametrize("state", ["ok", "degraded", "not ready"])
def test_readiness(state: str) -> None:
    values = samples(document(health={"state": state, "problems": [], "checkpoints": {}}))
    for option in ("ok", "degraded", "not ready"):
        label = labeled(paramserver_ready_state=option)
        assert values["paramserver_ready_state", label] == (option == state)


def test_tables() -> None:
    values = samples(document())
    label = labeled(table="mnist/model")
    assert values["paramserver_table_values", label] == 1000
    assert values["paramserver_table_local_slices", label] == 9
    assert values["paramserver_table_updates_applied_total", label] == 100
    assert values["paramserver_table_updates_duplicate_total", label] == 1
    assert values["paramserver_table_updates_rejected_total", label] == 2
    assert values["paramserver_table_staleness_mean_updates", label] == 0.25


def test_run_metrics() -> None:
    status = run_document()
    values = samples(document(run=status))
    run = labeled(run="mnist")
    attempt = labeled(run="mnist", attempt="1")
    assert values["paramserver_run_examples_total", attempt] == 32
    assert values["paramserver_run_target_examples", run] == 128
    assert values["paramserver_run_steps_total", attempt] == 1
    assert values["paramserver_run_loss", run] == 1.0
    assert (
        values["paramserver_run_metric", (("metric", "accuracy"), *run, ("split", "train"))] == 0.5
    )
    assert values["paramserver_run_training_seconds_total", attempt] == 4.0
    assert values["paramserver_run_examples_per_second", run] == 8.0
    assert values["paramserver_run_workers", run] == 1
    assert values["paramserver_run_workers_straggling", run] == 0
    assert values["paramserver_run_workers_evicted", run] == 1
    for outcome, count in (("applied", 2), ("duplicate", 1)):
        label = labeled(run="mnist", attempt="1", outcome=outcome)
        assert values["paramserver_run_pushes_total", label] == count
    worker = labeled(run="mnist", worker="peer-0")
    assert values["paramserver_run_worker_examples_total", worker] == 32
    assert values["paramserver_run_worker_last_contact_seconds", worker] == 2.0
    train = labeled(run="mnist", paramserver_run_phase="train")
    assert values["paramserver_run_phase", train] == 1
    # There are no test metrics before the final evaluation.
    assert not any(("split", "test") in labels for _, labels in values)


def test_time_is_a_counter_by_worker_and_kind() -> None:
    status = run_document()
    seconds = {"compute": 3.0, "network": 2.0, "waiting": 0.5}
    status["time_breakdown"]["workers"]["peer-1"] = seconds
    values = samples(document(run=status))
    for kind, expected in seconds.items():
        label = labeled(run="mnist", attempt="1", worker="peer-1", kind=kind)
        assert values["paramserver_run_worker_seconds_total", label] == expected


def test_a_driver_whose_cluster_has_ended_exports_only_its_run() -> None:
    values = samples(describe_ending("local", RunFacts("mnist", cast(Any, run_document()))))
    assert values
    assert all(name.startswith("paramserver_run_") for name, _ in values)


def test_nan_is_preserved() -> None:
    values = samples(document(run=run_document() | {"run": "r", "loss": math.nan}))
    assert math.isnan(values["paramserver_run_loss", labeled(run="r")])


def test_label_values_are_escaped() -> None:
    name = 'a"} 1\nforged 2\\\udc80'
    tables = {name: document()["map"]["tables"]["mnist/model"] | {"size": 1}}
    values = samples(document(map={"revision": 1, "tables": tables}))
    assert ("forged", ()) not in values
    assert values["paramserver_table_values", labeled(table='a"} 1\nforged 2\\?')] == 1


def test_every_metric_finds_its_value() -> None:
    """The metrics of sparse tables are tested with their sizes."""
    status = document(run=run_document())
    status["run"]["time_breakdown"]["workers"]["a"] = status["run"]["time_breakdown"]["total"]
    status["health"]["checkpoints"]["mnist"] = {"age": 1.0, "saved": True}
    status["map"]["tables"]["mnist/model"]["checkpoint_age"] = 2.0
    names = {name.removeprefix("paramserver_") for name, _ in samples(status)}
    groups = (
        "PEER REPLICATION COORDINATOR CLUSTER HEALTH CHECKPOINTS TABLES RUN RUN_COUNTERS WORKERS"
    )
    assert names >= {spec.name for group in groups.split() for spec in getattr(metrics, group)}


def test_openmetrics_output_parses() -> None:
    text = generate_openmetrics(registry(document(run=run_document()))).decode()
    names = {family.name for family in parse_openmetrics(text)}
    assert {"paramserver_run_examples", "paramserver_peer", "paramserver_run_phase"} <= names


def test_any_metric_name_is_exported_unchanged() -> None:
    means = {"top@1": 1.0, "top#1": 2.0, "准确率": 3.0, 'a "b"\n': 4.0}
    run = run_document() | {"metrics": means}
    found = samples(document(run=run, runs={"mnist": run}))
    by_name = {dict(labels).get("metric"): value for (_, labels), value in found.items()}
    assert means.items() <= by_name.items()
