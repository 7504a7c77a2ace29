"""The cost model's predictions, against cases that can be worked out by hand."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from paramserver.config.spec.run import DilocoSpec, TableRunSpec
from paramserver.config.spec.table import Compression, Optimizer, TableSpec
from paramserver.monitor.planning import throughput
from paramserver.monitor.planning.throughput import Prediction, predict
from paramserver.monitor.planning.timings import CodecTimings, Link, Timings
from paramserver.monitor.planning.traffic import Cluster

SIZE = 1 << 22
BYTES = 4 * SIZE
LINK = Link(rate=BYTES, round_trip=0.0)
"""Moves the model in one second."""
FAST = Link(rate=1e6 * BYTES, round_trip=0.0)
TIMINGS = Timings(((1, 0.01), (100, 1.0)), 0.0, 0.0, 0.0, {"bf16": CodecTimings()}, contention=0.0)
"""A minibatch takes one second, and nothing else takes time."""
BF16 = Compression(codec="bf16")
ADAM = Optimizer(name="adam")


@pytest.fixture(autouse=True)
def ideal_transport(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throughput, "REQUEST_SECONDS", 0.0)
    monkeypatch.setattr(throughput, "BYTE_SECONDS", 0.0)
    monkeypatch.setattr(throughput, "BURST_EFFICIENCY", 1.0)
    monkeypatch.setattr(throughput, "RESTART_TRIPS", 0)


def run(table: dict[str, Any], **fields: Any) -> TableRunSpec:
    spec = TableSpec(**{"size": SIZE, "min_slice_bytes": 4096, **table})
    return TableRunSpec(
        name="run", table=spec, batch_size=100, examples=100_000, epochs=1, **fields
    )


def bsp(microbatches: int, **table: Any) -> TableRunSpec:
    return run({"consistency": "bsp", "microbatches": microbatches, **table})


def diloco(steps: int, *, overlap: bool = True) -> TableRunSpec:
    settings = DilocoSpec(overlap=overlap)
    return run({}, local_steps=steps, local_optimizer=Optimizer(), diloco=settings)


def step(prediction: Prediction) -> tuple[Any, str]:
    """Return the seconds per minibatch, and the bottleneck."""
    return pytest.approx(100 / prediction.examples_per_second, rel=0.01), prediction.bottleneck


def test_gradient_times_are_interpolated() -> None:
    timings = replace(TIMINGS, gradients=((2, 1.0), (10, 2.0), (20, 6.0)))
    assert [timings.gradient(n) for n in (0.5, 2, 6, 15, 20, 40)] == [1, 1, 1.5, 4, 6, 12]


def test_one_machine_only_computes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throughput, "REQUEST_SECONDS", 1.0)
    prediction = predict(bsp(1), Cluster(1, 1, 2, colocated=True), Link(1.0, 1.0), TIMINGS)
    assert prediction == Prediction(100.0, 1.0, 0.0, "compute", 1000.0)


@pytest.mark.parametrize(
    ("spec", "cluster", "link", "seconds", "bottleneck"),
    [
        (bsp(4), Cluster(4, 4, 1), FAST, 0.25, "compute"),
        # Only a dedicated shard's last slice returns after the push, unless the update needs them all.
        (bsp(4), Cluster(4, 4, 1), LINK, 0.25 + 1 + 1 / 4, "worker link"),
        (bsp(4, optimizer=Optimizer(clip_norm=1)), Cluster(4, 4, 1), LINK, 0.25 + 2, "worker link"),
        (bsp(4), Cluster(4, 1, 1), Link(10 * BYTES, 0), 0.25 + 0.4 + 0.4 / 16, "shard link"),
        # Workers that would only delay the step are left out.
        (bsp(4), Cluster(4, 1, 1), Link(BYTES / 2, 0), 1 + 2 + 2 / 16, "worker link"),
        (bsp(4), Cluster(4, 4, 1, colocated=True), LINK, 0.25 + 1.5, "worker link"),
        (bsp(2), Cluster(4, 4, 1), LINK, 0.5 + 1 + 1 / 4, "worker link"),
        (bsp(4, compression=BF16), Cluster(4, 4, 1), LINK, 0.25 + 1, "worker link"),
        (bsp(4), Cluster(4, 4, 1), FAST._replace(round_trip=1), 0.25 + 1, "latency"),
        (bsp(4, compression=BF16), Cluster(4, 4, 1), FAST._replace(round_trip=1), 2.25, "latency"),
        # The backups' gradients take the place of the weights, whatever the optimizer.
        (bsp(4, optimizer=ADAM), Cluster(4, 4, 2, True), LINK, 0.25 + 1.5, "worker link"),
        (bsp(4, compression=BF16), Cluster(4, 4, 2, True), LINK, 0.25 + 7 / 8, "worker link"),
        # The worker beside the only slice is faster alone.
        (bsp(4, size=1000), Cluster(4, 4, 1, colocated=True), Link(1e3, 0), 1, "compute"),
        (run({}), Cluster(4, 4, 1), FAST, 0.25, "compute"),
        (run({}), Cluster(100, 1, 1), LINK, 1, "shard link"),
        (run({}), Cluster(10_000, 16, 1), FAST, throughput.REPORT_SECONDS, "scheduler"),
        (diloco(20), Cluster(4, 4, 2), LINK, 0.25, "compute"),
        (diloco(20, overlap=False), Cluster(4, 1, 1), LINK, (20 + 8) / 80, "compute"),
        (diloco(1), Cluster(100, 1, 1), LINK, 1.25, "shard link"),
    ],
)
def test_step_and_bottleneck(
    spec: TableRunSpec, cluster: Cluster, link: Link, seconds: float, bottleneck: str
) -> None:
    assert step(predict(spec, cluster, link, TIMINGS)) == (seconds, bottleneck)


@pytest.mark.parametrize(
    ("spec", "speed", "seconds"),
    [
        # The backward pass takes 1/3 s and the forward pass 1/6 s, and each direction 0.5 s / speed.
        (bsp(2), 1, 0.5 + 1 - 0.75 * 0.5),
        (bsp(2), 10, 0.5 + 0.25 * 0.1),
        (bsp(2, compression=BF16), 1, 0.5 + 0.5),
    ],
)
def test_passes_hide_uncompressed_transfers(
    spec: TableRunSpec, speed: float, seconds: float
) -> None:
    timings, link = replace(TIMINGS, overlap=0.75), Link(speed * BYTES, 0.0)
    assert step(predict(spec, Cluster(2, 2, 2, True), link, timings))[0] == seconds


def test_slow_codec_is_the_bottleneck() -> None:
    timings = replace(TIMINGS, codecs={"bf16": CodecTimings(encode=4.0)})
    prediction = predict(bsp(4, compression=BF16), Cluster(4, 4, 1), FAST, timings)
    assert step(prediction) == (0.25 + 4 + 1, "codec")


def test_bytes_are_per_minibatch_in_every_mode() -> None:
    def arrays(spec: TableRunSpec, cluster: Cluster) -> Any:
        return pytest.approx(predict(spec, cluster, LINK, TIMINGS).bytes_per_step / BYTES, rel=0.01)

    assert arrays(bsp(4), Cluster(4, 4, 2)) == 8 + 1
    assert arrays(bsp(4), Cluster(4, 4, 1, colocated=True)) == 6
    assert arrays(bsp(4, optimizer=ADAM), Cluster(4, 4, 2)) == 8 + 1
    assert arrays(bsp(2, compression=BF16), Cluster(2, 2, 2, colocated=True)) == 1
    assert arrays(run({}), Cluster(4, 4, 1)) == 2
    assert arrays(run({"compression": BF16}), Cluster(32, 16, 1)) == 1
    assert arrays(run({"compression": BF16}), Cluster(33, 16, 1)) == 1.5, "too many views"
    assert arrays(diloco(10), Cluster(4, 4, 2)) == (8 + 1) / 40
    assert arrays(diloco(10), Cluster(4, 4, 1)) == 0.2


def test_validations_lengthen_the_run_but_not_its_steps() -> None:
    plain = diloco(20).model_copy(update={"epochs": 10})
    validated = plain.model_copy(update={"validation_examples": 1})
    first, second = (predict(spec, Cluster(4, 1, 1), LINK, TIMINGS) for spec in (plain, validated))
    assert first.examples_per_second == second.examples_per_second
    assert second.seconds - first.seconds >= 9 * 8, "four workers push, and pull in full"
