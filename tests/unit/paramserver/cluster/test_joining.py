"""The address that a peer advertises."""

import socket

import pytest

from paramserver.cluster.joining import announced_address


@pytest.mark.parametrize(
    ("bound", "host", "advertise", "announced"),
    [
        ("127.0.0.1:41000", "127.0.0.1", None, "127.0.0.1:41000"),
        ("[::1]:41000", "[::1]", None, "[::1]:41000"),
        ("10.0.0.5:7000", "10.0.0.5", "trainer.example", "trainer.example:7000"),
        ("0.0.0.0:7000", "0.0.0.0", "trainer.example", "trainer.example:7000"),
        ("0.0.0.0:7000", "0.0.0.0", None, f"{socket.gethostname()}:7000"),
        ("[::]:7000", "::", None, f"{socket.gethostname()}:7000"),
    ],
)
def test_announced_address(bound: str, host: str, advertise: str | None, announced: str) -> None:
    assert announced_address(bound, host, advertise) == announced
