"""The single file that ``scripts/package`` builds."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.managers.sandbox import open_sandbox
from tests.harness.process import ROOT

pytestmark = pytest.mark.integration


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_one_file_trains_with_a_bare_interpreter_and_no_network(tmp_path: Path) -> None:
    file = tmp_path / "paramserver.pex"
    bare = tmp_path / "bare"
    home = tmp_path / "home"
    home.mkdir()
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", bare], check=True)
    # An empty environment: no checkout on the path, no caches, and no system OpenCL drivers.
    clean = ["env", "-i", f"HOME={home}", f"PATH={bare}/bin:/usr/bin:/bin"]
    clean.append(f"OCL_ICD_VENDORS={home}")
    with open_sandbox() as sandbox:
        subprocess.run([ROOT / "scripts/package", "--output", file], check=True)
        assert sandbox.run([*clean, "python3", "-c", "import numpy"], cwd=home).returncode == 1

        train = [file, "train", "digits", "--device", "cpu", "--peers", "2", "--json"]
        done = sandbox.run([*clean, *train], cwd=home, seconds=600)
        assert done.returncode == 0, done.stderr
        result = json.loads(done.stdout)
        assert (result["status"], result["peers"]) == ("done", 2)
        assert result["accuracy"] > 0.9
        assert "numpy" not in result["device"].lower()

        doctor = sandbox.run([*clean, file, "doctor"], cwd=home, seconds=600)
        assert doctor.returncode == 0, doctor.stdout + doctor.stderr
        assert "PoCL" in doctor.stdout
