"""Parsing and formatting of addresses."""

import pytest

from paramserver.config.address import (
    EnsembleAddress,
    check_join,
    join_address,
    parse_address,
    split_address,
)
from paramserver.errors import UserError


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("one", EnsembleAddress((("one", 2181),))),
        (
            "one:2182,10.0.0.2,[::1]:7/a/b/",
            EnsembleAddress((("one", 2182), ("10.0.0.2", 2181), ("::1", 7)), "/a/b"),
        ),
        ("one:1/", EnsembleAddress((("one", 1),))),
    ],
)
def test_connection_string_is_parsed(text: str, address: EnsembleAddress) -> None:
    assert parse_address(text) == address


@pytest.mark.parametrize(
    "text",
    [
        "",
        ",",
        "one:",
        "one:0",
        "one:65536",
        "one:x",
        "one two",
        "one//a",
        "one/a b",
        "/a",
        "::1",
        "a..b",
        "a" * 64,
        "one/..",
        "one/a/.",
        "one\n",
        "one/a\n",
    ],
)
def test_invalid_connection_string_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="write host:port"):
        parse_address(text)


def test_ensemble_address_is_formatted() -> None:
    assert str(parse_address("one,two:3/a")) == "one:2181,two:3/a"
    assert str(parse_address("[::1]:7")) == "[::1]:7"


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [("one.lab:7000", "one.lab", 7000), ("0.0.0.0:0", "0.0.0.0", 0), ("[fd00::1]:7", "fd00::1", 7)],
)
def test_listen_address_round_trips(text: str, host: str, port: int) -> None:
    assert split_address(text) == (host, port)
    assert join_address(host, port) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "one",
        ":1",
        "[]:1",
        "one:",
        "one:x",
        "one:65536",
        "one:١",
        "::1:7000",
        "[::1]",
        "[one]:1",
    ],
)
def test_invalid_peer_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="write it as host:port"):
        split_address(text)
    with pytest.raises(UserError, match="--join"):
        check_join(text)
