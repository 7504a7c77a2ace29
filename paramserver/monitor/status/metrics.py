"""Renders a status document as Prometheus metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from prometheus_client import CollectorRegistry, Metric, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    StateSetMetricFamily,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from paramserver.cluster.messages import PROBLEM_KINDS, CoordinatorDocument
from paramserver.config import Phase
from paramserver.monitor.health.row_usage import RowCount, SparseTableDocument
from paramserver.monitor.status.document import (
    CheckpointAge,
    PeerDocument,
    Status,
    TableDocument,
)
from paramserver.monitor.status.request_meter import BUCKETS
from paramserver.scheduler import RunDocument, WorkerDocument, workers_in_use

Samples = Mapping[tuple[str, str], float]


@dataclass(frozen=True, slots=True)
class MetricSpec[T: Mapping[str, Any]]:
    """A metric, and how to read it from one part of the status document.

    Attributes:
        name: The name after the prefix ``paramserver_``. A counter's name ends with ``_total``.
        help: The description.
        read: The key of the value, or a function that computes it. A missing value is omitted. With
            ``labels``, the value is a mapping from the labels' values to numbers.
        labels: The labels that this metric has beyond those of its group.
    """

    name: str
    help: str
    read: str | Callable[[T], float | Mapping[str, float] | Samples | None]
    labels: tuple[str, ...] = ()


def _roles(status: Status) -> Mapping[str, float]:
    members = status["members"].values()
    return {role: sum(role in one.roles for one in members) for role in ("shard", "worker")}


def _problems(status: Status) -> Samples:
    counts = Counter({(str(kind), ""): 0 for kind in PROBLEM_KINDS})
    for problem in status["health"]["problems"]:
        counts.update((problem["kind"], peer) for peer in problem["peers"] or [""])
    return counts


def _means(run: RunDocument) -> Samples:
    last = run["validation"]["last"]
    validated = last["metrics"] if last is not None else {}
    splits = {"train": run["metrics"], "validation": validated, "test": run["test_metrics"]}
    return {(split, name): mean for split, means in splits.items() for name, mean in means.items()}


def _worker_seconds(run: RunDocument) -> Samples:
    times = run["time_breakdown"]["workers"]
    return {
        (name, use): times[name][use] for name in times for use in ("compute", "network", "waiting")
    }


PEER: tuple[MetricSpec[PeerDocument], ...] = (
    MetricSpec("uptime_seconds", "Seconds since this peer started.", "uptime"),
    MetricSpec(
        "sent_frames_total", "Frames sent to other peers.", lambda peer: peer["sent"]["frames"]
    ),
    MetricSpec("sent_bytes_total", "Bytes of the frames sent.", lambda peer: peer["sent"]["bytes"]),
    MetricSpec(
        "received_bytes_total",
        "Bytes of the frames received.",
        lambda peer: peer["received"]["bytes"],
    ),
    MetricSpec(
        "pulls_total", "Requests for weights or rows, including pushes that return them.", "pulls"
    ),
    MetricSpec("draining", "1 once this peer has been told to give up its slices.", "draining"),
    MetricSpec("drained", "1 if it is draining and holds no replica, so it may stop.", "drained"),
)
REPLICATION: tuple[MetricSpec[dict[str, int]], ...] = (
    MetricSpec(
        "replication_sent_bytes_total",
        "Payload bytes sent to the next replicas of slices.",
        "sent_bytes",
    ),
    MetricSpec(
        "replication_replayed_updates_total",
        "BSP steps and batches of deltas that this peer replayed as a backup, counted per slice.",
        "replayed_updates",
    ),
    MetricSpec(
        "replication_mismatched_updates_total",
        "Replayed updates whose result differed from the primary's, and was discarded.",
        "mismatched_updates",
    ),
)
COORDINATOR: tuple[MetricSpec[CoordinatorDocument], ...] = (
    MetricSpec("is_leader", "1 if this peer is the leader.", "is_leader"),
    MetricSpec(
        "coordinator_connected",
        "1 if this peer is connected to the coordinator.",
        lambda session: session["state"] == "connected",
    ),
)
CLUSTER: tuple[MetricSpec[Status], ...] = (
    MetricSpec(
        "map_revision",
        "Version of this peer's cluster map.",
        lambda status: status["map"]["revision"],
    ),
    MetricSpec("members", "Peers in the cluster.", lambda status: len(status["members"])),
    MetricSpec("members_by_role", "Peers by `role`.", _roles, ("role",)),
)
HEALTH: tuple[MetricSpec[Status], ...] = (
    MetricSpec(
        "health_problems",
        "Problems by `kind`, and by the `peer` that is the cause, if any.",
        _problems,
        ("kind", "peer"),
    ),
    MetricSpec(
        "runs",
        "Runs by `state`: `active` or `queued`.",
        lambda status: {"active": len(status["runs"]), "queued": len(status["queue"])},
        ("state",),
    ),
)
CHECKPOINTS: tuple[MetricSpec[CheckpointAge], ...] = (
    MetricSpec(
        "run_checkpoint_age_seconds",
        "Seconds since the run's last checkpoint, or since its attempt started if it has none.",
        "age",
    ),
)
TABLES: tuple[MetricSpec[TableDocument], ...] = (
    MetricSpec("table_values", "Dense float32 values in the whole table.", "size"),
    MetricSpec("table_slices", "Slices of the whole table.", "slices"),
    MetricSpec("table_replicas", "Minimum replicas of any slice.", "replicas"),
    MetricSpec("table_target_replicas", "Configured replicas per slice.", "target_replicas"),
    MetricSpec("table_local_slices", "Slices served by this peer.", "local_slices"),
    MetricSpec(
        "checkpoint_age_seconds",
        "Seconds of pushes that the table would lose with all replicas of a slice.",
        "checkpoint_age",
    ),
    MetricSpec("table_step", "BSP step of this peer's slices.", "step"),
    MetricSpec("table_updates", "Most updates of any of this peer's slices.", "updates"),
    MetricSpec(
        "table_updates_applied_total",
        "Requests that have updated this peer's slices. A large push takes several.",
        "applied",
    ),
    MetricSpec(
        "table_updates_duplicate_total",
        "Duplicate updates, acknowledged but not applied.",
        "duplicate",
    ),
    MetricSpec("table_updates_rejected_total", "Updates rejected.", "rejected"),
    MetricSpec(
        "table_staleness_mean_updates",
        "Mean number of updates between a pull and the push that followed it.",
        lambda table: (table["staleness"] or {}).get("mean"),
    ),
    MetricSpec(
        "table_staleness_max_updates",
        "Maximum number of updates between a pull and the push that followed it.",
        lambda table: (table["staleness"] or {}).get("max"),
    ),
)
SPARSE_TABLES: tuple[MetricSpec[SparseTableDocument], ...] = (
    MetricSpec("sparse_table_rows", "Rows of the whole sparse table.", "rows"),
    MetricSpec("sparse_table_bytes", "Memory of one replica of the sparse table.", "bytes"),
    MetricSpec("sparse_table_skew", "Rows of the largest shard over the mean.", "skew"),
)
LOCAL_ROWS: tuple[MetricSpec[RowCount], ...] = (
    MetricSpec("sparse_table_local_rows", "Rows in this peer's primary slices.", "rows"),
    MetricSpec("sparse_table_local_bytes", "Memory of those rows.", "bytes"),
)
SHARD_MEMORY: tuple[MetricSpec[dict[str, int]], ...] = (
    MetricSpec("shard_memory_used_bytes", "Memory of all replicas on this shard.", "used"),
    MetricSpec(
        "shard_memory_limit_bytes", "Memory beyond which this shard refuses new rows.", "limit"
    ),
)
RUN: tuple[MetricSpec[RunDocument], ...] = (
    MetricSpec(
        "run_attempt", "Attempt number; incremented by each restart from a checkpoint.", "attempt"
    ),
    MetricSpec("run_target_epochs", "Epochs to train.", "total_epochs"),
    MetricSpec("run_step", "Current BSP step.", "step"),
    MetricSpec("run_target_examples", "Examples to train.", "total_examples"),
    MetricSpec(
        "run_examples_per_second",
        "Mean training throughput since the run started.",
        "samples_per_second",
    ),
    MetricSpec(
        "run_loss", "Training loss of the last complete epoch, or of the examples so far.", "loss"
    ),
    MetricSpec(
        "run_staleness_mean_updates",
        "Mean number of updates applied to a slice since the version that was pulled.",
        lambda run: run["staleness"]["mean"],
    ),
    MetricSpec(
        "run_metric",
        "Mean of each of the task's metrics, by `split` and `metric`.",
        _means,
        ("split", "metric"),
    ),
    MetricSpec("run_workers", "Workers in use.", lambda run: len(workers_in_use(run))),
    MetricSpec("run_workers_spare", "Workers that are set aside.", lambda run: len(run["spares"])),
    MetricSpec("run_workers_straggling", "Straggling workers.", lambda run: len(run["stragglers"])),
    MetricSpec("run_workers_evicted", "Evicted workers.", lambda run: len(run["evicted"])),
)
RUN_COUNTERS: tuple[MetricSpec[RunDocument], ...] = (
    MetricSpec("run_epochs_total", "Epochs completed.", "epochs"),
    MetricSpec("run_steps_total", "Updates applied to the weights.", "steps"),
    MetricSpec("run_examples_total", "Examples trained.", "examples"),
    MetricSpec(
        "run_repeated_examples_total",
        "Examples that SSP or ASP may have trained twice.",
        "repeated_examples",
    ),
    MetricSpec("run_training_seconds_total", "Time spent in training.", "seconds"),
    MetricSpec("run_pushes_total", "Pushes by `outcome`.", "pushes", ("outcome",)),
    MetricSpec(
        "run_worker_seconds_total",
        "Training time by `worker` and `kind`: `compute`, `network` or `waiting`.",
        _worker_seconds,
        ("worker", "kind"),
    ),
)
"""Counters labeled by attempt, because a restart from a checkpoint may lower them."""
WORKERS: tuple[MetricSpec[WorkerDocument], ...] = (
    MetricSpec("run_worker_step", "Steps completed by the worker.", "step"),
    MetricSpec("run_worker_examples_total", "Examples trained by the worker.", "examples"),
    MetricSpec(
        "run_worker_last_contact_seconds",
        "Seconds since the worker's last report or heartbeat.",
        "seconds_since_contact",
    ),
)


def scrape(status: Status, accept: str) -> tuple[bytes, str]:
    """Return a peer's metrics and their content type, in the format that ``accept`` selects."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(StatusCollector(status))
    encoder, content_type = choose_encoder(accept)
    return encoder(registry), content_type


