"""The traffic of a collective follows the slowest link."""

from __future__ import annotations

import pytest

from nodes.frameworks.member.layout import layout_of
from paramserver.scheduler.messages import LinkSpeed, Speed
from paramserver.training import traffic
from paramserver.training.traffic import ChunkLimits, CompressionSwitch, bytes_in_flight


@pytest.mark.parametrize("hosts", [2, 4, 8])
@pytest.mark.parametrize("round_trip", [0.0002, 0.02, 0.3])
@pytest.mark.parametrize("bits_per_second", [20e6, 100e6, 1e9])
def test_the_window_fills_a_round_trip_but_not_the_queue(
    bits_per_second: float, round_trip: float, hosts: int
) -> None:
    rate = bits_per_second / 8
    limits = ChunkLimits(hosts, bytes_in_flight(LinkSpeed(1 / rate, round_trip)) // 4)
    layout = layout_of((20_000_000,), ("float32",), hosts, hosts, 0, limits.chunk_size)
    largest = max(map(len, layout.chunks))
    count = limits.open_chunks(largest)
    assert count >= 2 * hosts
    assert round_trip < 4 * count * largest / rate < 1.5 * (round_trip + traffic.QUEUE_SECONDS)


def test_an_unknown_link_limits_nothing() -> None:
    limits = ChunkLimits(2, bytes_in_flight(None))
    assert (limits.chunk_size, limits.open_chunks(1000)) == (0, traffic.MAX_OPEN_CHUNKS)


@pytest.mark.parametrize(
    ("setting", "bits_per_second", "step", "idle_cores", "expected"),
    [
        (None, 100e6, 1.0, 0.2, True),
        (None, 100e6, 10.0, 4.0, False),
        (None, 1e9, 0.2, 4.0, True),
        (None, 1e9, 0.2, 0.5, False),
        (None, 2.5e9, 0.05, 4.0, False),
        (True, 10e9, 1.0, 0.0, True),
        (False, 100e6, 1.0, 4.0, False),
    ],
    ids=["slow link", "long step", "idle core", "busy cores", "fast link", "on", "off"],
)
def test_compression_needs_a_limiting_link_and_a_core(
    setting: bool | None,
    bits_per_second: float,
    step: float,
    idle_cores: float,
    expected: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(traffic, "lossless_seconds_per_byte", lambda: 1.5e-9)
    switch = CompressionSwitch(setting)
    for now in range(4):
        monkeypatch.setattr(traffic, "idle_seconds", lambda now=now: now * idle_cores)
        switch.review(LinkSpeed(8 / bits_per_second), 2, Speed(step=step, payload=10**7), now)
    assert switch.is_on == expected
