"""The README's commands for a script work as written."""

import re
import shlex
import sys

import pytest

from tests.harness.documents import readme_commands
from tests.harness.managers.laptop import TIMEOUT, Laptop
from tests.harness.managers.ssh_runs import open_lab
from tests.harness.process import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1200)]

EXAMPLE = "examples/pytorch_digits.py"
SECTION = "A script on several machines"


def execute(laptop: Laptop, command: str) -> str:
    """Run a command with the test's hosts, and return all that it has printed."""
    program, *arguments = shlex.split(command.replace("box", "host"), comments=True)
    assert program == "paramserver"
    running = laptop.start(*arguments)
    output, _ = running.process.communicate(timeout=3 * TIMEOUT)
    assert running.process.returncode == 0
    return running.stderr + output.decode()


def test_the_commands_for_a_script() -> None:
    with open_lab(2) as lab:
        laptop = lab.laptop
        laptop.write({f"project/{EXAMPLE}": (ROOT / EXAMPLE).read_text()})
        laptop.variables["PARAMSERVER_LAUNCH__SSH__PYTHON"] = sys.executable  # they have no index
        saved = laptop.project / "digits.pt"

        local, check, detach, attach = readme_commands(SECTION)
        execute(laptop, local)
        saved.unlink()

        assert execute(laptop, check).count("bit for bit (disturbed after step") == 3

        assert "host1: ready" in execute(laptop, detach)
        assert float(re.findall(r"accuracy ([\d.]+)", execute(laptop, attach))[0]) > 0.88
        assert saved.exists()
