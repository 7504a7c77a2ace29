"""`paramserver plan` measures a real step, and refuses bad options in one line."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodes.builtin.planning.units import (
    format_bandwidth,
    format_seconds,
    parse_bandwidth,
    parse_latency,
)
from nodes.cli.plan import plan
from paramserver.errors import UserError


def test_plan_of_a_described_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    plan("digits", True, epochs=3, device="numpy", workers=10_000, shards=2, bandwidth="1Mbit")
    document = json.loads(capsys.readouterr().out)
    assert document["cluster"] == {
        "workers": 10_000,
        "shards": 2,
        "replicas": 2,
        "colocated": False,
    }
    assert document["link"] == pytest.approx(
        {"bandwidth": 1e6, "round_trip": 0.0005, "source": "round trip assumed"}
    )
    timings = document["timings"]
    assert [size for size, _ in timings["gradients"]] == [1, 2, 8, 16, 32][
        : len(timings["gradients"])
    ]
    assert list(timings["codecs"]) == ["bf16", "int8", "int4", "top_k"]
    assert min(timings["update"], *timings["codecs"]["int4"].values()) > 0
    assert document["configured"]["bottleneck"].endswith("link")
    assert document["command"][:7] == [
        "paramserver",
        "train",
        "digits",
        "--epochs",
        "3",
        "--device",
        "numpy",
    ]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"bandwidth": "100"}, "--bandwidth '100': expected"),
        ({"bandwidth": "100MB"}, "--bandwidth"),
        ({"bandwidth": "0Mbit"}, "--bandwidth"),
        ({"bandwidth": ""}, "--bandwidth"),
        ({"latency": "50"}, "--latency '50': expected a round trip"),
        ({"latency": "-1ms"}, "--latency"),
        ({"workers": 0}, "--workers 0: must be from 1"),
        ({"peers": 2, "workers": 2}, "not both"),
        ({"shards": 2}, "requires --workers"),
        ({"join": "a:1", "zookeeper": "b:1"}, "mutually exclusive"),
    ],
)
def test_bad_option_gets_one_line(options: dict[str, Any], text: str) -> None:
    with pytest.raises(UserError, match=text) as error:
        plan("digits", **options)
    assert "\n" not in str(error.value)


def test_units() -> None:
    rates = "100Mbit", "100 mbps", "0.1Gbit/s", "12.5MB/s", "100000kb/s"
    assert {parse_bandwidth(text) for text in rates} == {1e8}
    assert [parse_latency(text) for text in ("50ms", "0s", "250us")] == [0.05, 0, 0.00025]
    assert [format_bandwidth(bits) for bits in (999.9e6, 97.3e6)] == ["1 Gbit/s", "97.3 Mbit/s"]
    assert [format_seconds(s) for s in (0.0005, 1.26, 119, 9000)] == [
        "0.5 ms",
        "1.3 s",
        "119 s",
        "2.5 h",
    ]
