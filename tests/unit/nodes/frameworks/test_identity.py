"""Two workers have the same identity if they execute the same code with the same arguments."""

from __future__ import annotations

import os
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest

from nodes.frameworks.command import ScriptCommand
from nodes.frameworks.description import ScriptIdentity
from nodes.frameworks.worker.identity import UserCode


def start(machine: Path, files: dict[str, str], *words: str) -> tuple[UserCode, ScriptIdentity]:
    """Identify a script in ``machine/code`` that has imported ``files``, each ``folder/module.py``."""
    modules = {}
    for name, text in {"code/train.py": "pass", **files}.items():
        file = machine / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(text.encode())
        os.utime(file, (0, 0))
        module = ModuleType(".".join(Path(name).with_suffix("").parts[1:]))
        module.__file__ = str(file)
        modules[module.__name__] = module
    interpreter = mock.Mock(path=[str(machine / "code")], modules=modules)
    with (
        mock.patch("nodes.frameworks.worker.identity.sys", interpreter),
        mock.patch("tempfile.gettempdir", return_value=str(machine / "tmp")),
    ):
        code = UserCode(ScriptCommand.parse(words or ["train.py"]), machine / "code/train.py")
        return code, code.identify()


@pytest.mark.parametrize(
    ("file", "command", "named"),
    [
        ("code/train.py", "train.py", "train.py"),
        ("code/objective.py", "train.py", "objective.py"),
        ("elsewhere/models/net.py", "train.py", "models/net.py"),
        ("site-packages/own/net.py", "-m own.train", "own/net.py"),
        ("site-packages/library/net.py", "-m own.train", None),
        ("tmp/tmp1234/generated.py", "train.py", None),
    ],
)
def test_second_machine_has_other_code(
    tmp_path: Path, file: str, command: str, named: str | None
) -> None:
    _, first = start(tmp_path / "a", {file: "x = 1"}, *command.split())
    _, second = start(tmp_path / "b", {file: "x = 2"}, *command.split())
    findings = second.differences(first)
    assert [f"version of {named} " in one for one in findings] == ([True] if named else [])


def test_line_endings_and_further_imports_make_no_difference(tmp_path: Path) -> None:
    _, first = start(tmp_path / "a", {"code/net.py": "x\ny\n", "code/plots.py": ""})
    _, second = start(tmp_path / "b", {"code/net.py": "x\r\ny\r\n"})
    assert first.differences(second) == second.differences(first) == []


@pytest.mark.parametrize(
    ("arguments", "finding"),
    [
        ("--token -secret2 lr=1", "argument 2 (--token) differs"),
        ("--token secret lr=2", "argument 3 (lr) differs"),
        ("--token secret", "argument 3 (lr) is missing"),
        ("--token secret lr=1 secret==", "argument 4 differs"),
    ],
)
def test_an_argument_is_named_without_its_value(
    tmp_path: Path, arguments: str, finding: str
) -> None:
    _, first = start(tmp_path, {}, "train.py", "--token", "secret", "lr=1")
    _, second = start(tmp_path, {}, "train.py", *arguments.split())
    assert second.differences(first)[0].startswith(finding)
    assert "secret" not in second.model_dump_json()


def test_a_worker_notices_an_edit_that_would_keep_it_from_restarting(tmp_path: Path) -> None:
    code, _ = start(tmp_path, {"code/net.py": "x = 1"})
    assert code.describe_edit() is None
    (tmp_path / "code/net.py").write_text("x = 2")
    assert "net.py" in str(code.describe_edit())
