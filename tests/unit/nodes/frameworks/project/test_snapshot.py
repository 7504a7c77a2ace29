"""Which files a project's snapshot has, and how workers see them."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from nodes.frameworks.driver.project import DriverProject
from nodes.frameworks.project.copy import WorkingCopy, explain_omission
from nodes.frameworks.project.snapshot import ProjectSnapshot, take_snapshot
from nodes.frameworks.project.sources import SnapshotSources
from nodes.frameworks.project.store import BlobStore
from nodes.frameworks.settings import ScriptConfig
from paramserver.errors import UserError
from paramserver.files import Cache


def create(*paths: str, text: str = "x") -> None:
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def take(*script: str, **project: Any) -> ProjectSnapshot:
    settings = {"project": {"in_place": False, **project}, "cluster": {"secret_file": "sesame"}}
    return take_snapshot(ScriptConfig.model_validate(settings), script or ["train.py"], Path("out"))


def names(snapshot: ProjectSnapshot) -> set[str]:
    return set(map(os.path.relpath, snapshot.manifest.files))


def test_git_decides_also_from_a_subdirectory_and_in_a_nested_repository() -> None:
    create("tracked.bin", "new/a.py", "new/a.bin", "data/rows", "inner/b.py", "inner/b.tmp")
    create(".gitignore", text="*.bin\ndata/")
    create("inner/.gitignore", text="*.tmp")
    for command in ("init -q", "init -q inner", "add -f tracked.bin"):
        subprocess.run(["git", *command.split()], check=True)
    Path("alias").symlink_to("data/rows")
    os.chdir("new")
    snapshot = take("a.py")
    above = {"train.py", "tracked.bin", ".gitignore", "inner/b.py", "inner/.gitignore"}
    assert names(snapshot) == {"a.py", *(f"../{name}" for name in above)}
    assert "--include ../data" in explain_omission("No file '../data/rows'", snapshot.manifest)
    advice = explain_omission("No module named 'data'", snapshot.manifest, in_setup=True)
    assert "launch.ssh.packages" in advice
    assert "--include" not in advice
    assert explain_omission("ValueError: bad data here", snapshot.manifest) == ""
    assert names(take("a.py", include=["../data"])) - names(snapshot) == {"../data/rows"}


def test_secrets_and_links_that_leave_the_project_are_sent_only_by_name() -> None:
    create(".env", ".env.local", "data/.env", "id_rsa", "a.pem", ".aws/config", "credentials.json")
    create("sesame", "../outside", "env/pyvenv.cfg", "out/a", "old/events.jsonl", "old/result.json")
    create("tokenizer.json", "secrets/__init__.py", "token/__init__.py")
    create("account.json", text='"-----BEGIN PRIVATE KEY-----\\n' + 64 * "A")
    links = {
        "a": "../outside",
        "b": ".env",
        "c": ".aws/config",
        "d": "train.py",
        "e": ".",
        "f": "f",
    }
    for name, target in links.items():
        Path(name).symlink_to(target)
    os.mkfifo("pipe")
    plain = {"train.py", "d", "tokenizer.json", "token/__init__.py"}
    named = ["a", "account.json"]
    assert names(take(include=[*named, "data"])) == {*plain, *named}
    assert names(take()) == plain


@pytest.mark.parametrize("has_git", [True, False])
def test_an_untracked_file_that_is_more_private_than_the_script_stays_back(
    has_git: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    modes = {"train.py": 0o644, "plain": 0o644, "mine": 0o600, "team": 0o640, "tracked": 0o600}
    modes |= {"vault/a": 0o644, "vault/b": 0o600, "mixed/new": 0o644, "mixed/tracked": 0o644}
    modes |= {"data/rows": 0o644, "data/mine": 0o600}
    create(*modes)
    for name, mode in {**modes, "data": 0o755, "vault": 0o700, "mixed": 0o700, ".": 0o700}.items():
        Path(name).chmod(mode)
    Path("link").symlink_to("mixed/new")
    sent = {"train.py", "plain", "data/rows"}
    if has_git:
        for command in ("init -q", "add tracked mixed/tracked"):
            subprocess.run(["git", *command.split()], check=True)
        sent |= {"tracked", "mixed/tracked"}
    config = ScriptConfig.model_validate({"project": {"in_place": False}})
    assert names(DriverProject(config, ["train.py"], Path("out"), None).snapshot) == sent
    listed = "mine, mixed/new, team, vault" if has_git else "mine, mixed, team, tracked, vault"
    assert f"--include: data/mine, link, {listed}\n" in capsys.readouterr().err
    assert names(take(include=["mine", "vault", "data"])) == {*sent, "mine", "vault/a", "vault/b"}
    Path("train.py").chmod(0o600)
    assert names(take()) == {*modes, "link"}


def test_the_limit_names_the_largest_part_which_may_be_included_or_excluded() -> None:
    create("data/rows", text=2000 * "x")
    with pytest.raises(UserError, match=r"project.max_size.* data .*--include"):
        take(max_size="1K")
    assert names(take(max_size="1K", include=["data"])) == {"train.py", "data/rows"}
    assert names(take(max_size="1K", exclude=["data"])) == {"train.py"}
    assert names(take(max_size=1, in_place=True)) == {"train.py"}
    with pytest.raises(UserError, match=r"--include .*typo"):
        take(include=["typo"])


def test_paths_may_reach_the_project_through_a_link(
    project: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    create("patients/rows", ".env")
    (alias := tmp_path / "alias").symlink_to(project)
    snapshot = take(exclude=[f"{alias}/patients", "*.csv"], include=[f"{alias}/.env"])
    assert names(snapshot) == {"train.py", ".env"}
    assert "*.csv leaves nothing out" in capsys.readouterr().err


def test_a_package_behind_an_import_hook_comes_from_the_copy(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create("lib/mine/__init__.py", "vendor/json/__init__.py")
    spec = importlib.util.spec_from_file_location("mine", project / "lib/mine/__init__.py")
    hook = mock.Mock(find_spec=lambda name, *_: spec if name == "mine" else None)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, hook])
    assert take().manifest.search_path == [str(project), f"{project}/lib"]


def test_only_changed_files_are_read_again() -> None:
    create("rows", os.fsdecode(b"\xff"))
    first = take()
    status = os.stat("rows")
    create("rows", text="y")
    os.utime("rows", ns=(status.st_atime_ns, status.st_mtime_ns))
    with mock.patch.object(BlobStore, "add", autospec=True, side_effect=BlobStore.add) as add:
        second = take()
    assert [call.args[1] for call in add.call_args_list] == [b"y"]
    assert second.manifest.decode(second.manifest.encode()).encode() == second.manifest.encode()
    assert second.manifest.code_hash() == first.manifest.code_hash()
    create("module.py")
    assert take().manifest.code_hash() != first.manifest.code_hash()


def test_absolute_arguments_lead_into_the_copy(project: Path, tmp_path: Path) -> None:
    (tmp_path / "alias").symlink_to(project)
    arguments = [f"--out={project}/new/", f"{tmp_path}/alias/a", f"{project}-2/a", "a=train.py"]
    manifest = take("train.py", *arguments).manifest
    copy = WorkingCopy(Cache.default(), "")
    there = copy.locate(str(project))
    translated = [copy.translate(argument, manifest) for argument in arguments]
    assert translated == [f"--out={there}/new/", f"{there}/a", *arguments[2:]]


def test_a_worker_in_place_imports_edited_and_deleted_modules_as_they_were(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create("mine/__init__.py", "mine/edited.py", "mine/deleted.py", text="VALUE = 1")
    sources = SnapshotSources(take(in_place=True))
    create("mine/edited.py", text="VALUE = 2")
    os.unlink("mine/deleted.py")
    monkeypatch.syspath_prepend(project)
    monkeypatch.setattr(sys, "path_hooks", list(sys.path_hooks))
    with mock.patch.dict(sys.modules), mock.patch.dict(sys.path_importer_cache):
        sources.install()
        for name in ("edited", "deleted"):
            module = importlib.import_module(f"mine.{name}")
            assert (module.VALUE, module.__file__) == (1, f"{project}/mine/{name}.py")
