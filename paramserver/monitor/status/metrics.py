"""Prometheus metrics, derived from the status document at each scrape."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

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

from paramserver.cluster.messages import PROBLEM_KINDS
from paramserver.config.spec.run import Phase

STALENESS_BOUNDS = (0, 1, 2, 4, 8, 16, 32, 63, 127)
"""Histogram buckets. The document rounds values of 64 and more down to powers of two, so the
last bounds lie just below those.
"""


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """A metric and the dotted path of its value in the document. Counters get a ``_total`` suffix."""

    name: str
    path: str
    help: str
    counter: bool = False


PEER = (
    MetricSpec("paramserver_uptime_seconds", "peer.uptime", "Seconds since this peer started."),
    MetricSpec("paramserver_is_leader", "coordinator.is_leader", "1 if this peer is the leader."),
    MetricSpec("paramserver_map_revision", "map.revision", "Version of this peer's cluster map."),
    MetricSpec("paramserver_sent_frames", "peer.sent.frames", "Frames sent to other peers.", True),
    MetricSpec("paramserver_sent_bytes", "peer.sent.bytes", "Bytes of the frames sent.", True),
    MetricSpec(
        "paramserver_replication_sent_bytes",
        "peer.replication.sent_bytes",
        "Payload bytes sent to the next replicas of slices.",
        True,
    ),
    MetricSpec(
        "paramserver_replication_replayed_rounds",
        "peer.replication.replayed_rounds",
        "DiLoCo rounds of a slice that this peer computed as a backup.",
        True,
    ),
    MetricSpec(
        "paramserver_replication_mismatched_rounds",
        "peer.replication.mismatched_rounds",
        "Replayed rounds that differed from the primary's, and were then received in full.",
        True,
    ),
)
CHECKPOINTS = (
    MetricSpec(
        "paramserver_run_checkpoint_age_seconds",
        "age",
        "Seconds since the run's last checkpoint, or since its attempt started if it has none.",
    ),
)
TABLES = (
    MetricSpec("paramserver_table_values", "size", "Dense float32 values in the whole table."),
    MetricSpec("paramserver_table_slices", "slices", "Slices of the whole table."),
    MetricSpec("paramserver_table_replicas", "replicas", "Minimum replicas of any slice."),
    MetricSpec(
        "paramserver_table_target_replicas", "target_replicas", "Configured replicas per slice."
    ),
    MetricSpec("paramserver_table_local_slices", "local_slices", "Slices served by this peer."),
    MetricSpec(
        "paramserver_checkpoint_age_seconds",
        "checkpoint_age",
        "Seconds of pushes that the table would lose with all replicas of a slice.",
    ),
    MetricSpec("paramserver_table_step", "step", "BSP step of this peer's slices."),
    MetricSpec(
        "paramserver_table_updates_applied", "applied", "Updates applied on this peer.", True
    ),
    MetricSpec(
        "paramserver_table_updates_duplicate",
        "duplicate",
        "Duplicate updates, acknowledged but not applied.",
        True,
    ),
    MetricSpec("paramserver_table_updates_rejected", "rejected", "Updates rejected.", True),
    MetricSpec(
        "paramserver_table_staleness_mean_updates",
        "staleness.mean",
        "Mean number of updates between a pull and the push that followed it.",
    ),
    MetricSpec(
        "paramserver_table_staleness_max_updates",
        "staleness.max",
        "Maximum number of updates between a pull and the push that followed it.",
    ),
)
SPARSE_TABLES = (
    MetricSpec("paramserver_sparse_table_rows", "rows", "Rows of the whole sparse table."),
    MetricSpec(
        "paramserver_sparse_table_bytes", "bytes", "Memory of one replica of the sparse table."
    ),
    MetricSpec("paramserver_sparse_table_skew", "skew", "Rows of the largest shard over the mean."),
)
LOCAL_ROWS = (
    MetricSpec(
        "paramserver_sparse_table_local_rows", "rows", "Rows in this peer's primary slices."
    ),
    MetricSpec("paramserver_sparse_table_local_bytes", "bytes", "Memory of those rows."),
)
SHARD_MEMORY = (
    MetricSpec(
        "paramserver_shard_memory_used_bytes", "used", "Memory of all replicas on this shard."
    ),
    MetricSpec(
        "paramserver_shard_memory_limit_bytes",
        "limit",
        "Memory beyond which this shard refuses new rows.",
    ),
)
RUN = (
    MetricSpec(
        "paramserver_run_attempt",
        "attempt",
        "Attempt number; incremented by each restart from a checkpoint.",
    ),
    MetricSpec("paramserver_run_target_epochs", "total_epochs", "Epochs to train."),
    MetricSpec("paramserver_run_step", "step", "Current BSP step."),
    MetricSpec("paramserver_run_target_examples", "total_examples", "Examples to train."),
    MetricSpec(
        "paramserver_run_examples_per_second",
        "samples_per_second",
        "Mean training throughput since the run started.",
    ),
    MetricSpec(
        "paramserver_run_loss",
        "loss",
        "Training loss of the last complete epoch, or of the examples so far.",
    ),
    MetricSpec(
        "paramserver_run_staleness_mean_versions",
        "staleness.versions_mean",
        "Mean number of updates applied to a slice since the version that was pulled.",
    ),
)
RUN_COUNTERS = (
    MetricSpec("paramserver_run_epochs", "epochs", "Epochs completed.", True),
    MetricSpec("paramserver_run_steps", "steps", "Updates applied to the weights.", True),
    MetricSpec("paramserver_run_examples", "examples", "Examples trained.", True),
    MetricSpec(
        "paramserver_run_repeated_examples",
        "repeated_examples",
        "Examples retrained after a worker was evicted.",
        True,
    ),
    MetricSpec("paramserver_run_training_seconds", "seconds", "Time spent in training.", True),
)
"""Counters labeled by attempt, because a restart from a checkpoint may lower them."""
WORKERS = (
    MetricSpec("paramserver_run_worker_step", "step", "Steps completed by the worker."),
    MetricSpec(
        "paramserver_run_worker_examples", "examples", "Examples trained by the worker.", True
    ),
    MetricSpec(
        "paramserver_run_worker_last_contact_seconds",
        "seconds_since_contact",
        "Seconds since the worker's last report or heartbeat.",
    ),
)


def scrape(
    status: Callable[[], dict[str, object]], ready: Callable[[], tuple[str, str]], accept: str
) -> tuple[bytes, str]:
    """Render a peer's metrics.

    Args:
        status: Returns the status document.
        ready: Returns the readiness state and its reason.
        accept: The request's Accept header, which selects the exposition format.

    Returns:
        The response body and its content type.
    """
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(StatusCollector(status, ready))
    encoder, content_type = choose_encoder(accept)
    return encoder(registry), content_type


class StatusCollector(Collector):
    """A Prometheus collector that reads a peer's status document at each scrape.

    Metrics without a value in the document are omitted, so only the scheduler's peer and the driver
    export a run's progress.
    """

    def __init__(
        self, status: Callable[[], dict[str, object]], ready: Callable[[], tuple[str, str]]
    ) -> None:
        self._status = status
        self._ready = ready

    def collect(self) -> Iterator[Metric]:
        """Yield every metric family that has a sample."""
        document = self._status()
        yield from self._peer(document)
        if health := _as_dict(document.get("health")):
            yield from _health(health, document)
        tables = _as_dict(_lookup(document, "map.tables"))
        yield from _families(TABLES, ["table"], [([name], table) for name, table in tables.items()])
        yield from _rows(tables, document)
        run = _as_dict(document.get("run"))
        if "phase" in run:
            yield from _run(run)

    def _peer(self, document: dict[str, object]) -> Iterator[Metric]:
        peer = _as_dict(document.get("peer"))
        yield InfoMetricFamily(
            "paramserver_peer",
            "Identity of this peer.",
            value={
                "cluster": _as_label(document.get("cluster")),
                "name": _as_label(peer.get("name")),
                "incarnation": _as_label(peer.get("incarnation")),
                "address": _as_label(peer.get("address")),
                "device": _as_label(peer.get("device")),
            },
        )
        state, _ = self._ready()
        yield StateSetMetricFamily(
            "paramserver_ready_state",
            "Readiness of this peer.",
            value={option: state == option for option in ("ok", "degraded", "not ready")},
        )
        yield from _families(PEER, [], [([], document)])
        coordinator = _as_dict(document.get("coordinator"))
        if coordinator:
            connected = coordinator.get("state") == "connected"
            yield GaugeMetricFamily(
                "paramserver_coordinator_connected",
                "1 if this peer is connected to the coordinator.",
                value=float(connected),
            )
        members = _as_dict(document.get("members"))
        yield GaugeMetricFamily(
            "paramserver_members", "Peers in the cluster.", value=float(len(members))
        )
        roles = Counter(
            _as_label(role)
            for member in members.values()
            for role in _as_list(_as_dict(member).get("roles"))
        )
        by_role = GaugeMetricFamily(
            "paramserver_members_by_role", "Peers by role.", labels=["role"]
        )
        for role in ("shard", "worker"):
            by_role.add_metric([role], float(roles[role]))
        yield by_role


def _health(health: dict[str, object], document: dict[str, object]) -> Iterator[Metric]:
    counts = Counter({(str(kind), ""): 0 for kind in PROBLEM_KINDS})
    for problem in map(_as_dict, _as_list(health.get("problems"))):
        kind = _as_label(problem.get("kind"))
        counts.update((kind, _as_label(peer)) for peer in _as_list(problem.get("peers")) or [""])
    problems = GaugeMetricFamily(
        "paramserver_health_problems",
        "Problems of the cluster, by kind and by the peer that is the cause, if any.",
        labels=["kind", "peer"],
    )
    for labels, count in counts.items():
        problems.add_metric(labels, count)
    yield problems
    runs = GaugeMetricFamily("paramserver_runs", "Runs of the cluster.", labels=["state"])
    for state, key in (("active", "runs"), ("queued", "queue")):
        runs.add_metric([state], len(_as_list(document.get(key))))
    yield runs
    checkpoints = _as_dict(health.get("checkpoints")).items()
    yield from _families(CHECKPOINTS, ["run"], [([run], one) for run, one in checkpoints])


def _rows(tables: dict[str, object], document: dict[str, object]) -> Iterator[Metric]:
    """Yield only this shard's own part: all parts from all peers would be quadratically many."""
    me, labels = _as_label(_lookup(document, "peer.name")), ["table", "sparse_table"]
    whole = [
        ([table, name], rows)
        for table, entry in tables.items()
        for name, rows in _as_dict(_lookup(entry, "rows")).items()
    ]
    yield from _families(SPARSE_TABLES, labels, whole)
    own = [(names, _as_dict(_lookup(rows, "shards")).get(me)) for names, rows in whole]
    yield from _families(LOCAL_ROWS, labels, own)
    yield from _families(SHARD_MEMORY, [], [([], _as_dict(document.get("shard_memory")).get(me))])


