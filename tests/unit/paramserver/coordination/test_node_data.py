"""Untrusted znode data is either decoded or rejected with a reason that is logged once."""

from __future__ import annotations

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.coordination.node_data import (
    MAX_REPORTED_FAULTS,
    VERSION,
    NodeReader,
    encode,
)
from paramserver.coordination.store.interface import MAX_ZNODE_BYTES
from paramserver.errors import InvalidDocument


def test_encode_decode_round_trip() -> None:
    assert NodeReader().decode(encode({"a": [1, None]})) == {"version": VERSION, "a": [1, None]}


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (b"", "invalid JSON"),
        (b"\xff\xfe\x00", "invalid JSON"),
        (b"[1]", "not a JSON object"),
        (b'"text"', "not a JSON object"),
        (b'{"rate": NaN}', "NaN is not a valid JSON number"),
        (b'{"rate": -Infinity}', "-Infinity is not a valid JSON number"),
        (b'{"n": ' + b"9" * 5000 + b"}", "invalid JSON"),
        (b"[" * 100_000, "JSON is nested too deeply"),
        (b'{"a":' * 100 + b"1" + b"}" * 100, "JSON is nested deeper than 64 levels"),
        (b"x" * (MAX_ZNODE_BYTES + 1), "data is 524289 bytes; the limit is 524288"),
    ],
)
def test_invalid_data_is_rejected_with_a_reason(data: bytes, fault: str) -> None:
    with pytest.raises(InvalidDocument) as caught:
        NodeReader().decode(data)
    assert fault in str(caught.value)


@given(st.binary(max_size=50))
def test_arbitrary_bytes_raise_only_invalid_document(data: bytes) -> None:
    with contextlib.suppress(InvalidDocument):
        assert isinstance(NodeReader().decode(data), dict)


def test_newer_version_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    reader = NodeReader()
    newer = json.dumps({"version": VERSION + 1, "colour": "red"}).encode()
    for _ in range(3):
        assert reader.decode(newer)["colour"] == "red"
    reader.decode(encode({}))
    reader.decode(newer)
    assert len(caplog.records) == 1
    assert (
        "a newer release writes this cluster's documents (version 6; supported: 5)" in caplog.text
    )


def test_a_fault_is_logged_once_as_one_line_for_as_long_as_it_lasts(
    caplog: pytest.LogCaptureFixture,
) -> None:
    reader = NodeReader()
    for text in ("it is\nno\x1b JSON", "it is another"):
        reader.report("members", {"/a/x\r": text})
    assert [record.message for record in caplog.records] == ["/a/x : it is no  JSON"]
    assert reader.faults == {"/a/x ": "it is another"}
    reader.report("map", {"/a/map": "gone"})
    reader.report("members", {})
    assert reader.faults == {"/a/map": "gone"}
    reader.report("members", {"/a/x": "again"})
    assert len(caplog.records) == 3


def test_reported_faults_are_capped() -> None:
    reader = NodeReader()
    reader.report("/members", {f"/members/{i}": "junk" for i in range(10_000)})
    assert len(reader.faults) == MAX_REPORTED_FAULTS + 1
    assert reader.faults["/members"] == f"{10_000 - MAX_REPORTED_FAULTS} more invalid znodes"
