"""A manifest that is damaged or forged is rejected with one short line."""

from __future__ import annotations

import json
from typing import Any

import pytest

from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.manifest import Manifest, decode_manifest, encode_manifest
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.errors import BadCheckpoint, UnsupportedFormat
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.machine.table.saved import SavedTableProgress
from tests.harness.checkpoints import SIZE, SPEC, forged, prepare
from tests.unit.paramserver.checkpoint.test_log import MemoryDirectory

MISSING = "<missing>"


def nested(depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = {"a": [value]}
    return value


PROGRESS_COUNTS = ("step", "position", "steps", "batch_size", "seconds")
FORGED = [
    *((key, MISSING) for key in ("table", "spec", "owner", "time", "folder", "slices", "run.spec")),
    *(
        (f"run.progress.{key}", MISSING)
        for key in ("step", "consistency", "queue", "early_stopping")
    ),
    *(("folder", value) for value in ("", "..", "../up", "/etc", "a/b", "a\n", 3)),
    *(("slices", value) for value in ([], {}, [[2, 2, [[1, "", 0, 0]]]])),
    *(("slices.0.0", value) for value in (-1, "2", 2**70)),
    *(("slices.0.1", value) for value in (-1, "2", 1.5, True, None, 3, 2**70)),
    ("slices.0.2", []),
    *(("slices.0.2.0.0", value) for value in (-1, 1 << 50)),
    *(("opaque", {name: [1, ""]}) for name in ("/etc/passwd", "../x", "..", "")),
    *(("opaque", value) for value in ([], {"x": [-1, ""]})),
    *(("time", value) for value in (None, "now", {})),
    ("spec.size", SIZE + 1),
    *(("run.spec.attempt", value) for value in (-1, 2**40, "1", None)),
    *(("run.spec.name", value) for value in ("..", ".", "", "/etc", "../up", "a b", "a\n", 3)),
    *(("run.spec.table.size", value) for value in (0, -5, SIZE + 1, 2 * SIZE, 2**60, str(SIZE))),
    *(("run.spec.table.optimizer.name", value) for value in ("sgd", "momentum", "x")),
    *(("run.spec.examples", value) for value in (0, -1, 99, 2**70)),
    ("run.spec.seed", 2**70),
    ("run.spec.epochs", 2**70),
    ("run.spec.recipe", nested(150)),
    ("run.spec.recipe", nested(400)),
    *(("run.progress", value) for value in (3, [], {}, nested(400))),
    *((f"run.progress.{key}", value) for key in PROGRESS_COUNTS for value in (-1, "1")),
    ("run.progress.step", 3),
    ("run.progress.consistency", "asp"),
    ("run.progress.position", 100),
    ("run.progress.format", 99),
    ("run.progress.kinds", [{}]),
    ("run.progress.pushes", [1]),
    ("run.progress.epoch_sums", {"examples": 1, "by_name": {"loss": None}}),
    (
        "run.progress.early_stopping.best",
        {"epoch": "../../x", "steps": 1, "metrics": {"loss": 1.0, "accuracy": 1.0}},
    ),
    ("more", 1),
    ("more\n" + "x" * 1000, 1),
]


@pytest.fixture(scope="module")
def manifest() -> Manifest:
    return prepare(RunLog(CheckpointLog(MemoryDirectory())), 2, opaque={"model.json": b"{}"})[1]


def rejection(content: bytes) -> str:
    """Check that a manifest is rejected, and return the message."""
    with pytest.raises(BadCheckpoint) as caught:
        decode_manifest(content)
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 400
    return str(caught.value)


def test_round_trip(manifest: Manifest) -> None:
    content = encode_manifest(manifest)
    decoded = decode_manifest(forged(json.loads(content)))
    assert encode_manifest(decoded) == content
    assert decoded.run is not None
    assert (decoded.run.spec, decoded.files) == (SPEC, manifest.files)


def test_manifest_truncated_at_any_length_is_rejected(manifest: Manifest) -> None:
    content = encode_manifest(manifest)
    for length in range(len(content)):
        rejection(content[:length])


def test_changed_digit_is_detected(manifest: Manifest) -> None:
    content = encode_manifest(manifest)
    assert rejection(content.replace(b'"shards": 1', b'"shards": 2')) == "checksum mismatch"


@pytest.mark.parametrize(("key", "value"), FORGED, ids=lambda one: str(one)[:40])
def test_forged_manifest_is_rejected(manifest: Manifest, key: str, value: Any) -> None:
    document = place = json.loads(encode_manifest(manifest))
    *above, last = (int(part) if part.isdigit() else part for part in key.split("."))
    for part in above:
        place = place[part]
    place[last] = value
    if value is MISSING:
        del place[last]
    assert rejection(forged(document)) != "checksum mismatch"


@pytest.mark.parametrize(
    "change",
    [
        {"requeued": [[0, {"start": 5, "stop": 5}]]},
        {"requeued": [[0, {"start": 50, "stop": 101}]]},
        {"requeued": [[0, {"start": -5, "stop": 5}]]},
        {"requeued": [[1, {"start": 0, "stop": 10}]]},
        {"requeued": []},
        {"epochs": {"0": {"assigned": 101, "sums": {"examples": 91}}}},
        {"next_epoch": 1},
        {"epochs": {}, "requeued": [], "next_epoch": 3},
    ],
)
def test_inconsistent_assignments_are_rejected(change: dict[str, Any]) -> None:
    spec = SPEC.model_copy(update={"table": SPEC.table.model_copy(update={"consistency": "asp"})})
    state = TableRun(spec, 0.0).progress(0.0)
    state["queue"]["requeued"] = [[0, {"start": 10, "stop": 20}]]
    state["queue"]["epochs"] = {"0": {"assigned": 20, "sums": {"examples": 10}}}
    SavedTableProgress.from_dict(state, spec)
    with pytest.raises(BadCheckpoint, match="Value error"):
        SavedTableProgress.from_dict({**state, "queue": {**state["queue"], **change}}, spec)


@pytest.mark.parametrize(
    "text",
    ["[]", "3", "null", "[" * 100_000, '{"format": []}', "9" * 5000],
    ids=lambda one: one[:9],
)
def test_malformed_manifest_is_rejected(text: str) -> None:
    rejection(text.encode())


def test_unsupported_format_is_named(manifest: Manifest) -> None:
    document = json.loads(encode_manifest(manifest)) | {"format": "paramserver-checkpoint/99"}
    with pytest.raises(UnsupportedFormat, match="checkpoint/99"):
        decode_manifest(forged(document))
    assert rejection(json.dumps(document).encode()) == "checksum mismatch"
