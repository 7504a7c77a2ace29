"""A user's module called ``nodes`` is named in one line, however the package is reached."""

import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.base import INSTALL_ROOT, check_script_directory
from paramserver.errors import NotReady

TRY_EACH = """
import sys
for statement in sys.argv[1:]:
    try:
        exec(statement)
    except Exception as error:
        print(type(error).__name__, error)
"""


@pytest.mark.parametrize(
    ("file", "first"), [("nodes.py", "pass"), ("nodes/__init__.py", "import nodes")]
)
def test_every_entry_point_names_the_users_module(tmp_path: Path, file: str, first: str) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    (tmp_path / "train.py").write_text(TRY_EACH)
    modules = {path.stem for path in INSTALL_ROOT.glob("paramserver/[a-z]*.py")}
    modules -= {"errors", "operating_system"}  # these belong to the core, which needs no `nodes`
    failing = [f"import paramserver.{name}" for name in modules]
    failing += ["from paramserver import train", "from paramserver import search"]
    unaffected = [first, "from paramserver import Optimizer"]
    command = [sys.executable, str(tmp_path / "train.py"), *unaffected, *failing]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    with pytest.raises(NotReady, match=f"{tmp_path / Path(file).parts[0]} shadows") as in_worker:
        check_script_directory(tmp_path)
    assert lines == [f"NotReady {in_worker.value}"] * len(failing)


def test_a_folder_of_data_and_a_checkout_shadow_nothing(tmp_path: Path) -> None:
    (tmp_path / "nodes").mkdir()
    check_script_directory(tmp_path)
    check_script_directory(INSTALL_ROOT)