def _run(run: dict[str, object]) -> Iterator[Metric]:
    name = _as_label(run.get("run"))
    attempt = [name, _as_label(run.get("attempt"))]
    yield from _families(RUN, ["run"], [([name], run)])
    yield from _families(RUN_COUNTERS, ["run", "attempt"], [(attempt, run)])
    means = GaugeMetricFamily(
        "paramserver_run_metric",
        "Mean of a metric over recent training examples, the last validation, or the test data.",
        labels=["run", "split", "metric"],
    )
    paths = {"train": "metrics", "validation": "validation.last.metrics", "test": "test_metrics"}
    for split, path in paths.items():
        for metric, mean in _as_dict(_lookup(run, path)).items():
            if (number := _as_float(mean)) is not None:
                means.add_metric([name, split, _as_label(metric)], number)
    if means.samples:
        yield means
    phase = StateSetMetricFamily("paramserver_run_phase", "Phase of the run.", labels=["run"])
    phases = [option.value for option in Phase if option is not Phase.SOLVE]  # reported as "train"
    phase.add_metric([name], {value: run["phase"] == value for value in phases})
    yield phase
    pushes = CounterMetricFamily(
        "paramserver_run_pushes",
        "Logical pushes by their outcome.",
        labels=["run", "attempt", "outcome"],
    )
    for outcome, count in _as_dict(run.get("pushes")).items():
        if (number := _as_float(count)) is not None:
            pushes.add_metric([*attempt, _as_label(outcome)], number)
    if pushes.samples:
        yield pushes
    yield from _staleness(attempt, _as_dict(run.get("staleness")))
    workers = _as_dict(run.get("workers"))
    for family, help_text, count in (
        ("paramserver_run_workers", "Active workers.", len(workers)),
        (
            "paramserver_run_workers_straggling",
            "Straggling workers.",
            len(_as_dict(run.get("stragglers"))),
        ),
        ("paramserver_run_workers_evicted", "Evicted workers.", len(_as_dict(run.get("evicted")))),
    ):
        gauge = GaugeMetricFamily(family, help_text, labels=["run"])
        gauge.add_metric([name], float(count))
        yield gauge
    rows = [([name, worker], document) for worker, document in workers.items()]
    yield from _families(WORKERS, ["run", "worker"], rows)
    yield from _time_breakdown(attempt, _as_dict(_lookup(run, "time_breakdown.workers")))


