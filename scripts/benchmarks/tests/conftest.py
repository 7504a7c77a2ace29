import shutil
import subprocess
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Give child processes the environment that ``scripts/bench`` sets, in an empty directory."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).resolve().parents[3]))
    monkeypatch.setenv("PYTHONSAFEPATH", "1")
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def _namespaces() -> None:
    if subprocess.run(["unshare", "--map-root-user", "--net", "true"], check=False).returncode:
        pytest.skip("NO NETWORK OF ONE'S OWN: that needs the right to use unshare")
    if shutil.which("wirefilter") is None:
        pytest.skip("NO WIREFILTER: vde-wirefilter is not installed")
