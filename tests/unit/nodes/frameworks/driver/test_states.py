"""The folders of a script's states, and the chain of newcomers. See also ``test_state_transfer.py``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nodes.frameworks.driver.states import StateService, choose_holders
from nodes.frameworks.messages import ScriptSetup, StateHolder
from nodes.frameworks.worker.states import WorkerFiles
from paramserver.errors import BadMessage
from paramserver.files import Cache
from paramserver.rpc.wire.registry import decode, encode


@pytest.fixture(autouse=True)
def _temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))


def files_of(worker: str, folder: Path | str = "/elsewhere") -> WorkerFiles:
    return WorkerFiles(ScriptSetup("run", "", "0", str(folder)), worker)


@pytest.mark.parametrize(
    ("workers", "expected"),
    [
        ("a1 b1", "a1"),
        ("a1 b1 c1 d1 e1", "d1 c1 a1"),
        ("a1 b1 c1 b2", "b1 c1 a1"),
        ("a1 b1 c1 b2 d1", "c1 b1 a1"),
    ],
)
def test_a_state_enters_and_leaves_each_host_once(workers: str, expected: str) -> None:
    *earlier, newcomer = (StateHolder(name, ":".join(name)) for name in workers.split())
    assert [holder.name for holder in choose_holders(earlier, newcomer)] == expected.split()


async def test_other_users_cannot_read_states_or_cached_data(tmp_path: Path) -> None:
    umask = os.umask(0)
    try:
        async with StateService(tmp_path) as service:
            assert files_of("a", service.folder).new().parent == service.folder
            with Cache(tmp_path / "cache").scratch() as scratch:
                for folder in (service.folder, files_of("a").new().parent, scratch):
                    assert folder != tmp_path
                    assert folder.stat().st_mode & 0o777 == 0o700
    finally:
        os.umask(umask)


def test_the_folder_of_another_user_is_not_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert files_of("a", tmp_path).shared
    monkeypatch.setattr("os.geteuid", lambda: os.getuid() + 1)
    assert not files_of("a", tmp_path).shared


@pytest.mark.parametrize("shared", [False, True])
def test_a_restarted_worker_deletes_only_its_own_states(tmp_path: Path, shared: bool) -> None:
    folder = tmp_path if shared else "/elsewhere"
    states = [files_of(name, folder).new() for name in "ab"]
    for state in states:
        state.touch()
    files_of("a", folder)
    assert [state.exists() for state in states] == [False, True]


async def test_only_the_state_folders_of_killed_drivers_are_deleted(tmp_path: Path) -> None:
    StateService(tmp_path).folder.mkdir()
    (mine := tmp_path / ".states-of-mine").mkdir()
    async with StateService(tmp_path):
        pass
    assert os.listdir(tmp_path) == [mine.name]


def test_a_driver_cannot_have_states_written_to_any_folder(tmp_path: Path) -> None:
    honest = ScriptSetup("run", "", "0", str(StateService(tmp_path).folder))
    assert decode(*encode(honest)) == honest
    for folder in ("/home/me/.bashrc.d", f"{honest.states}/.."):
        with pytest.raises(BadMessage):
            decode(*encode(ScriptSetup("run", "", "0", folder)))
