"""A script is a file or a module, which is found without importing anything."""

from pathlib import Path

import pytest

from nodes.frameworks.command import ScriptCommand
from tests.harness.command import run_in_process


@pytest.mark.parametrize(
    ("module", "file"),
    [
        ("lab", "lab/__main__.py"),
        ("lab.namespace.fit", "lab/namespace/fit.py"),
        ("lab.namespace", None),
        ("lab.namespace.fit.py", None),
        ("no_such_lab.fit", None),
    ],
)
def test_a_module_is_found_without_its_import(
    module: str, file: str | None, tmp_path: Path
) -> None:
    (tmp_path / "lab/namespace").mkdir(parents=True)
    for name in ("__init__", "__main__", "namespace/fit"):
        (tmp_path / f"lab/{name}.py").write_text("raise AssertionError")
    assert ScriptCommand.parse(["-m", module]).find(tmp_path) == (file and tmp_path / file)


@pytest.mark.parametrize("command", ["run", "worker"])
@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--set cluster.timeout=9 -m absent.fit --help -m 3", "-m absent.fit: no such module"),
        ("absent.py -m 3", "absent.py: no such"),
        ("-m", "-m needs the name"),
    ],
)
def test_a_module_ends_the_options(command: str, words: str, error: str, tmp_path: Path) -> None:
    done = run_in_process("paramserver", command, *words.split(), cwd=tmp_path)
    assert done.returncode == 2
    assert error in done.stderr
