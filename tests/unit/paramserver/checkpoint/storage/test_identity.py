"""A storage is used only while it has the marker that `paramserver storage init` wrote."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from paramserver.checkpoint.storage.directory import MARKER, Directory
from paramserver.checkpoint.storage.identity import find_storage, init_storage, open_storage
from paramserver.config.sections import ClusterConfig
from paramserver.errors import StorageFailed
from tests.harness.command import run_in_process
from tests.unit.paramserver.checkpoint.storage.test_directory import OPERATIONS


def opened(location: Path) -> Directory:
    storage = open_storage(ClusterConfig(name="team", storage=str(location)))
    assert storage is not None
    return storage


def test_init_is_idempotent_and_creates_no_missing_parent(tmp_path: Path) -> None:
    def init(*arguments: str) -> tuple[int, str]:
        done = run_in_process("paramserver", "storage", "init", *arguments, cwd=tmp_path)
        return done.returncode, done.stdout or done.stderr

    code, error = init("mount/new")
    assert (code, "mounted" in error, [*tmp_path.iterdir()]) == (3, True, [])
    assert init("https://host/folder")[0] == 2
    first, again = (json.loads(init("new", "--json")[1]) for _ in range(2))
    storage = opened(tmp_path / "new")
    assert first == {"location": str(tmp_path / "new"), "id": storage.identity, "created": True}
    assert again == first | {"created": False}
    assert (storage.prefix, storage.sub("a").prefix, storage.root.prefix) == ("team", "team/a", "")
    assert [*storage.sub("a").root.list("")] == [MARKER]
    assert init_storage(tmp_path / "other")[0].identity != storage.identity


@pytest.mark.parametrize("location", ["", "absent/storage"])
def test_a_shard_does_not_start_without_the_marker(tmp_path: Path, location: str) -> None:
    setting = f"--set=cluster.storage={tmp_path / location}"
    done = run_in_process("paramserver", "start", "--embedded", setting, cwd=tmp_path)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, [*tmp_path.iterdir()]) == (3, [])
    assert "not mounted" in line
    assert "paramserver storage init" in line


def test_no_damage_turns_the_marker_into_another(tmp_path: Path) -> None:
    init_storage(tmp_path)
    intact = (tmp_path / MARKER).read_bytes()
    for at, byte in enumerate(intact):
        for damaged in intact[:at], intact[:at] + bytes([byte ^ 1 << at % 8]) + intact[at + 1 :]:
            (tmp_path / MARKER).write_bytes(damaged)
            with pytest.raises(StorageFailed, match=MARKER):
                opened(tmp_path)
    with pytest.raises(StorageFailed, match="is damaged"):
        init_storage(tmp_path)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_every_operation_fails_until_the_mount_is_back(
    tmp_path: Path, operation: Callable[[Directory], object]
) -> None:
    for name in ("right", "other"):
        init_storage(tmp_path / name)
    (tmp_path / "bare").mkdir()
    (mount := tmp_path / "mount").symlink_to("right")
    storage = opened(mount).sub("folder")
    before = {*tmp_path.rglob("*")}
    for name in ("absent", "bare", "other", "right"):
        mount.unlink()
        mount.symlink_to(name)
        if name != "right":
            with pytest.raises(StorageFailed, match="mount"):
                operation(storage)
    assert {*tmp_path.rglob("*")} == before
    operation(storage)


def test_the_storage_that_contains_a_folder_is_found(tmp_path: Path) -> None:
    root, _ = init_storage(tmp_path / "storage")
    (tmp_path / "link").symlink_to("storage/runs")
    for path, prefix in (("storage", ""), ("storage/a/b", "a/b"), ("link/one", "runs/one")):
        found = find_storage(tmp_path / path)
        assert found is not None
        assert (found.identity, found.prefix) == (root.identity, prefix)
    assert find_storage(tmp_path / "storage/../elsewhere") is None
    (tmp_path / "storage" / MARKER).write_bytes(b"")
    assert find_storage(tmp_path / "storage/a") is None