class StatusCollector(Collector):
    """A Prometheus collector of a status document.

    Metrics without a value in the document are omitted, so only the scheduler's peer and the driver
    export a run's progress.
    """

    def __init__(self, status: Status) -> None:
        self._status = status

    def collect(self) -> Iterator[Metric]:
        """Yield every metric family that has a sample."""
        status = self._status
        if peer := status.get("peer"):
            yield from _peer(status, peer)
        if coordinator := status.get("coordinator"):
            yield from _families(COORDINATOR, [], [([], coordinator)])
        if run := status.get("run"):
            yield from _run(run)


def _peer(status: Status, peer: PeerDocument) -> Iterator[Metric]:
    health = status["health"]
    tables = status["map"]["tables"]
    identity = {
        key: _label(peer[key] or "") for key in ("name", "incarnation", "address", "device")
    }
    identity["cluster"] = _label(status["cluster"])
    yield InfoMetricFamily("paramserver_peer", "Identity of this peer.", identity)
    states = {state: health["state"] == state for state in ("ok", "degraded", "not ready")}
    yield StateSetMetricFamily("paramserver_ready_state", "Readiness of this peer.", states)
    yield from _families(PEER, [], [([], peer)])
    yield _request_seconds(peer)
    yield from _families(REPLICATION, [], [([], peer["replication"])])
    yield from _families(CLUSTER + HEALTH, [], [([], status)])
    yield from _families(CHECKPOINTS, ["run"], _by_name(health["checkpoints"]))
    yield from _families(TABLES, ["table"], _by_name(tables))
    me = peer["name"]
    labels = ["table", "sparse_table"]
    sparse = {(t, name): rows for t in tables for name, rows in tables[t]["rows"].items()}
    yield from _families(SPARSE_TABLES, labels, sparse.items())
    # A shard exports only its own part: all parts from all peers would be quadratically many.
    own = [(names, rows["shards"][me]) for names, rows in sparse.items() if me in rows["shards"]]
    yield from _families(LOCAL_ROWS, labels, own)
    if me in status["shard_memory"]:
        yield from _families(SHARD_MEMORY, [], [([], status["shard_memory"][me])])


