"""Prometheus' own tool accepts the alerting rules, and their unit tests pass."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

RULES = Path(__file__).resolve().parents[2] / "deploy" / "prometheus"


@pytest.mark.parametrize("arguments", ["check rules alerts.yaml", "test rules alerts_test.yaml"])
def test_promtool_accepts_the_rules(arguments: str) -> None:
    promtool = shutil.which("promtool", path=f"{sys.prefix}/prometheus/usr/bin")
    promtool = promtool or shutil.which("promtool")
    if promtool is None:
        pytest.skip("NO PROMTOOL: `scripts/test --integration` installs it")
    command = [promtool, *arguments.split()]
    done = subprocess.run(command, cwd=RULES, capture_output=True, text=True, check=False)
    assert (done.returncode, "SUCCESS" in done.stdout) == (0, True), done.stdout + done.stderr
