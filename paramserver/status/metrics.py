"""Prometheus metrics, made from the status document at each scrape."""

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

from paramserver.spec.run import Phase

STALENESS_BOUNDS = (0, 1, 2, 4, 8, 16, 32, 63, 127)
"""The document has values from 64 on rounded down to powers of two: the last bounds precede these."""


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """One metric, and the path of its number in a part of the document. Counters get ``_total``."""

    name: str
    path: str
    help: str
    counter: bool = False


PEER = (
    MetricSpec("paramserver_uptime_seconds", "peer.uptime", "Seconds since this peer started."),
    MetricSpec(
        "paramserver_is_leader", "coordinator.is_leader", "1 if this peer leads the cluster."
    ),
    MetricSpec("paramserver_map_serial", "map.serial", "Version of the map that this peer knows."),
)
TABLES = (
    MetricSpec("paramserver_table_values", "size", "Float32 values in the whole table."),
    MetricSpec("paramserver_table_slices", "slices", "Slices of the whole table."),
    MetricSpec("paramserver_table_copies", "copies", "Copies that each slice has at least."),
    MetricSpec(
        "paramserver_table_copies_wanted", "target_replicas", "Copies that each slice should have."
    ),
    MetricSpec("paramserver_table_slices_held", "held", "Slices that this peer holds."),
    MetricSpec("paramserver_table_step", "step", "Step that this peer's slices have reached."),
    MetricSpec(
        "paramserver_table_updates_applied", "applied", "Updates applied to slices here.", True
    ),
    MetricSpec(
        "paramserver_table_updates_repeated",
        "repeated",
        "Updates that arrived again: answered, not applied.",
        True,
    ),
    MetricSpec("paramserver_table_updates_refused", "refused", "Updates refused here.", True),
    MetricSpec(
        "paramserver_table_staleness_mean_updates",
        "staleness.mean",
        "Mean count of updates between a pull and the push that followed it.",
    ),
    MetricSpec(
        "paramserver_table_staleness_max_updates",
        "staleness.max",
        "Largest count of updates between a pull and the push that followed it.",
    ),
)
RUN = (
    MetricSpec(
        "paramserver_run_attempt",
        "attempt",
        "Number of the run's attempt; each restart from a checkpoint raises it.",
    ),
    MetricSpec("paramserver_run_epochs_wanted", "total_epochs", "Epochs that the run will do."),
    MetricSpec("paramserver_run_step", "step", "The run's step (bsp)."),
    MetricSpec(
        "paramserver_run_examples_wanted", "total_examples", "Examples that the run will train."
    ),
    MetricSpec(
        "paramserver_run_examples_per_second",
        "samples_per_second",
        "Examples per second of training, since its start.",
    ),
    MetricSpec(
        "paramserver_run_loss",
        "loss",
        "Training loss of the last complete epoch, or of the examples so far.",
    ),
    MetricSpec(
        "paramserver_run_staleness_mean_versions",
        "staleness.versions_mean",
        "Mean count of updates applied to a slice since the version that was pulled.",
    ),
)
RUN_COUNTERS = (
    MetricSpec("paramserver_run_epochs", "epochs", "Epochs done.", True),
    MetricSpec("paramserver_run_steps", "steps", "Server updates done.", True),
    MetricSpec("paramserver_run_examples", "examples", "Examples trained.", True),
    MetricSpec(
        "paramserver_run_repeated_examples",
        "repeated_examples",
        "Examples trained again after a worker was lost.",
        True,
    ),
    MetricSpec("paramserver_run_training_seconds", "seconds", "Time spent in training.", True),
)
"""Counts of an attempt. The next one goes on from a checkpoint, so it may begin with lower ones."""
WORKERS = (
    MetricSpec("paramserver_run_worker_step", "step", "Iterations that the worker has finished."),
    MetricSpec(
        "paramserver_run_worker_examples", "examples", "Examples that the worker trained.", True
    ),
    MetricSpec(
        "paramserver_run_worker_heard_seconds",
        "seconds_since_contact",
        "Seconds since the worker's last report.",
    ),
)


def scrape(
    status: Callable[[], dict[str, object]], ready: Callable[[], tuple[str, str]], accept: str
) -> tuple[bytes, str]:
    """Return the metrics of a peer, and their content type by the Accept header.

    ``status`` returns the status document, ``ready`` the peer's readiness and why.
    """
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(StatusCollector(status, ready))
    encoder, content_type = choose_encoder(accept)
    return encoder(registry), content_type


