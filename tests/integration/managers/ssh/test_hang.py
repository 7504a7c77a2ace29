"""The only worker of a run over SSH hangs, first with its heartbeats and then with the GIL."""

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.ssh_runs import LOOP, MODELS, open_lab, release

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

HANGS = """
import ctypes

def train(step, train=train):
    train(step)
    library = {5: ctypes.CDLL, 9: ctypes.PyDLL}.get(step)  # PyDLL keeps the GIL
    if library and not (notes / str(step)).exists():
        (notes / str(step)).touch()
        library(None).sleep(1000)
"""
OPTIONS = ("--set", "cluster.timeout=4", "--set", "cluster.progress_timeout=8")


def test_a_hung_worker_is_named_and_restarted() -> None:
    script = MODELS["numpy"] + HANGS
    line = len(script.splitlines())
    with open_lab(1) as lab:
        (host,) = lab.hosts
        lab.laptop.write({"project/train.py": script + LOOP})
        release(host)
        command = lab.start(*OPTIONS)
        command.wait_until(lambda: "which has made no progress in" in command.stderr, START_TIMEOUT)
        logs = [log.read_text() for log in host.home.rglob("*worker*.log")]
        assert any(f'train.py", line {line}' in log for log in logs)
        assert lab.finish(command)["restarts"] == 2
        assert f"in train.py:{line} (cluster.progress_timeout)" in command.stderr
        assert "blocks all of its threads (cluster.progress_timeout)" in command.stderr
