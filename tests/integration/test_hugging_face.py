"""This project can be installed alongside transformers, which depends on a package `kernels`."""

import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.harness.process import ROOT
from tests.harness.wheels import Environment, build, call

pytestmark = [
    pytest.mark.usefixtures("no_orphans"),
    pytest.mark.timeout(600),
    pytest.mark.skipif(find_spec("transformers") is None, reason="transformers is not installed"),
]

IMPORTS = "from kernels import get_kernel; from transformers import LlamaModel"


@pytest.mark.long  # system/process/test_wheel.py shows that our wheel has no such package
@pytest.mark.parametrize("first", ["paramserver", "transformers"])
def test_both_work_after_installing_in_either_order(first: str, tmp_path: Path) -> None:
    # PyTorch and the other dependencies are shared with the test environment, to save time.
    environment = Environment(tmp_path / "venv", share_dependencies=True)
    targets = [[build(ROOT, "wheel", tmp_path / "wheel")], ["transformers", "kernels"]]
    options = ("--quiet", "--ignore-installed", "--no-deps", "--no-compile")
    for target in targets if first == "paramserver" else reversed(targets):
        environment.pip("install", *options, "-c", ROOT / "constraints.txt", *target, timeout=300)
    for package in ("transformers", "kernels"):
        assert environment.locate(package, tmp_path).is_relative_to(environment.packages)
    environment.assert_trains(environment.program("paramserver"), cwd=tmp_path)
    result = call(environment.program("python"), "-c", IMPORTS, cwd=tmp_path, timeout=200)
    assert result.returncode == 0, result.stderr


def test_kernels_directory_of_the_checkout_does_not_shadow_hugging_face() -> None:
    result = call(
        sys.executable, "-c", f"import paramserver_kernels; {IMPORTS}", cwd=ROOT, timeout=200
    )
    assert result.returncode == 0, result.stderr