def _time_breakdown(attempt: Sequence[str], workers: dict[str, object]) -> Iterator[Metric]:
    family = CounterMetricFamily(
        "paramserver_run_worker_seconds",
        "Training time of the worker, by kind: compute, network or waiting.",
        labels=["run", "attempt", "worker", "kind"],
    )
    for worker, kinds in workers.items():
        for kind, seconds in _as_dict(kinds).items():
            if (number := _as_float(seconds)) is not None:
                family.add_metric([*attempt, _as_label(worker), _as_label(kind)], number)
    if family.samples:
        yield family


def _staleness(attempt: Sequence[str], staleness: dict[str, object]) -> Iterator[Metric]:
    steps = _as_dict(staleness.get("steps"))
    counts = {int(value): int(_as_float(count) or 0) for value, count in steps.items()}
    total = sum(counts.values())
    buckets = [
        (f"{bound:.1f}", float(sum(n for value, n in counts.items() if value <= bound)))
        for bound in STALENESS_BOUNDS
    ]
    buckets.append(("+Inf", float(total)))
    family = HistogramMetricFamily(
        "paramserver_run_staleness_steps",
        "Steps by which a worker was ahead of the slowest active worker.",
        labels=["run", "attempt"],
    )
    # The mean is exact; `counts` has large values rounded down.
    mean = _as_float(staleness.get("mean")) or 0.0
    family.add_metric(attempt, buckets, round(mean * total))
    yield family


def _families(
    specs: Iterable[MetricSpec],
    labels: Sequence[str],
    rows: Sequence[tuple[Sequence[str], object]],
) -> Iterator[Metric]:
    """Yield a metric family per spec, with a sample for each row whose document has the value."""
    for spec in specs:
        kind = CounterMetricFamily if spec.counter else GaugeMetricFamily
        family = kind(spec.name, spec.help, labels=labels)
        for values, document in rows:
            number = _as_float(_lookup(document, spec.path))
            if number is not None:
                family.add_metric([_as_label(value) for value in values], number)
        if family.samples:
            yield family


def _lookup(document: object, path: str) -> object:
    for key in path.split("."):
        document = _as_dict(document).get(key)
    return document


def _as_dict(value: object) -> dict[str, object]:
    return value if isinstance(value, dict) else {}


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else []


def _as_float(value: object) -> float | None:
    return float(value) if isinstance(value, int | float) else None


def _as_label(value: object) -> str:
    """Return a label value, with "?" in place of characters that UTF-8 cannot encode."""
    return "" if value is None else str(value).encode("utf-8", "replace").decode("utf-8")