class StatusCollector(Collector):
    """Makes the metrics of one peer from its status document at each scrape.

    A metric without a number in the document is left out, so a peer without the run's scheduler has no
    ``paramserver_run_*``.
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
        tables = _map(_at(document, "map.tables"))
        yield from _families(TABLES, ["table"], [([name], table) for name, table in tables.items()])
        run = _map(document.get("run"))
        if "phase" in run:
            yield from _run(run)

    def _peer(self, document: dict[str, object]) -> Iterator[Metric]:
        peer = _map(document.get("peer"))
        yield InfoMetricFamily(
            "paramserver_peer",
            "This peer.",
            value={
                "cluster": _text(document.get("cluster")),
                "name": _text(peer.get("name")),
                "incarnation": _text(peer.get("incarnation")),
                "address": _text(peer.get("address")),
                "device": _text(peer.get("device")),
            },
        )
        state, _ = self._ready()
        yield StateSetMetricFamily(
            "paramserver_ready_state",
            "Readiness of this peer.",
            value={known: state == known for known in ("ok", "degraded", "not ready")},
        )
        yield from _families(PEER, [], [([], document)])
        coordinator = _map(document.get("coordinator"))
        if coordinator:
            connected = coordinator.get("state") == "connected"
            yield GaugeMetricFamily(
                "paramserver_coordinator_connected",
                "1 if the coordination store answers.",
                value=float(connected),
            )
        members = _map(document.get("members"))
        yield GaugeMetricFamily(
            "paramserver_members", "Peers in the cluster.", value=float(len(members))
        )
        roles = Counter(
            _text(role) for member in members.values() for role in _list(_map(member).get("roles"))
        )
        by_role = GaugeMetricFamily(
            "paramserver_members_by_role", "Peers that have a role.", labels=["role"]
        )
        for role in ("shard", "worker"):
            by_role.add_metric([role], float(roles[role]))
        yield by_role


def _run(run: dict[str, object]) -> Iterator[Metric]:
    name = _text(run.get("run"))
    attempt = [name, _text(run.get("attempt"))]
    yield from _families(RUN, ["run"], [([name], run)])
    yield from _families(RUN_COUNTERS, ["run", "attempt"], [(attempt, run)])
    means = GaugeMetricFamily(
        "paramserver_run_metric",
        "Mean of a metric over recent training examples, the last validation, or the test data.",
        labels=["run", "split", "metric"],
    )
    paths = {"train": "metrics", "validation": "validation.last.metrics", "test": "test_metrics"}
    for split, path in paths.items():
        for metric, mean in _map(_at(run, path)).items():
            if (number := _number(mean)) is not None:
                means.add_metric([name, split, _text(metric)], number)
    if means.samples:
        yield means
    phase = StateSetMetricFamily("paramserver_run_phase", "Phase of the run.", labels=["run"])
    shown = [known.value for known in Phase if known is not Phase.SOLVE]  # it is told as training
    phase.add_metric([name], {value: run["phase"] == value for value in shown})
    yield phase
    pushes = CounterMetricFamily(
        "paramserver_run_pushes",
        "Logical pushes by their outcome.",
        labels=["run", "attempt", "outcome"],
    )
    for outcome, count in _map(run.get("pushes")).items():
        if (number := _number(count)) is not None:
            pushes.add_metric([*attempt, _text(outcome)], number)
    if pushes.samples:
        yield pushes
    yield from _staleness(attempt, _map(run.get("staleness")))
    workers = _map(run.get("workers"))
    for family, help_text, count in (
        ("paramserver_run_workers", "Active workers.", len(workers)),
        (
            "paramserver_run_workers_straggling",
            "Straggling workers.",
            len(_map(run.get("stragglers"))),
        ),
        ("paramserver_run_workers_evicted", "Evicted workers.", len(_map(run.get("evicted")))),
    ):
        gauge = GaugeMetricFamily(family, help_text, labels=["run"])
        gauge.add_metric([name], float(count))
        yield gauge
    rows = [([name, worker], document) for worker, document in workers.items()]
    yield from _families(WORKERS, ["run", "worker"], rows)


def _staleness(attempt: Sequence[str], staleness: dict[str, object]) -> Iterator[Metric]:
    steps = _map(staleness.get("steps"))
    counts = {int(value): int(_number(count) or 0) for value, count in steps.items()}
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
    mean = _number(staleness.get("mean")) or 0.0
    family.add_metric(attempt, buckets, round(mean * total))
    yield family


def _families(
    readings: Iterable[MetricSpec],
    labels: Sequence[str],
    rows: Sequence[tuple[Sequence[str], object]],
) -> Iterator[Metric]:
    """Yield a family for each reading, with a sample for each row whose document has the number."""
    for reading in readings:
        kind = CounterMetricFamily if reading.counter else GaugeMetricFamily
        family = kind(reading.name, reading.help, labels=labels)
        for values, document in rows:
            number = _number(_at(document, reading.path))
            if number is not None:
                family.add_metric([_text(value) for value in values], number)
        if family.samples:
            yield family


def _at(document: object, path: str) -> object:
    for key in path.split("."):
        document = _map(document).get(key)
    return document


def _map(value: object) -> dict[str, object]:
    return value if isinstance(value, dict) else {}


def _list(value: object) -> list[object]:
    return value if isinstance(value, list) else []


def _number(value: object) -> float | None:
    return float(value) if isinstance(value, int | float) else None


def _text(value: object) -> str:
    """Return a label's value; a character that UTF-8 cannot encode becomes a question mark."""
    return "" if value is None else str(value).encode("utf-8", "replace").decode("utf-8")