def _request_seconds(peer: PeerDocument) -> Metric:
    family = HistogramMetricFamily(
        "paramserver_request_seconds", "Time to answer a request, by `kind`.", labels=["kind"]
    )
    bounds = [*map(str, BUCKETS), "+Inf"]
    for kind, requests in peer["requests"].items():
        buckets = zip(bounds, accumulate(requests["buckets"]), strict=True)
        family.add_metric([kind], [*buckets], requests["seconds"])
    return family


def _run(run: RunDocument) -> Iterator[Metric]:
    name = run["run"]
    attempt = str(run["attempt"])
    yield from _families(RUN, ["run"], [([name], run)])
    yield from _families(RUN_COUNTERS, ["run", "attempt"], [([name, attempt], run)])
    yield from _families(WORKERS, ["run", "worker"], _by_name(run["workers"], name))
    phase = StateSetMetricFamily("paramserver_run_phase", "Phase of the run.", labels=["run"])
    phases = [option.value for option in Phase if option is not Phase.SOLVE]  # reported as "train"
    phase.add_metric([name], {value: run["phase"] == value for value in phases})
    yield phase


def _by_name[T: Mapping[str, Any]](
    parts: Mapping[str, T], *common: str
) -> list[tuple[Sequence[str], T]]:
    return [([*common, name], part) for name, part in parts.items()]


def _families[T: Mapping[str, Any]](
    specs: Iterable[MetricSpec[T]],
    labels: Sequence[str],
    parts: Collection[tuple[Sequence[str], T]],
) -> Iterator[Metric]:
    """Yield a Prometheus metric family for each of ``specs`` that has any samples.

    Each item of ``parts`` pairs the values of ``labels`` with the section of the status document from
    which the samples are read.
    """
    for spec in specs:
        kind = CounterMetricFamily if spec.name.endswith("_total") else GaugeMetricFamily
        family = kind(f"paramserver_{spec.name}", spec.help, labels=[*labels, *spec.labels])
        for common, part in parts:
            found = part.get(spec.read) if isinstance(spec.read, str) else spec.read(part)
            for own, value in found.items() if isinstance(found, Mapping) else [((), found)]:
                if value is not None:
                    values = (*common, own) if isinstance(own, str) else (*common, *own)
                    family.add_metric([*map(_label, values)], float(value))
        if family.samples:
            yield family


def _label(value: object) -> str:
    """Return a label value, with "?" in place of characters that UTF-8 cannot encode."""
    return str(value).encode("utf-8", "replace").decode("utf-8")
