"""Checkpoints on disk are complete or absent, whatever happens while one is written."""

from __future__ import annotations

import errno
import json
import os
import resource
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import xxhash
from safetensors.numpy import save_file

from paramserver.checkpoint.runs.files import (
    MANIFEST,
    STATE_FILE,
    load,
    load_latest,
    next_attempt,
    write,
)
from paramserver.checkpoint.runs.snapshots import TableState
from paramserver.config.spec.run import RunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import BadCheckpoint, NotReady
from paramserver.scheduler.machine.progress import SavedProgress
from paramserver.scheduler.machine.run import Run
from tests.harness.process import ROOT

SIZE = 5000
PHASES = [{"first": 3, "learning_rate": [[0, 0.1], [2, 0.2]], "momentum": [[0, 0.5], [2, 0.6]]}]
SPEC = RunSpec(
    name="a-run",
    examples=100,
    table=TableSpec(
        size=SIZE,
        optimizer=Optimizer(name="adam", phases=PHASES),
        consistency="bsp",
        state=10,
        min_slice_bytes=MIN_SLICE_BYTES,
    ),
)


def state_of(step: int) -> TableState:
    state = TableState.empty(SPEC.table)
    for index, array in enumerate(state.arrays):
        array[:] = step * 10 + index
    state.versions[:] = step
    return state


def save(parent: Path, step: int, keep: int = 3, attempt: int = 1) -> Path:
    state = state_of(step)
    spec = SPEC.model_copy(update={"attempt": attempt})
    scheduler = Run(spec, 0.0)
    scheduler.step.number = step
    run = scheduler.progress(0.0)
    return write(
        parent, spec, run, state, lambda path: save_file({"w": state.weights}, path), keep=keep
    )


def step_at(parent: Path) -> int:
    checkpoint = load_latest(parent, lambda _: None)
    for index, values in enumerate(checkpoint.states()):
        assert (values == checkpoint.step * 10 + index + 1).all()
    return checkpoint.step


def test_round_trip_and_rotation(tmp_path: Path) -> None:
    directories = [save(tmp_path, step) for step in (1, 2, 10, 9, 30)]
    checkpoint = load(directories[-1])
    assert (checkpoint.step, checkpoint.spec, checkpoint.versions.tolist()[0]) == (
        30,
        SPEC,
        [30, 30],
    )
    assert [values[0] for values in checkpoint.states()] == [301, 302]
    assert sorted(directory.name for directory in tmp_path.iterdir()) == sorted(
        directory.name for directory in (directories[2], directories[3], directories[4])
    )


@pytest.mark.parametrize("name", [MANIFEST, STATE_FILE, "model.safetensors"])
@pytest.mark.parametrize("how", ["flipped", "cut", "gone"])
def test_corrupt_checkpoint_is_reported_and_skipped(tmp_path: Path, name: str, how: str) -> None:
    save(tmp_path, 1)
    bad = save(tmp_path, 2)
    path = bad / name
    if how == "gone":
        path.unlink()
    else:
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data[:-7] if how == "cut" else data)
    warnings: list[str] = []
    assert load_latest(tmp_path, warnings.append).step == 1
    assert len(warnings) == 1
    assert str(bad) in warnings[0]
    assert name in warnings[0]
    with pytest.raises(BadCheckpoint):
        load(bad)
    (tmp_path / bad.name / "more").mkdir()
    (tmp_path / "a-run-1-000000001" / MANIFEST).unlink()
    with pytest.raises(BadCheckpoint, match="all 2 checkpoints"):
        load_latest(tmp_path, warnings.append)


def test_directory_without_checkpoints_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(BadCheckpoint, match="contains no checkpoint"):
        load_latest(tmp_path, print)
    with pytest.raises(BadCheckpoint, match="nowhere: no such directory"):
        load_latest(tmp_path / "nowhere", print)


def test_attempt_resumed_from_an_older_checkpoint_sorts_newest(tmp_path: Path) -> None:
    for step in (100, 200, 300):
        save(tmp_path, step)
    first = load(tmp_path / "a-run-1-000000100")
    for expected in (2, 3):  # resumed from the same one twice
        attempt = next_attempt(tmp_path, first)
        assert attempt == expected
        made = save(tmp_path, 150, attempt=attempt)
        assert load_latest(tmp_path, print).directory == made
    assert {one.name for one in tmp_path.iterdir()} == {
        "a-run-1-000000300",
        "a-run-2-000000150",
        "a-run-3-000000150",
    }
    assert next_attempt(tmp_path / "elsewhere", first) == 2


