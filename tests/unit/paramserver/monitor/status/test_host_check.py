"""Host header validation."""

from __future__ import annotations

import pytest

from paramserver.monitor.status.host_check import is_allowed_host, parse_host


@pytest.mark.parametrize(
    ("header", "host"),
    [
        ("localhost", "localhost"),
        ("LocalHost:80", "localhost"),
        (" 127.0.0.1:7000 ", "127.0.0.1"),
        ("[::1]", "::1"),
        ("[::1]:7000", "::1"),
        ("host.example:1", "host.example"),
        ("", None),
        (":80", None),
        ("[::1", None),
        ("[evil]:80", None),
        ("[::1]x", None),
        ("[::1]80", None),
        ("::1", None),
        ("host:http", None),
        ("host:80:80", None),
        ("host:٣", None),
        ("user@127.0.0.1:80", "user@127.0.0.1"),
    ],
)
def test_parse_host(header: str, host: str | None) -> None:
    assert parse_host(header) == host


@pytest.mark.parametrize(
    "header",
    [
        "localhost",
        "127.9.9.9",
        "[::1]:5",
        "10.0.0.5:80",
        "[fd00:0::1]:80",
        "status.lan:9",
        "B:9100",
    ],
)
def test_addresses_and_own_names_are_allowed(header: str) -> None:
    assert is_allowed_host(header, ["Status.LAN", "b"])


@pytest.mark.parametrize(
    "header",
    [
        "evil.example",
        "127.0.0.1.evil.example:80",
        "localhost.evil.example",
        "user@127.0.0.1:80",
        "status.lan.",
        "",
    ],
)
def test_foreign_names_are_rejected(header: str) -> None:
    assert not is_allowed_host(header, ["status.lan", "0.0.0.0"])