MISSING = object()


def nested(depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = {"a": [value]}
    return value


FORGED = [
    *((key, MISSING) for key in ("step", "written", "spec", "run", "versions", "files")),
    *((f"run.{key}", MISSING) for key in ("step", "consistency", "queue", "early_stopping")),
    *(
        ("versions", value)
        for value in ([], [[2**70, 0]], [["1", 1]] * 5, [[1, -1]] * 5, [[1, 1]] * 5)
    ),
    *(("files", value) for value in ({}, [], {"/etc/passwd": {"bytes": 1, "xxh3": ""}})),
    ("files.state.safetensors", MISSING),
    ("files.../state.safetensors", {"bytes": 1, "xxh3": ""}),
    ("files.state.safetensors", {"bytes": -1, "xxh3": ""}),
    ("files.state.safetensors", {"bytes": 1 << 50, "xxh3": ""}),
    *(("step", value) for value in (-1, "1", 1.5, True, None, 3, 2**70)),
    *(("written", value) for value in (None, "now", {})),
    *(("spec.attempt", value) for value in (-1, 2**40, "1", None)),
    *(("spec.name", value) for value in ("..", ".", "", "/etc", "../up", "a b", "a\n", 3)),
    *(("spec.table.size", value) for value in (0, -5, SIZE + 1, 2 * SIZE, 2**60, str(SIZE))),
    *(("spec.table.optimizer.name", value) for value in ("sgd", "momentum", "x")),
    *(("spec.examples", value) for value in (0, -1, 99, 2**70)),
    ("spec.seed", 2**70),
    ("spec.epochs", 2**70),
    ("spec.recipe", nested(150)),
    ("spec.recipe", nested(400)),
    *(("run", value) for value in (3, [], {}, nested(400))),
    *((f"run.{key}", -1) for key in ("step", "position", "steps", "batch_size", "seconds")),
    *((f"run.{key}", "1") for key in ("step", "position", "steps", "batch_size", "seconds")),
    ("run.consistency", "asp"),
    ("run.position", 100),
    ("run.format", 99),
    ("run.kinds", [{}]),
    ("run.pushes", [1]),
    ("run.epoch_sums", {"examples": 1, "by_name": {"loss": None}}),
    (
        "run.early_stopping.best",
        {"epoch": "../../x", "steps": 1, "metrics": {"loss": 1.0, "accuracy": 1.0}},
    ),
    ("more", 1),
]


@pytest.fixture(scope="module")
def two_checkpoints(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path, str]:
    """A directory with two checkpoints, the newer checkpoint, and its manifest."""
    parent = tmp_path_factory.mktemp("two_checkpoints")
    save(parent, 1)
    directory = save(parent, 2)
    return parent, directory, (directory / MANIFEST).read_text()


@pytest.mark.parametrize(("key", "value"), FORGED)
def test_forged_manifest_is_rejected_and_skipped(
    two_checkpoints: tuple[Path, Path, str], key: str, value: Any
) -> None:
    parent, directory, text = two_checkpoints
    manifest = place = json.loads(text)
    above, _, last = key.partition(".") if key.startswith("files.") else key.rpartition(".")
    for part in filter(None, above.split(".")):
        place = place[part]
    place[last] = value
    if value is MISSING:
        del place[last]
    assert_rejected(directory, manifest)
    warnings: list[str] = []
    assert load_latest(parent, warnings.append).step == 1
    assert len(warnings) == 1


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
    state = Run(spec, 0.0).progress(0.0)
    state["queue"]["requeued"] = [[0, {"start": 10, "stop": 20}]]
    state["queue"]["epochs"] = {"0": {"assigned": 20, "sums": {"examples": 10}}}
    SavedProgress.from_dict(state, spec)
    with pytest.raises(BadCheckpoint, match="Value error"):
        SavedProgress.from_dict({**state, "queue": {**state["queue"], **change}}, spec)


def assert_rejected(directory: Path, manifest: dict[str, Any]) -> str:
    """Write a manifest with a valid checksum, check that loading fails, and return the message."""
    changed = {key: value for key, value in manifest.items() if key != "checksum"}
    digest = xxhash.xxh3_128_hexdigest(json.dumps(changed, sort_keys=True).encode())
    (directory / MANIFEST).write_text(json.dumps({**changed, "checksum": digest}))
    with pytest.raises(BadCheckpoint) as caught:
        load(directory)
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 400 + len(str(directory))
    return str(caught.value)


@pytest.mark.parametrize("text", ["", "[]", "3", "[" * 100_000, '{"format": []}', "9" * 5000])
def test_malformed_manifest_is_rejected(tmp_path: Path, text: str) -> None:
    directory = save(tmp_path, 1)
    (directory / MANIFEST).write_text(text)
    with pytest.raises(BadCheckpoint):
        load(directory)


def test_mismatched_optimizer_state_is_rejected(tmp_path: Path) -> None:
    checkpoint = load(save(tmp_path, 1))
    for tensors in ({"state.0": np.zeros(SIZE, np.float32)}, {}):
        save_file(tensors, checkpoint.directory / STATE_FILE)
        with pytest.raises(BadCheckpoint):
            checkpoint.states()
    wrong = {f"state.{index}": np.zeros(3, np.float32) for index in range(2)}
    save_file(wrong, checkpoint.directory / STATE_FILE)
    with pytest.raises(BadCheckpoint, match="does not match the run's table"):
        checkpoint.states()


CRASH_SCRIPT = """
import os, signal
from pathlib import Path
import sys; sys.path.insert(0, sys.argv[2])
from tests.unit.paramserver.checkpoint.runs.test_files import step_at, save

parent, step, steps = Path(sys.argv[1]), 1, 0
save(parent, step)
while True:
    child = os.fork()
    if child == 0:
        left = [steps]
        def hook(event, arguments):
            if event in ("open", "os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.listdir"):
                left[0] -= 1
                if left[0] < 0:
                    os.kill(os.getpid(), signal.SIGKILL)
        sys.addaudithook(hook)
        save(parent, step + 1, keep=2)
        os._exit(0)
    _, status = os.waitpid(child, 0)
    now = step_at(parent)
    assert now in (step, step + 1), (step, now)
    if status == 0:
        assert now == step + 1
        break
    save(parent, step + 2, keep=2)
    step = step_at(parent)
    steps += 1
print(steps)
"""


def test_sigkill_at_any_step_leaves_a_good_checkpoint(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CRASH_SCRIPT, str(tmp_path), str(ROOT)],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 10  # killed at every open, mkdir, rename and removal


def test_full_disk_keeps_the_last_checkpoint(tmp_path: Path) -> None:
    save(tmp_path, 1)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    for limit in (0, 100, SIZE, SIZE * 4, SIZE * 8):
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
        try:
            with pytest.raises(NotReady, match="a-run-1-000000002"):
                save(tmp_path, 2)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert step_at(tmp_path) == 1
        assert len(list(tmp_path.iterdir())) == 1
    save(tmp_path, 2)
    assert step_at(tmp_path) == 2


def test_older_checkpoints_are_deleted_to_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in (1, 2, 3):
        save(tmp_path, step)
    whole = shutil.disk_usage(tmp_path)
    real, fail = os.fsync, [2]

    def sync(file: int) -> None:
        if fail[0]:
            fail[0] -= 1
            raise OSError(errno.ENOSPC, "No space left on device")
        real(file)

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: whole._replace(free=100))
    save(tmp_path, 4)
    assert sorted(path.name[-1] for path in tmp_path.iterdir()) == ["3", "4"]
    fail[0] = 9
    with pytest.raises(NotReady, match="No space left"):
        save(tmp_path, 5)
    assert step_at(tmp_path) == 4, "the newest checkpoint is kept"


def test_unsupported_format_is_rejected(tmp_path: Path) -> None:
    directory = save(tmp_path, 1)
    manifest = json.loads((directory / MANIFEST).read_text())
    manifest["format"] = "paramserver-checkpoint/99"
    (directory / MANIFEST).write_text(json.dumps(manifest))
    with pytest.raises(BadCheckpoint, match="checkpoint/99"):
        load(directory)


def test_unsupported_run_state_format_is_not_called_corrupt(tmp_path: Path) -> None:
    directory = save(tmp_path, 1)
    manifest = json.loads((directory / MANIFEST).read_text())
    manifest["run"] |= {"format": 99, "new": 1}
    assert assert_rejected(directory, manifest).endswith(
        "resume with the version of paramserver that wrote it"
    )
